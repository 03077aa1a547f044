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

from demo.shoppers.client import GaveUp, Refused, Response, ServiceClient, StreamEvent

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
_MARGIN_S: Final = 120.0
# Password hashing is CPU-bound, so more concurrent sign-ins would only queue.
_AT_ONCE_MAX: Final = 4
_SESSION_OVER: Final = ("invalid_refresh_token", "refresh_token_reused")
_SIGNED_OUT: Final = ("invalid_token", "token_expired")


class Account:
    """A user account that sends authenticated requests."""

    def __init__(
        self, number: int, email: str, password: str, users: ServiceClient, orders: ServiceClient, chance: Random
    ) -> None:
        """`number` determines the account's IP address."""
        self.email = email
        self.user_id = 0
        self.newest_before = 0
        """The id of the last order placed before the simulation."""
        self.carts_left = 0
        self._password = password
        self._users = users
        self._orders = orders
        self._chance = chance
        # 198.18.0.0/15 is reserved for benchmarking.
        self._headers = {"X-Forwarded-For": f"198.18.{number // 250}.{number % 250 + 1}"}
        self._access = self._account = ""
        self._refresh = ""
        self._renew_at = self._good_until = 0.0
        self._renewing = asyncio.Lock()

    async def register(self, name: str, age: int) -> None:
        """Register the account, unless an earlier simulation already did."""
        body = {"email": self.email, "password": self._password, "name": name, "age": age}
        with contextlib.suppress(Refused):  # email taken; the next sign-in verifies that the account is ours
            await self._users.send("POST", "/v1/users", body=body, headers=self._headers, allowed=("email_taken",))

    async def sign_in(self, allowed: tuple[str, ...] = ()) -> None:
        """Start a new session. Raises `Refused` for the problem codes in `allowed`."""
        body = {"email": self.email, "password": self._password}
        self._take(await self._users.send("POST", "/v1/sessions", body=body, headers=self._headers, allowed=allowed))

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
        if now < self._renew_at or (self._renewing.locked() and now < self._good_until):
            return self._access
        async with self._renewing:
            try:
                if time.monotonic() >= self._renew_at:
                    await self._renew()
            except GaveUp:
                if time.monotonic() >= self._good_until:
                    raise
        return self._access

    async def account_token(self) -> str:
        """Return a token for the user service, renewing it when due."""
        await self.token()
        return self._account

    async def _renew(self) -> None:
        try:
            response = await self._users.send(
                "POST", "/v1/sessions/refresh", body={"refresh_token": self._refresh}, headers=self._headers,
                allowed=_SESSION_OVER,
            )  # fmt: skip
        except Refused:
            self._good_until = 0.0
            await self.sign_in()
        else:
            self._take(response)

    def _take(self, response: Response) -> None:
        self._access, self._refresh = response.body["access_token"], response.body["refresh_token"]
        self._account = response.body["account_token"]
        self.user_id = response.body["user_id"]
        self._renew_at = time.monotonic() + self._chance.uniform(*RENEW_AFTER_S)
        self._good_until = time.monotonic() + response.body["expires_in"] - _MARGIN_S

    async def ask(
        self, method: str, template: str, *parts: object, allowed: tuple[str, ...] = (), **more: Any
    ) -> Response:
        """Send a request to the order service. Raises `Refused`, `RetryTimeout` or `UnexpectedResponse`."""
        token = await self.token()
        more["headers"] = self._headers | more.get("headers", {})
        try:
            return await self._orders.send(
                method, template, *parts, token=token, allowed=(*allowed, *_SIGNED_OUT), **more
            )
        except Refused as refused:
            if refused.code not in _SIGNED_OUT:
                raise
        if token == self._access:  # the session was revoked because a refresh response arrived too late
            self._renew_at = self._good_until = 0.0
        return await self._orders.send(method, template, *parts, token=await self.token(), allowed=allowed, **more)

    async def do(
        self, template: str, *parts: object, key: str, body: Any = None, allowed: tuple[str, ...] = (), seen: str = "*"
    ) -> Response:
        """POST an idempotent command. `if_match` is the expected order version, or `*` for any."""
        headers = {"If-Match": seen}
        return await self.ask("POST", template, *parts, key=key, body=body, allowed=allowed, headers=headers)

    async def events(self, order_id: int, after: int = 0) -> AsyncGenerator[StreamEvent, None]:
        """Stream an order's events, starting after sequence number `after`."""
        path = "/v1/orders/{}/events/stream"
        return self._orders.stream(path, order_id, token=await self.token(), after=after)


class Guest(Account):
    """A customer who places one order without an account, using a random email and IP address."""

    def __init__(self, like: Account, chance: Random) -> None:
        """Create a guest who shares the service clients of `account`."""
        super().__init__(0, f"guest{chance.getrandbits(48)}@example.com", "", like._users, like._orders, chance)
        self._headers = {"X-Forwarded-For": f"198.19.{chance.randrange(256)}.{chance.randrange(256)}"}

    async def token(self) -> str:
        """Return the order's token, or "" if no order has been placed yet."""
        return self._access

    def take_order(self, body: Any) -> Any:
        """Store the token from a `POST /v1/guest-orders` response, and return the order."""
        self._access, self.user_id = body["token"], body["order"]["user_id"]
        return body["order"]


async def open_accounts(accounts: list[Account]) -> None:
    """Register and sign in every account, and record its latest order."""
    at_once = asyncio.Semaphore(_AT_ONCE_MAX)

    async def one(number: int, account: Account) -> None:
        async with at_once:
            await account.register(f"Shopper {number}", 18 + number % 60)
            await account.sign_in()
        page = (await account.ask("GET", "/v1/orders", query="?limit=1")).body
        account.newest_before = page["data"][0]["id"] if page["data"] else 0

    async with asyncio.TaskGroup() as group:
        for number, account in enumerate(accounts):
            group.create_task(one(number, account))
