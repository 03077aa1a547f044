"""A simulated flash sale, in which demand for a new product exceeds its stock.

1. `preparing`: sign in and stock the product. An optional `crowded` phase then floods the storefront (`crowd.py`).
2. `selling`: buyers arrive at a steady rate, order over HTTP and pay. They retry with the same Idempotency-Key, so the
   sale survives a leader failover.
3. `paying`: archive the product and wait for a worker to charge all orders.
4. `checking`: read the orders back, and reconcile them with the acknowledged orders and the stock.

The buyers share a few accounts, which later sales reuse. Real visitors may also buy the product. Their orders count as
sold, but the sale does not wait for their payments.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Final

import aiohttp
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from demo.page.local_cluster import DemoFailed
from demo.page.state import Sale
from demo.scenario.crowd import run_crowd
from demo.shoppers.accounts import ADDRESS, VALID_CARD, Account
from demo.shoppers.client import Refused, RetryTimeout, ServiceClient, UnexpectedResponse
from demo.shoppers.tally import Tally
from services.contracts.states import OrderState
from services.shared.auth.tokens import Role
from services.shared.command_line import describe_error
from services.shared.private_files import load_secret
from services.shared.problems import Problem
from services.users.service import create_staff

STAFF_EMAIL: Final = "flash-sale-staff@example.com"
SKU_PREFIX: Final = "flash-sale-"
PRODUCT: Final = {"name": "Flash sale: a limited mug", "price": 990, "currency": "EUR"}

_QUANTITY_MAX: Final = 5  # per order, so 500 units make about 170 orders
_DEMAND_FACTOR: Final = 1.2  # relative to stock, so that some buyers miss out
# More accounts would mean more password hashing in every sale.
_UNITS_PER_ACCOUNT: Final = 25
_ACCOUNTS_MAX: Final = 50
_SIGN_IN_CONCURRENCY: Final = 4  # password hashing is CPU-bound, so more would only queue
_IP_POOL_SIZE: Final = 50_000  # each sale picks new IP addresses to avoid being throttled
_PAYMENT_TIMEOUT_S: Final = 90.0  # allows for retries after a lost lease or a provider failure
_RETRY_DELAY_S: Final = (0.1, 0.4)  # buyers in a sale are impatient
_POLL_INTERVAL_S: Final = 0.25  # twice per refresh of the demo page
_STOCK_AGE_MAX_S: Final = 1.5  # outlasts an election; an older reading is not reported
_STOCK_SAMPLES_MAX: Final = 240  # one minute of stock samples, after which every other sample is dropped
_CROWD_DURATION_S: Final = 60.0  # enough for a person to get through the queue and the checkout
_SOLD_OUT: Final = "insufficient_stock"
_RELEASED_STATES: Final = (OrderState.CANCELLED, OrderState.EXPIRED)  # orders in these states have released their stock


class SaleOptions(Struct, frozen=True, kw_only=True):
    """Sale options. Demand reaches `units` after `seconds`. `crowd_url` is the storefront to flood, if any."""

    users_url: str
    orders_url: str
    units: int
    seconds: float
    retry_timeout_s: float
    crowd_url: str = ""


class FlashSale:
    """A single sale, which calls `on_progress` several times per second."""

    def __init__(
        self,
        store: kvstore.Client,
        session: aiohttp.ClientSession,
        options: SaleOptions,
        on_progress: Callable[[Sale], None],
    ) -> None:
        """`store` needs the user service's permissions, to create the staff account."""
        self._store = store
        self._session = session
        self._options = options
        self._on_progress = on_progress
        self._rng = Random()
        self._sku = f"{SKU_PREFIX}{secrets.token_hex(4)}"
        self._sale = Sale(self._sku, units=options.units)
        self._stock_read_at = 0.0
        self._buyers_tally = Tally()
        self._acknowledged: dict[int, int] = {}  # order id -> quantity
        self._created_at = ""  # the product's creation time, a lower bound for its orders
        self._started_at: float | None = None
        self._staff_password = secrets.token_urlsafe(18)
        self._staff = self._create_account(STAFF_EMAIL, self._staff_password, Tally())
        self._accounts: list[Account] = []

    async def run(self) -> Sale:
        """Run the sale and return its final state, `done` or `failed`."""
        try:
            async with _in_background(self._report_progress):
                await self._prepare()
                if self._options.crowd_url:
                    self._update(state="crowded")
                    await run_crowd(self._options.crowd_url, self._sku, _CROWD_DURATION_S)
                await self._read_stock()
                async with _in_background(self._read_stock):
                    await self._sell()
                    self._update(state="paying")
                    await self._archive(self._sku)
                    await self._wait_until_paid()
                await self._check()
        except* (DemoFailed, UnexpectedResponse, RetryTimeout, Problem, kvstore.KvError) as errors:
            self._sale = self._sale.aborted(_first_error_message(errors))
        await self._report_progress()
        return self._sale

    def _update(self, **fields: Any) -> None:
        self._sale = replace(self._sale, **fields)

    def _create_account(self, email: str, password: str, tally: Tally) -> Account:
        """Create an `Account` whose order service requests are counted in `tally`."""
        users, orders = (
            ServiceClient(self._session, [url], service_tally, self._rng, self._options.retry_timeout_s, _RETRY_DELAY_S)
            for url, service_tally in ((self._options.users_url, Tally()), (self._options.orders_url, tally))
        )
        return Account(self._rng.randrange(_IP_POOL_SIZE), email, password, users, orders, self._rng)

    async def _prepare(self) -> None:
        password = load_secret("SHOPPERS_PASSWORD")  # stable across sales, because the accounts are reused
        count = min(_ACCOUNTS_MAX, 1 + (self._options.units - 1) // _UNITS_PER_ACCOUNT)
        self._accounts = [
            self._create_account(f"flash-buyer{number}@example.com", password, self._buyers_tally)
            for number in range(count)
        ]
        semaphore = asyncio.Semaphore(_SIGN_IN_CONCURRENCY)

        async def sign_in(number: int, account: Account) -> None:
            async with semaphore:
                await account.sign_in_or_register(f"Buyer {number}", 30)

        async with asyncio.TaskGroup() as group:
            group.create_task(self._prepare_staff())
            for number, account in enumerate(self._accounts):
                group.create_task(sign_in(number, account))
        product = await self._staff.request("PUT", "/v1/products/{}", self._sku, body=PRODUCT)
        self._created_at = product.body["created_at"]
        await self._staff.add_stock(self._sku, self._options.units, "flash sale")

    async def _prepare_staff(self) -> None:
        """Sign in as staff, and archive products left over from interrupted sales."""
        await create_staff(self._store, STAFF_EMAIL, self._staff_password, "Flash Sale", 40, Role.STAFF, replace=True)
        await self._staff.sign_in()
        for product in await self._fetch_all("/v1/products", f"q={SKU_PREFIX}&is_active=true"):
            if product["sku"].startswith(SKU_PREFIX):
                await self._archive(product["sku"])

    async def _archive(self, sku: str) -> None:
        await self._staff.request("PUT", "/v1/products/{}", sku, body={**PRODUCT, "is_active": False})

    async def _sell(self) -> None:
        units = self._options.units
        requested = 0
        self._started_at = time.monotonic()
        self._update(state="selling")
        # Add headroom, because the last few buyers fall back to ordering a single unit.
        demand = max(units * _DEMAND_FACTOR, units + _QUANTITY_MAX**2)
        async with asyncio.TaskGroup() as group:
            while requested < demand:
                await asyncio.sleep(self._started_at + self._options.seconds * requested / units - time.monotonic())
                quantity = self._rng.randint(1, _QUANTITY_MAX)
                requested += quantity
                group.create_task(self._buy(self._sale.buyers, quantity))
                self._update(buyers=self._sale.buyers + 1)

    async def _buy(self, number: int, quantity: int) -> None:
        """Order and pay for `quantity` units, falling back to one unit if stock is short."""
        account = self._accounts[number % len(self._accounts)]
        try:
            order = await account.place_order({self._sku: quantity}, (_SOLD_OUT,), ship_to=ADDRESS, payment=VALID_CARD)
        except Refused:
            if quantity > 1:
                await self._buy(number, 1)
            else:
                self._update(refused=self._sale.refused + 1)
        else:
            self._acknowledged[order["id"]] = quantity

    async def _read_stock(self) -> None:
        stock = await self._staff.get("/v1/products/{}/stock", self._sku)
        sold = self._options.units - stock["on_hand"]
        self._update(left=stock["on_hand"], sold=sold, paid=sold - stock["reserved"])
        self._stock_read_at = time.monotonic()

    async def _report_progress(self) -> None:
        """Call `on_progress`. This sends no request, so that it continues during an outage."""
        is_current = self._sale.is_over or time.monotonic() - self._stock_read_at < _STOCK_AGE_MAX_S
        if self._started_at is not None:
            curve = self._sale.stock
            sample = (round(time.time(), 2), self._sale.left if is_current else None)
            self._update(
                waiting=self._sale.buyers - self._sale.refused - len(self._acknowledged),
                retries=sum(count for code, count in self._buyers_tally.problems().items() if code != _SOLD_OUT),
                seconds=round(time.monotonic() - self._started_at, 1),
                stock=[*(curve if len(curve) < _STOCK_SAMPLES_MAX else curve[::2]), sample],
            )
        self._on_progress(self._sale if is_current else self._sale.without_stock())

    async def _wait_until_paid(self) -> None:
        # Count polls instead of setting a deadline, so that an outage does not use up the time.
        for _ in range(round(_PAYMENT_TIMEOUT_S / _POLL_INTERVAL_S)):
            # Check `captured` rather than the state, because an order is confirmed shortly before capture.
            orders = [order for order in await self._orders() if order["id"] in self._acknowledged]
            unpaid_count = sum(not order["captured"] and order["state"] not in _RELEASED_STATES for order in orders)
            if not unpaid_count:
                return
            await asyncio.sleep(_POLL_INTERVAL_S)
        raise DemoFailed(f"{unpaid_count} orders were unpaid after {_PAYMENT_TIMEOUT_S:g} s. Is a worker running?")

    async def _check(self) -> None:
        self._update(state="checking")
        await self._read_stock()
        buyers = {account.user_id for account in self._accounts}
        orders = await self._orders()
        self._sale = reconcile(self._sale, orders, self._acknowledged, buyers)

    async def _orders(self) -> list[Any]:
        return await self._fetch_all("/v1/orders", f"sku={self._sku}&placed_from={self._created_at}")

    async def _fetch_all(self, path: str, filters: str) -> list[Any]:
        items = []
        cursor = ""
        while True:
            page = await self._staff.get(path, query=f"?{filters}&limit=100{cursor}")
            items += page["data"]
            if not page["next_cursor"]:
                return items
            cursor = f"&starting_after={page['next_cursor']}"


@asynccontextmanager
async def _in_background(poll: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Call `poll` repeatedly while the block runs."""

    async def repeat() -> None:
        while True:
            await poll()
            await asyncio.sleep(_POLL_INTERVAL_S)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(repeat())
        yield
        task.cancel()


def reconcile(sale: Sale, orders: Sequence[Any], acknowledged: dict[int, int], buyers: set[int]) -> Sale:
    """Check the sale against its orders, and return it with final totals as `done` or `failed`.

    `orders` contains every order for the product. `acknowledged` maps the id of each acknowledged order to its
    quantity, and `buyers` contains the simulated buyers' user ids.
    """

    def count_units(order: Any, field: str = "quantity") -> int:
        return sum(line[field] for line in order["lines"] if line["sku"] == sale.sku)

    active_orders = [
        (order, count_units(order) - count_units(order, "cancelled"))
        for order in orders
        if order["state"] not in _RELEASED_STATES
    ]
    sold = sum(units for _, units in active_orders)
    assert sale.left is not None, "the stock must have been read"
    deducted = sale.units - sale.left
    paid = sum(units for order, units in active_orders if order["captured"])
    stored_quantities = {order["id"]: count_units(order) for order in orders if order["user_id"] in buyers}
    failure = ""
    if lost := acknowledged.items() - stored_quantities.items():
        failure = f"{len(lost)} acknowledged orders are missing or have the wrong quantity"
    elif unknown := stored_quantities.keys() - acknowledged.keys():
        failure = f"{len(unknown)} orders were never acknowledged to a buyer"
    elif sold != deducted or sale.left < 0:
        failure = f"{sold} units were ordered, but the stock went from {sale.units} to {sale.left}"
    oversold = max(0, sold - min(deducted, sale.units))
    return replace(
        sale, state="failed" if failure else "done", sold=sold, paid=paid, oversold=oversold, failure=failure
    )


def _first_error_message(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error.detail if isinstance(error, Problem) else describe_error(error)
