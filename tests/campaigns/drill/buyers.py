"""Customers who order continuously. Each has random personal data, so that leaks are easy to search for."""

from __future__ import annotations

import asyncio
import secrets
import ssl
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
_STAFF_NUMBER: Final = 250  # gives an IP address that no buyer has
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


class Customer(Account):
    def __init__(self, number: int, users: ServiceClient, orders: ServiceClient, scanner: LeakScanner) -> None:
        email = f"{secrets.token_hex(5)}@buyers.example"
        super().__init__(number, email, secrets.token_urlsafe(12), users, orders, Random(number))
        self._scanner = scanner
        self.name = f"Buyer {secrets.token_hex(4)}"
        # Ofcom reserves 020 7946 0000 to 0999 for fictional use.
        phone = f"+44 20 7946 {secrets.randbelow(1000):04}"
        self.postal_address = {
            "name": self.name, "line1": f"{number} {secrets.token_hex(4)} Street",
            "postal_code": "WC2A 2JR", "city": "London", "country": "GB",
            "phone": phone,
        }  # fmt: skip
        scanner.add("name", self.name)
        scanner.add("email", self.email)
        scanner.add("password", self.password)
        scanner.add("postal address", self.postal_address["line1"])
        scanner.add("phone number", phone, phone.replace(" ", ""))
        scanner.add("network address", self.ip_address)

    async def open_account(self) -> None:
        await self.register(self.name, 36)
        session = await self.sign_in()
        token = session["account_token"]
        await self.request_users("POST", "/v1/users/me/addresses", body=self.postal_address, token=token)
        self._scanner.add("token", token, session["access_token"], session["refresh_token"])

    async def order(self) -> Any:
        return await self.place_order({SKU: 1}, ship_to=self.postal_address)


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
        staff = Account(_STAFF_NUMBER, staff_email, staff_password, self._users, self._orders, Random(1))
        token = await self._enrol(staff)  # `Account.request` would hide a rejected token by renewing it
        await self._orders.send("PUT", "/v1/price-tables", token=token, body=_TABLES)
        await self._orders.send("PUT", "/v1/shop/invoices-elsewhere", token=token)
        await self._orders.send("PUT", "/v1/products/{}", SKU, token=token, body=_CUP)
        await staff.add_stock(SKU, 1_000_000)

    async def start(self, staff_email: str, staff_password: str) -> None:
        await self.set_up_shop(staff_email, staff_password)
        await asyncio.gather(*(buyer.open_account() for buyer in self.customers))
        self._tasks = [asyncio.create_task(self._keep_ordering(buyer)) for buyer in self.customers]
        await self.wait_for_orders(BUYER_COUNT)

    async def _enrol(self, staff: Account) -> str:
        """Enrol a second factor and return an access token. Fail if the password alone grants staff access."""
        path = "/v1/users/me/second-factor"
        token = (await staff.sign_in())["account_token"]
        with suppress(Refused):
            access_token = await staff.token()
            await self._orders.send(
                "PUT", "/v1/products/{}", SKU, token=access_token, body=_CUP, allowed=("forbidden",)
            )
            raise AssertionError("staff access was granted without a second factor")
        factor = await staff.request_users("POST", path, token=token, body={"password": staff.password})
        self._scanner.add("second factor", factor["secret"], *factor["recovery_codes"])
        confirmation = {"code": pyotp.TOTP(factor["secret"]).now()}
        await staff.request_users("POST", f"{path}/confirmation", token=token, body=confirmation)
        await staff.sign_in(code=factor["recovery_codes"][0])
        return await staff.token()

    async def sign_in_again(self) -> None:
        """Give all buyers fresh tokens, which they will not need to refresh for the next minute."""
        for buyer in self.customers:
            await buyer.sign_in()

    async def check_sign_out(self) -> None:
        session = await self.customers[0].start_session()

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
            placement = self.ledger.record_request(buyer, {SKU: 1})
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
        account = Account(0, customer.email, customer.password, users, self._orders, Random(2))
        try:
            await account.sign_in(allowed=("wrong_credentials",))
        except Refused:
            return False
        return True

    async def finish(self) -> int:
        """Stop the buyers, read back all orders, and return their number."""
        await self._stop()
        return await self.ledger.read_back(self.customers)

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
