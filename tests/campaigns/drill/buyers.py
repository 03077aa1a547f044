"""Customers who order continuously. Each has random personal data, so that leaks are easy to search for."""

from __future__ import annotations

import asyncio
import secrets
import ssl
import uuid
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import pairwise
from random import Random
from time import monotonic
from typing import Any, Final, NamedTuple

import aiohttp
import pyotp

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.shoppers.accounts import Account
from demo.shoppers.client import Refused, ServiceClient
from demo.shoppers.ledger import Ledger
from demo.shoppers.tally import Tally
from tests.campaigns.drill.leaks import LeakScanner

SKU: Final = "drill-cup"
_CUP: Final = {"name": "A cup", "price": 1250, "currency": "EUR"}
_FREE_SHIPPING: Final = {"countries": ["GB"], "currency": "EUR", "price": 0}
_TABLES: Final = {"home": "GB", "shipping_rates": [_FREE_SHIPPING], "charges_no_tax": True}
# A light load is enough to show whether the shop takes orders.
BUYER_COUNT: Final = 6
_THINK_TIME_S: Final = 0.4
# Kept short, because retry delays inflate the measured wait times.
_RETRY_DELAY_S: Final = (0.05, 0.15)


class Order(NamedTuple):
    requested_at: float
    acked_at: float


class Waits(NamedTuple):
    """The longest gap between consecutive orders, and the highest latency of a single order."""

    gap_s: float
    latency_s: float


def longest_waits(orders: Iterable[Order], start_s: float, end_s: float) -> Waits:
    """Return the longest waits in a period. A wait that only overlaps the period counts in full."""
    orders = list(orders)
    ack_times = sorted(order.acked_at for order in orders)
    gaps = [later - earlier for earlier, later in pairwise(ack_times) if later > start_s and earlier < end_s]
    latencies = [
        order.acked_at - order.requested_at
        for order in orders
        if order.acked_at > start_s and order.requested_at < end_s
    ]
    return Waits(max(gaps, default=0.0), max(latencies, default=0.0))


class Customer:
    def __init__(self, number: int, users: ServiceClient, orders: ServiceClient, scanner: LeakScanner) -> None:
        self._users = users
        self._scanner = scanner
        address = f"198.18.0.{number + 1}"  # matches the address that `Account` uses
        self._headers = {"X-Forwarded-For": address}
        self.name = f"Buyer {secrets.token_hex(4)}"
        self.email = f"{secrets.token_hex(5)}@buyers.example"
        self.password = secrets.token_urlsafe(12)
        # Ofcom reserves 020 7946 0000 to 0999 for fictional use.
        phone = f"+44 20 7946 {secrets.randbelow(1000):04}"
        self.postal_address = {
            "name": self.name, "line1": f"{number} {secrets.token_hex(4)} Street",
            "postal_code": "WC2A 2JR", "city": "London", "country": "GB",
            "phone": phone,
        }  # fmt: skip
        self.account = Account(number, self.email, self.password, users, orders, Random(number))
        scanner.add("name", self.name)
        scanner.add("email", self.email)
        scanner.add("password", self.password)
        scanner.add("postal address", self.postal_address["line1"])
        scanner.add("phone number", phone, phone.replace(" ", ""))
        scanner.add("network address", address)

    async def register(self) -> None:
        await self.account.register(self.name, 36)
        await self.account.sign_in()
        token = await self.account.account_token()
        await self._send("/v1/users/me/addresses", self.postal_address, token)
        session = await self._send("/v1/sessions", self.credentials)
        self._scanner.add("token", token, session["access_token"], session["account_token"], session["refresh_token"])

    @property
    def credentials(self) -> dict[str, str]:
        return {"email": self.email, "password": self.password}

    async def erase(self) -> None:
        await self._send("/v1/users/me/erasure", {"password": self.password}, await self.account.account_token())

    async def _send(self, path: str, body: Any, token: str = "") -> Any:
        return (await self._users.send("POST", path, token=token, body=body, headers=self._headers)).body

    async def order(self) -> Any:
        body = {"lines": [{"sku": SKU, "quantity": 1}], "ship_to": self.postal_address}
        return (await self.account.command("/v1/orders", key=uuid.uuid4().hex, body=body)).body

    async def pay(self, order_id: int) -> None:
        await self.account.command("/v1/orders/{}/payments", order_id, key=uuid.uuid4().hex, body={"token": "tok_ok"})


class Buyers:
    def __init__(self, session: aiohttp.ClientSession, users_url: str, orders_url: str, scanner: LeakScanner) -> None:
        self.tally = Tally()
        self.ledger = Ledger(self.tally)
        self.orders: list[Order] = []
        self._session = session
        self._scanner = scanner
        self._users, self._orders = (
            ServiceClient(session, [url], self.tally, Random(1), PATIENCE_S, _RETRY_DELAY_S)
            for url in (users_url, orders_url)
        )
        self.customers = [self.create_customer(number) for number in range(BUYER_COUNT)]
        self._tasks: list[asyncio.Task[None]] = []

    @classmethod
    @asynccontextmanager
    async def open(
        cls, tls: ssl.SSLContext, users_url: str, orders_url: str, scanner: LeakScanner
    ) -> AsyncIterator[Buyers]:
        # Open a connection per request, so that the proxy spreads the load as it would with many customers.
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=tls, force_close=True)) as session:
            buyers = cls(session, users_url, orders_url, scanner)
            try:
                yield buyers
            finally:
                await buyers._stop()

    def create_customer(self, number: int) -> Customer:
        return Customer(number, self._users, self._orders, self._scanner)

    async def set_up_shop(self, staff_email: str, staff_password: str) -> None:
        """Make the decisions that a public shop requires, and stock a product."""
        token = await self._enrol({"email": staff_email, "password": staff_password})
        await self._orders.send("PUT", "/v1/price-tables", token=token, body=_TABLES)
        await self._orders.send("PUT", "/v1/shop/invoices-elsewhere", token=token)
        await self._orders.send("PUT", "/v1/products/{}", SKU, token=token, body=_CUP)
        delivery = {"delta": 1_000_000, "reason": "enough for all"}
        await self._orders.send("POST", "/v1/products/{}/stock", SKU, token=token, key=uuid.uuid4().hex, body=delivery)

    async def start(self, staff_email: str, staff_password: str) -> None:
        await self.set_up_shop(staff_email, staff_password)
        await asyncio.gather(*(buyer.register() for buyer in self.customers))
        self._tasks = [asyncio.create_task(self._keep_ordering(buyer)) for buyer in self.customers]
        await self.wait_for_orders(BUYER_COUNT)

    async def _enrol(self, credentials: dict[str, str]) -> str:
        """Enrol a second factor and return an access token. Fail if the password alone grants staff access."""
        send = self._users.send
        path = "/v1/users/me/second-factor"
        session = (await send("POST", "/v1/sessions", body=credentials)).body
        with suppress(Refused):
            token = session["access_token"]
            await self._orders.send("PUT", "/v1/products/{}", SKU, token=token, body=_CUP, allowed=("forbidden",))
            raise AssertionError("staff access was granted without a second factor")
        token = session["account_token"]
        factor = (await send("POST", path, token=token, body={"password": credentials["password"]})).body
        self._scanner.add("second factor", factor["secret"], *factor["recovery_codes"])
        await send("POST", f"{path}/confirmation", token=token, body={"code": pyotp.TOTP(factor["secret"]).now()})
        session = (await send("POST", "/v1/sessions", body=credentials | {"code": factor["recovery_codes"][0]})).body
        return str(session["access_token"])

    async def sign_in_again(self) -> None:
        """Give all buyers fresh tokens, which they will not need to refresh for the next minute."""
        for buyer in self.customers:
            await buyer.account.sign_in()

    async def check_sign_out(self) -> None:
        session = (await self._users.send("POST", "/v1/sessions", body=self.customers[0].credentials)).body

        async def is_rejected() -> bool:
            try:
                await self._orders.send("GET", "/v1/carts", token=session["access_token"], allowed=("invalid_token",))
            except Refused:
                return True
            return False

        assert not await is_rejected(), "the order service rejected a new token"
        await self._users.send("DELETE", "/v1/sessions/current", token=session["account_token"])
        await until(is_rejected, PATIENCE_S, "the order service to reject the revoked token", poll_s=0.1)

    async def _keep_ordering(self, buyer: Customer) -> None:
        while True:
            placement = self.ledger.record_request(buyer.account, {SKU: 1})
            requested_at = monotonic()
            order = await buyer.order()
            self.orders.append(Order(requested_at, monotonic()))
            self.ledger.record_order(placement, order)
            await buyer.pay(order["id"])
            await asyncio.sleep(_THINK_TIME_S)

    async def wait_for_orders(self, count: int) -> None:
        """Wait until `count` more orders are acknowledged, re-raising any buyer's exception."""
        before = len(self.orders)

        async def has_enough_orders() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return len(self.orders) >= before + count

        await until(has_enough_orders, PATIENCE_S, f"{count} more orders")

    async def can_sign_in(self, users_url: str, customer: Customer) -> bool:
        users = ServiceClient(self._session, [users_url], self.tally, Random(2), PATIENCE_S, _RETRY_DELAY_S)
        try:
            await users.send("POST", "/v1/sessions", body=customer.credentials, allowed=("wrong_credentials",))
        except Refused:
            return False
        return True

    async def finish(self) -> int:
        """Stop the buyers, read back all orders, and return their number."""
        await self._stop()
        return await self.ledger.read_back([buyer.account for buyer in self.customers])

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
