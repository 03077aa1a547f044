"""Sets up accounts and products, and runs the simulated customers and staff.

Up to `shoppers` customers are active at a time. Each one who leaves is replaced, subject to `rate`. When time is up,
active customers get `GRACE_PERIOD_S` to finish. Staff then process the remaining returns, and all placed orders are
checked.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Final

import aiohttp
from msgspec import Struct

from demo.shoppers.accounts import Account, open_accounts
from demo.shoppers.client import ServiceClient
from demo.shoppers.customer import Customer, CustomerSettings
from demo.shoppers.ledger import Ledger
from demo.shoppers.staff import ReturnsDesk, Staff, hot_skus
from demo.shoppers.tally import Tally
from services.shared.private_files import load_secret

# Longer than a customer's wait plus the retries of their last request.
GRACE_PERIOD_S: Final = 60.0


class Options(Struct, frozen=True, kw_only=True):
    """Simulation options.

    - `rate`: new visits per second, or 0 for no limit.
    - `stock`: initial units of each product.
    - `restock_s`: mean interval between stock checks.
    - `packers`: number of staff who ship orders.
    - `think_s`: mean delay between a customer's steps.
    - `patience_s`: how long a customer waits for a payment or delivery.
    - `retry_timeout_s`: how long a request is retried.
    - `has_mixed_releases`: two releases serve requests, and one of them may respond with more fields.
    """

    users_urls: Sequence[str]
    orders_urls: Sequence[str]
    shoppers: int = 50
    minutes: float = 1.0
    rate: float = 0.0
    seed: int = 1
    accounts: int = 50
    hot_products: int = 20
    stock: int = 30
    restock_s: float = 1.0
    packers: int = 3
    think_s: float = 0.2
    patience_s: float = 15.0
    retry_timeout_s: float = 30.0
    has_mixed_releases: bool = False


class StaffCredentials(Struct, frozen=True):
    email: str
    password: str


class Simulation:
    """A simulation of customers and staff.

        async with Simulation.open(options, staff) as simulation:
            await simulation.run()
            await simulation.read_back()

    `tally` and `ledger` can be read at any time."""

    def __init__(self, options: Options, credentials: StaffCredentials, session: aiohttp.ClientSession) -> None:
        self.options = options
        self.tally = Tally()
        self.ledger = Ledger(self.tally)
        self.visitors = 0
        """The number of active customers."""
        self._session = session
        self.skus = hot_skus(options.hot_products)
        self._desk = ReturnsDesk()
        self._next_visit_at = 0.0
        self._ends_at = 0.0
        password = load_secret("SHOPPERS_PASSWORD")  # stable across runs, because the accounts are reused
        self.accounts = [
            self.create_account(number, f"shopper{number}@example.com", password) for number in range(options.accounts)
        ]
        self.staff_account = self.create_account(options.accounts, credentials.email, credentials.password)
        rng = Random(f"{options.seed} staff")
        self._staff = Staff(self.staff_account, self.skus, self.ledger, self.tally, self._desk, rng)

    @classmethod
    @asynccontextmanager
    async def open(cls, options: Options, credentials: StaffCredentials) -> AsyncIterator[Simulation]:
        """Set up a simulation. Raises `RetryTimeout` or `UnexpectedResponse`."""
        # A customer needs at most three connections: a request, its double click and an event stream.
        connector = aiohttp.TCPConnector(limit=4 * options.shoppers + 100)
        async with aiohttp.ClientSession(connector=connector) as session:
            simulation = cls(options, credentials, session)
            await simulation.prepare()
            yield simulation

    async def prepare(self) -> None:
        await self.staff_account.sign_in()
        await open_accounts(self.accounts)
        await self._staff.open_shop(self.options.stock)

    async def run(self, minutes: float | None = None) -> None:
        """Run customers and staff for the given time, or until `close`. May be called again."""
        self._ends_at = time.monotonic() + 60 * (self.options.minutes if minutes is None else minutes)
        staff = [
            asyncio.create_task(coroutine)
            for coroutine in (
                self._staff.run_restocking(self.options.restock_s),
                self._staff.run_order_triage(),
                self._staff.run_returns(),
                *(self._staff.run_fulfilment() for _ in range(self.options.packers)),
            )
        ]
        shoppers = [asyncio.create_task(self._run_shopper(number)) for number in range(self.options.shoppers)]
        try:
            await self._wait_for_shoppers(shoppers, staff)
        finally:
            for task in (*shoppers, *staff):
                task.cancel()
            await asyncio.gather(*shoppers, *staff, return_exceptions=True)
        await self._staff.finish_returns()

    @property
    def is_open(self) -> bool:
        return time.monotonic() < self._ends_at

    def close(self) -> None:
        """Stop admitting new customers."""
        self._ends_at = time.monotonic()

    def hide_from_staff(self, order_id: int) -> None:
        """Keep the simulated staff from shipping or changing an order."""
        self._staff.hidden_orders.add(order_id)

    async def _wait_for_shoppers(self, shoppers: list[asyncio.Task[None]], staff: list[asyncio.Task[None]]) -> None:
        """Wait for all customers to finish. Exceptions from tasks indicate a simulation bug, and are propagated."""
        pending = set(shoppers)
        while pending and (remaining_s := self._ends_at + GRACE_PERIOD_S - time.monotonic()) > 0:
            done, _ = await asyncio.wait(
                (*pending, *staff), timeout=min(remaining_s, GRACE_PERIOD_S), return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                task.result()
            pending -= done
        self.tally.outcomes["(cut short)"] += len(pending)

    async def read_back(self) -> int:
        return await self.ledger.read_back(self.accounts)

    async def _run_shopper(self, number: int) -> None:
        rng = Random(f"{self.options.seed} shopper {number}")
        account = self.accounts[number % len(self.accounts)]
        settings = CustomerSettings(
            skus=self.skus,
            think_s=self.options.think_s,
            patience_s=self.options.patience_s,
            has_mixed_releases=self.options.has_mixed_releases,
        )
        await asyncio.sleep(rng.uniform(0.0, self.options.think_s))
        while await self._wait_for_turn():
            self.visitors += 1
            try:
                customer = Customer(
                    account,
                    self.staff_account,
                    self._session,
                    settings,
                    self.ledger,
                    self.tally,
                    self._desk,
                    rng,
                )
                await customer.visit()
            finally:
                self.visitors -= 1

    async def _wait_for_turn(self) -> bool:
        """Wait until the rate limit allows another visit. Return False if the simulation has ended."""
        if self.options.rate:
            now = time.monotonic()
            start_at = self._next_visit_at = max(now, self._next_visit_at) + 1 / self.options.rate
            await asyncio.sleep(min(start_at - now, max(0.0, self._ends_at - now)))
        return self.is_open

    def create_account(self, number: int, email: str, password: str) -> Account:
        rng = Random(f"{self.options.seed} account {number}")
        users = self._create_client(self.options.users_urls, rng)
        orders = self._create_client(self.options.orders_urls, rng)
        return Account(number, email, password, users, orders, rng)

    def _create_client(self, urls: Sequence[str], rng: Random) -> ServiceClient:
        return ServiceClient(self._session, urls, self.tally, rng, self.options.retry_timeout_s)
