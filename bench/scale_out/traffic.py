"""The browser traffic for `leader.py`: visits and purchases in a closed loop."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import StrEnum

from msgspec.structs import replace

from bench.sale.connections import Connection, Response, client_address
from bench.visit import steps
from bench.visit.browser import Browser, Request
from bench.visit.measure import with_timeout
from bench.visit.visitors import OUR_STOREFRONT, PASSWORD, SEED, Catalogue, Plan, customer_email, plan_visit, visit
from demo.seed.people import generate_user

BROWSERS = 24  # fewer than the storefront's 32 slots for purchases, so that buyers need not queue
ACCOUNTS = 200  # enough seed customers to include a German one for each browser
_RETRY_DELAY_S = 0.5  # an address that sends more than three requests a second loses its priority
# Each workload has its own range of visit numbers, so that its visits do not depend on the speed of earlier workloads.
_NUMBERS_PER_WORKLOAD = 10**6


class Workload(StrEnum):
    VISITS = "anonymous visits"
    GUESTS = "guests' purchases"
    CUSTOMERS = "customers' purchases"
    MIXED = "orders, with signed-in browsing"


def _choose_accounts() -> list[int]:
    """Return a seed account for each browser. Their saved addresses are in Germany, like those of the guests."""
    users = (generate_user(SEED, account + 1, PASSWORD) for account in range(ACCOUNTS))
    accounts = (account for account, user in enumerate(users) if user.addresses[0].country == "DE")
    return list(itertools.islice(accounts, BROWSERS))


class _PatientBrowser(Browser):
    """Repeats each request that the shop does not admit, and counts these in `retries`."""

    async def _send_until_served(self, request: Request) -> tuple[Request, Response]:
        while True:  # bounded by the caller's timeout
            response = await self._send(request)
            if response.status not in (429, 503) and not response.is_waiting_page:
                return request, response
            self.retries += 1
            await asyncio.sleep(_RETRY_DELAY_S)


class Traffic:
    """Runs browsers that never pause. `sales` and `retries` are running totals. Methods raise BenchError."""

    def __init__(self, catalogue: Catalogue, port: int) -> None:
        self.sales = 0
        self.retries = 0
        self._catalogue = catalogue
        self._port = port
        self._sessions: list[dict[bytes, bytes]] = []
        self._numbers = {
            workload: itertools.count(index * _NUMBERS_PER_WORKLOAD) for index, workload in enumerate(Workload)
        }

    async def sign_in(self) -> None:
        for account in _choose_accounts():
            with self._browser(account, {}) as browser:
                await with_timeout("a sign-in", steps.sign_in(browser, customer_email(account), PASSWORD))
            self._sessions.append(browser.cookies)

    async def run(self, workload: Workload, seconds: float) -> int:
        """Start operations for `seconds`, at least one per browser, and return their count once all are complete.

        In the mixed workload, an operation consists of all visits up to the next purchase.
        """
        deadline = time.monotonic() + seconds
        operate = {Workload.VISITS: self._browse, Workload.MIXED: self._browse_and_buy}.get(workload, self._buy)

        async def repeat(session: dict[bytes, bytes]) -> int:
            count = 0
            while not count or time.monotonic() < deadline:
                await with_timeout(f"one of the {workload}", operate(workload, session))
                count += 1
            return count

        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(repeat(session)) for session in self._sessions]
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None  # the other browsers were cancelled
        return sum(task.result() for task in tasks)

    async def _browse(self, workload: Workload, session: dict[bytes, bytes]) -> None:
        await self._visit(replace(plan_visit(next(self._numbers[workload])), is_signed_in=False, buys=False), session)

    async def _browse_and_buy(self, workload: Workload, session: dict[bytes, bytes]) -> None:
        """Skip anonymous visitors who buy nothing, because they would saturate the storefront instead of the leader."""
        for plan in map(plan_visit, self._numbers[workload]):
            if plan.is_signed_in or plan.buys:
                await self._visit(plan, session)
            if plan.buys:
                return

    async def _visit(self, plan: Plan, session: dict[bytes, bytes]) -> None:
        with self._browser(plan.number, session if plan.is_signed_in else {}) as browser:
            await visit(browser, OUR_STOREFRONT, self._catalogue, plan)
        self.sales += plan.buys

    async def _buy(self, workload: Workload, session: dict[bytes, bytes]) -> None:
        number = next(self._numbers[workload])
        product = self._catalogue.bestsellers[number % len(self._catalogue.bestsellers)]
        with self._browser(number, session if workload is Workload.CUSTOMERS else {}) as browser:
            await steps.add_to_cart(browser, OUR_STOREFRONT.product(product, True))
            await browser.press("checkout", "Go to checkout")
            await steps.order_and_pay(browser, f"buyer-{number}@example.com")
            browser.expect(OUR_STOREFRONT.signed_in_marker, is_shown=workload is Workload.CUSTOMERS)
        self.sales += 1

    @contextmanager
    def _browser(self, number: int, cookies: dict[bytes, bytes]) -> Iterator[Browser]:
        with closing(_PatientBrowser(Connection(self._port, client_address(number)), cookies)) as browser:
            yield browser
        self.retries += browser.retries
