"""Accounts for simulated customers, who share them because password hashing is slow.

Each account sends its own IP address in `X-Forwarded-For`, so that rate limits see many clients. This requires the
services to run with `--trusted-proxy 127.0.0.1`.

Access tokens are renewed early, to exercise refresh tokens. A lost refresh response may revoke the session, in which
case the account signs in again. While the user service is unavailable, customers keep using their current token.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncGenerator, Mapping
from random import Random
from typing import Any, Final

from demo.shoppers.client import Refused, Response, RetryTimeout, ServiceClient, StreamEvent

# Shipping addresses. In the seeded tax tables, the first is domestic, two have foreign rates and the last is an export.
ADDRESSES: Final = tuple(
    {"name": "A Shopper", "line1": line1, "postal_code": postal_code, "city": city, "country": country}
    for line1, postal_code, city, country in (
        ("Gartenweg 12", "10115", "Berlin", "DE"),
        ("12 rue des Lilas", "75001", "Paris", "FR"),
        ("Storgatan 12", "114 55", "Stockholm", "SE"),
        ("12 Bell Yard", "WC2A 2JR", "London", "GB"),
    )
)
ADDRESS: Final = ADDRESSES[0]
VALID_CARD: Final = {"token": "tok_ok"}

# Tokens are valid for 600 s, but are renewed at a random age in this range.
RENEW_AFTER_S: Final = (60.0, 240.0)
# Stop using a token this long before it expires, to leave time for retries.
_EXPIRY_MARGIN_S: Final = 120.0
# Password hashing is CPU-bound, so more concurrent sign-ins would only queue.
_SIGN_IN_CONCURRENCY: Final = 4
_REFRESH_ERRORS: Final = ("invalid_refresh_token", "refresh_token_reused")
_TOKEN_ERRORS: Final = ("invalid_token", "token_expired")


def order_body(lines: Mapping[str, int], **fields: Any) -> dict[str, Any]:
    """Return the request for an order of these quantities by SKU, with further `fields` such as `ship_to`."""
    return {"lines": [{"sku": sku, "quantity": quantity} for sku, quantity in lines.items()], **fields}


class Account:
    """A user account that sends authenticated requests. Its methods raise what `ServiceClient.send` raises."""

    def __init__(
        self, number: int, email: str, password: str, users: ServiceClient, orders: ServiceClient, rng: Random
    ) -> None:
        """`number` determines the account's IP address."""
        self.email = email
        self.user_id = 0
        self.baseline_order_id = 0
        """The id of the last order placed before the simulation."""
        self.abandoned_carts = 0
        self.password = password
        self._users = users
        self._orders = orders
        self._rng = rng
        # 198.18.0.0/15 is reserved for benchmarking.
        self.ip_address = f"198.18.{number // 250}.{number % 250 + 1}"
        self._access_token = self._account_token = ""
        self._refresh_token = ""
        self._renew_at = self._usable_until = 0.0
        self._renew_lock = asyncio.Lock()

    async def request_users(self, method: str, path: str, **options: Any) -> Any:
        """Send a request to the user service from this account's address, and return the response's body."""
        return (await self._users.send(method, path, headers={"X-Forwarded-For": self.ip_address}, **options)).body

    async def register(self, name: str, age: int) -> None:
        """Register the account, unless an earlier simulation already did."""
        body = {"email": self.email, "password": self.password, "name": name, "age": age}
        with contextlib.suppress(Refused):  # email taken; the next sign-in verifies that the account is ours
            await self.request_users("POST", "/v1/users", body=body, allowed=("email_taken",))

    async def start_session(self, allowed: tuple[str, ...] = (), **fields: str) -> Any:
        """Return a new session, which this object does not use. Raises `Refused` for the problem codes in `allowed`."""
        body = {"email": self.email, "password": self.password, **fields}
        return await self.request_users("POST", "/v1/sessions", body=body, allowed=allowed)

    async def sign_in(self, allowed: tuple[str, ...] = (), **fields: str) -> Any:
        """Start a session, use it from now on, and return it."""
        session = await self.start_session(allowed, **fields)
        self._store_tokens(session)
        return session

    async def erase(self, account_token: str, allowed: tuple[str, ...] = ()) -> None:
        body = {"password": self.password}
        await self.request_users("POST", "/v1/users/me/erasure", body=body, token=account_token, allowed=allowed)

    async def sign_in_or_register(self, name: str, age: int) -> None:
        """Sign in, registering first if necessary.

        For an existing account, this costs only one password hash and avoids the registration throttle.
        """
        try:
            await self.sign_in(allowed=("wrong_credentials",))
        except Refused:
            await self.register(name, age)
            await self.sign_in()

    async def token(self) -> str:
        """Return an access token, renewing it when due. Other callers keep using the old one while it is valid."""
        now = time.monotonic()
        if now < self._renew_at or (self._renew_lock.locked() and now < self._usable_until):
            return self._access_token
        async with self._renew_lock:
            try:
                if time.monotonic() >= self._renew_at:
                    await self._renew()
            except RetryTimeout:
                if time.monotonic() >= self._usable_until:
                    raise
        return self._access_token

    async def account_token(self) -> str:
        """Return a token for the user service, renewing it when due."""
        await self.token()
        return self._account_token

    async def _renew(self) -> None:
        body = {"refresh_token": self._refresh_token}
        try:
            session = await self.request_users("POST", "/v1/sessions/refresh", body=body, allowed=_REFRESH_ERRORS)
        except Refused:
            self._usable_until = 0.0
            await self.sign_in()
        else:
            self._store_tokens(session)

    def _store_tokens(self, session: Any) -> None:
        self._access_token, self._refresh_token = session["access_token"], session["refresh_token"]
        self._account_token = session["account_token"]
        self.user_id = session["user_id"]
        self._renew_at = time.monotonic() + self._rng.uniform(*RENEW_AFTER_S)
        self._usable_until = time.monotonic() + session["expires_in"] - _EXPIRY_MARGIN_S

    async def request(
        self, method: str, template: str, *parts: object, allowed: tuple[str, ...] = (), **kwargs: Any
    ) -> Response:
        """Send a request to the order service. Raises `Refused`, `RetryTimeout` or `UnexpectedResponse`."""
        token = await self.token()
        kwargs["headers"] = {"X-Forwarded-For": self.ip_address} | kwargs.get("headers", {})
        try:
            return await self._orders.send(
                method, template, *parts, token=token, allowed=(*allowed, *_TOKEN_ERRORS), **kwargs
            )
        except Refused as error:
            if error.code not in _TOKEN_ERRORS:
                raise
        if token == self._access_token:  # the session was revoked because a refresh response arrived too late
            self._renew_at = self._usable_until = 0.0
        return await self._orders.send(method, template, *parts, token=await self.token(), allowed=allowed, **kwargs)

    async def get(self, template: str, *parts: object, **options: Any) -> Any:
        return (await self.request("GET", template, *parts, **options)).body

    async def command(self, template: str, *parts: object, key: str = "", if_match: str = "*", **options: Any) -> Any:
        """POST an idempotent command, and return the response's body. `if_match` is the expected order version."""
        key = key or uuid.uuid4().hex  # not seeded, because later runs reuse the account
        return (await self.request("POST", template, *parts, key=key, headers={"If-Match": if_match}, **options)).body

    async def place_order(self, lines: Mapping[str, int], allowed: tuple[str, ...] = (), **fields: Any) -> Any:
        """Place the order that `order_body` describes, and return it."""
        return await self.command("/v1/orders", body=order_body(lines, **fields), allowed=allowed)

    async def pay(self, order_id: int, payment: Mapping[str, str] = VALID_CARD) -> None:
        await self.command("/v1/orders/{}/payments", order_id, body=payment)

    async def is_paid(self, order_id: int) -> bool:
        return bool((await self.get("/v1/orders/{}", order_id))["payment_status"] == "paid")

    async def add_stock(self, sku: str, units: int, reason: str = "received") -> None:
        await self.command("/v1/products/{}/stock", sku, body={"delta": units, "reason": reason})

    async def events(self, order_id: int, after: int = 0) -> AsyncGenerator[StreamEvent, None]:
        path = "/v1/orders/{}/events/stream"
        return self._orders.stream(path, order_id, token=await self.token(), after=after)


class Guest(Account):
    """A customer who places one order without an account, using a random email and IP address."""

    def __init__(self, account: Account, rng: Random) -> None:
        """Create a guest who shares the service clients of `account`."""
        super().__init__(0, f"guest{rng.getrandbits(48)}@example.com", "", account._users, account._orders, rng)
        self.ip_address = f"198.19.{rng.randrange(256)}.{rng.randrange(256)}"

    async def token(self) -> str:
        """Return the order's token, or "" if no order has been placed yet."""
        return self._access_token

    async def place_order(self, lines: Mapping[str, int], allowed: tuple[str, ...] = (), **fields: Any) -> Any:
        body = order_body(lines, contact={"email": self.email}, **fields)
        return self.adopt_order(await self.command("/v1/guest-orders", body=body, allowed=allowed))

    def adopt_order(self, body: Any) -> Any:
        """Store the token from a `POST /v1/guest-orders` response, and return the order."""
        self._access_token, self.user_id = body["token"], body["order"]["user_id"]
        return body["order"]


async def open_accounts(accounts: list[Account]) -> None:
    semaphore = asyncio.Semaphore(_SIGN_IN_CONCURRENCY)

    async def open_account(number: int, account: Account) -> None:
        async with semaphore:
            await account.register(f"Shopper {number}", 18 + number % 60)
            await account.sign_in()
        page = await account.get("/v1/orders", query="?limit=1")
        account.baseline_order_id = page["data"][0]["id"] if page["data"] else 0

    async with asyncio.TaskGroup() as group:
        for number, account in enumerate(accounts):
            group.create_task(open_account(number, account))
