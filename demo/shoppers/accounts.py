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
from collections.abc import AsyncGenerator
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

# Tokens are valid for 600 s, but are renewed at a random age in this range.
RENEW_AFTER_S: Final = (60.0, 240.0)
# Stop using a token this long before it expires, to leave time for retries.
_EXPIRY_MARGIN_S: Final = 120.0
# Password hashing is CPU-bound, so more concurrent sign-ins would only queue.
_SIGN_IN_CONCURRENCY: Final = 4
_REFRESH_ERRORS: Final = ("invalid_refresh_token", "refresh_token_reused")
_TOKEN_ERRORS: Final = ("invalid_token", "token_expired")


class Account:
    """A user account that sends authenticated requests."""

    def __init__(
        self, number: int, email: str, password: str, users: ServiceClient, orders: ServiceClient, rng: Random
    ) -> None:
        """`number` determines the account's IP address."""
        self.email = email
        self.user_id = 0
        self.baseline_order_id = 0
        """The id of the last order placed before the simulation."""
        self.abandoned_carts = 0
        self._password = password
        self._users = users
        self._orders = orders
        self._rng = rng
        # 198.18.0.0/15 is reserved for benchmarking.
        self._headers = {"X-Forwarded-For": f"198.18.{number // 250}.{number % 250 + 1}"}
        self._access_token = self._account_token = ""
        self._refresh_token = ""
        self._renew_at = self._usable_until = 0.0
        self._renew_lock = asyncio.Lock()

    async def register(self, name: str, age: int) -> None:
        """Register the account, unless an earlier simulation already did."""
        body = {"email": self.email, "password": self._password, "name": name, "age": age}
        with contextlib.suppress(Refused):  # email taken; the next sign-in verifies that the account is ours
            await self._users.send("POST", "/v1/users", body=body, headers=self._headers, allowed=("email_taken",))

    async def sign_in(self, allowed: tuple[str, ...] = ()) -> None:
        """Start a new session. Raises `Refused` for the problem codes in `allowed`."""
        body = {"email": self.email, "password": self._password}
        self._store_tokens(
            await self._users.send("POST", "/v1/sessions", body=body, headers=self._headers, allowed=allowed)
        )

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
        try:
            response = await self._users.send(
                "POST", "/v1/sessions/refresh", body={"refresh_token": self._refresh_token}, headers=self._headers,
                allowed=_REFRESH_ERRORS,
            )  # fmt: skip
        except Refused:
            self._usable_until = 0.0
            await self.sign_in()
        else:
            self._store_tokens(response)

    def _store_tokens(self, response: Response) -> None:
        self._access_token, self._refresh_token = response.body["access_token"], response.body["refresh_token"]
        self._account_token = response.body["account_token"]
        self.user_id = response.body["user_id"]
        self._renew_at = time.monotonic() + self._rng.uniform(*RENEW_AFTER_S)
        self._usable_until = time.monotonic() + response.body["expires_in"] - _EXPIRY_MARGIN_S

    async def request(
        self, method: str, template: str, *parts: object, allowed: tuple[str, ...] = (), **kwargs: Any
    ) -> Response:
        """Send a request to the order service. Raises `Refused`, `RetryTimeout` or `UnexpectedResponse`."""
        token = await self.token()
        kwargs["headers"] = self._headers | kwargs.get("headers", {})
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

    async def command(
        self,
        template: str,
        *parts: object,
        key: str,
        body: Any = None,
        allowed: tuple[str, ...] = (),
        if_match: str = "*",
    ) -> Response:
        """POST an idempotent command. `if_match` is the expected order version, or `*` for any."""
        headers = {"If-Match": if_match}
        return await self.request("POST", template, *parts, key=key, body=body, allowed=allowed, headers=headers)

    async def events(self, order_id: int, after: int = 0) -> AsyncGenerator[StreamEvent, None]:
        path = "/v1/orders/{}/events/stream"
        return self._orders.stream(path, order_id, token=await self.token(), after=after)


class Guest(Account):
    """A customer who places one order without an account, using a random email and IP address."""

    def __init__(self, account: Account, rng: Random) -> None:
        """Create a guest who shares the service clients of `account`."""
        super().__init__(0, f"guest{rng.getrandbits(48)}@example.com", "", account._users, account._orders, rng)
        self._headers = {"X-Forwarded-For": f"198.19.{rng.randrange(256)}.{rng.randrange(256)}"}

    async def token(self) -> str:
        """Return the order's token, or "" if no order has been placed yet."""
        return self._access_token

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
        page = (await account.request("GET", "/v1/orders", query="?limit=1")).body
        account.baseline_order_id = page["data"][0]["id"] if page["data"] else 0

    async with asyncio.TaskGroup() as group:
        for number, account in enumerate(accounts):
            group.create_task(open_account(number, account))
