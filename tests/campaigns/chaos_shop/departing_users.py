"""Users who register, sign in twice, sign out of one session, and erase their account.

Each revocation must reach the order service, however long that service is down. It has propagated once the orders store
contains its markers and every order service process rejects the token. This is checked continuously, because markers
and tokens expire.
"""

from __future__ import annotations

import asyncio
import secrets
import time
import uuid
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple

import aiohttp
import jwt

import kvstore
from demo.shoppers.accounts import ADDRESS, VALID_CARD, Account, order_body
from demo.shoppers.client import Refused, RetryTimeout, ServiceClient, UnexpectedResponse
from demo.shoppers.simulation import Simulation
from demo.shoppers.tally import Tally
from services.shared.store.owners import Service
from services.shared.store.personal_data import erased_key
from services.shared.store.sessions import signed_out_key
from tests.campaigns.runner import run_concurrently

CONCURRENCY: Final = 4  # kept low, because each visit hashes four passwords
_ACCOUNT_NUMBERS: Final = range(20_000, 64_000)  # these determine the IP addresses, which the shoppers must not share
_DELAY_MAX_S: Final = 3.0  # between visits
_USERS_TIMEOUT_S: Final = 180.0  # longer than an outage, so that every request gets a response
_ORDERS_TIMEOUT_S: Final = 2.0
_POLL_INTERVAL_S: Final = 0.25
# The errors that a retry gets if the first attempt succeeded but its response was lost.
_ALREADY_DONE_CODES: Final = ("invalid_token", "not_found")


class Revocation(NamedTuple):
    """A sign-out or erasure, with the token it revoked and the keys it must create in the orders store."""

    kind: str
    token: str
    markers: tuple[bytes, ...]
    revoked_at: float


class DepartingUsers:
    """Departing users. `counts` tallies their acknowledged requests, and `pending` holds unpropagated revocations."""

    def __init__(
        self, session: aiohttp.ClientSession, users_url: str, orders_urls: Sequence[str], tally: Tally, seed: int
    ) -> None:
        self.counts: Counter[str] = Counter()
        self.pending: deque[Revocation] = deque()
        self.propagated: Counter[str] = Counter()
        self.longest_delay_s = 0.0
        self._rng = Random(f"{seed} leavers")
        self._users = ServiceClient(session, [users_url], tally, self._rng, _USERS_TIMEOUT_S)
        self._orders = [ServiceClient(session, [url], tally, self._rng, _ORDERS_TIMEOUT_S) for url in orders_urls]
        self._numbers = count()

    async def run(self, simulation: Simulation) -> None:

        async def visit_repeatedly(*, buys: bool) -> None:
            while simulation.is_open:
                with suppress(UnexpectedResponse):  # already recorded in the tally
                    await self._visit(self._rng.choice(simulation.skus) if buys else "")
                await asyncio.sleep(self._rng.uniform(0.0, _DELAY_MAX_S))

        # Only one of them buys, so that the others never block on the order service.
        await run_concurrently(*(visit_repeatedly(buys=number == 0) for number in range(CONCURRENCY)))

    async def _visit(self, sku: str) -> None:
        number = next(self._numbers)
        address_number = _ACCOUNT_NUMBERS[number % len(_ACCOUNT_NUMBERS)]
        email = f"leaver{number}@example.com"
        account = Account(address_number, email, secrets.token_urlsafe(18), self._users, self._orders[0], self._rng)
        await account.register(f"Leaver {number}", 30)
        self.counts["registrations"] += 1
        first = await account.start_session()
        self.counts["sign-ins"] += 1
        second = await account.start_session()
        self.counts["sign-ins"] += 1
        if sku:
            await self._buy(sku, first["access_token"], account.ip_address)
        with suppress(Refused):
            token = first["account_token"]
            await account.request_users("DELETE", "/v1/sessions/current", token=token, allowed=_ALREADY_DONE_CODES)
        self.counts["sessions ended"] += 1
        self._track_revocation("ended sessions", first["access_token"])
        with suppress(Refused):
            await account.erase(second["account_token"], _ALREADY_DONE_CODES)
        self.counts["erasures"] += 1
        self._track_revocation("erasures", second["access_token"], erased_key(Service.ORDERS, second["user_id"]))

    async def _buy(self, sku: str, token: str, ip_address: str) -> None:
        """Place and pay an order, so that the erasure happens while an order is open.

        `Account.place_order` would hide a rejected token by renewing it.
        """
        allowed = ("insufficient_stock", "order_state")
        options: dict[str, Any] = {"token": token, "headers": {"X-Forwarded-For": ip_address}, "allowed": allowed}
        send = self._rng.choice(self._orders).send
        with suppress(Refused, RetryTimeout):
            body = order_body({sku: 1}, ship_to=ADDRESS)
            order = (await send("POST", "/v1/orders", body=body, key=uuid.uuid4().hex, **options)).body
            await send("POST", "/v1/orders/{}/payments", order["id"], body=VALID_CARD, key=uuid.uuid4().hex, **options)

    def _track_revocation(self, kind: str, token: str, *markers: bytes) -> None:
        session = signed_out_key(Service.ORDERS, jwt.decode(token, options={"verify_signature": False})["sid"])
        self.pending.append(Revocation(kind, token, (session, *markers), time.monotonic()))

    async def watch(self, store: kvstore.Client) -> None:
        """Remove revocations from `pending` as they reach the orders store, until cancelled."""
        while True:
            # Either the order service is down, or the error is already in the tally.
            with suppress(kvstore.Unavailable, RetryTimeout, UnexpectedResponse):
                for revocation in list(self.pending):
                    if await self._has_propagated(store, revocation):
                        self.pending.remove(revocation)
                        self.propagated[revocation.kind] += 1
                        self.longest_delay_s = max(self.longest_delay_s, time.monotonic() - revocation.revoked_at)
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _has_propagated(self, store: kvstore.Client, revocation: Revocation) -> bool:
        for marker in revocation.markers:
            if await store.get(marker) is None:
                return False
        for orders in self._orders:
            with suppress(Refused):  # an expired token would get a different code
                await orders.send("GET", "/v1/carts", token=revocation.token, allowed=("invalid_token",))
                return False
        return True
