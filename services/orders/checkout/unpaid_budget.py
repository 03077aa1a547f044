"""The budget for unpaid orders limits how much stock they can reserve. It prevents inventory hoarding.

An attacker can get any number of accounts, emails and IP addresses, so the limit applies to all unpaid orders together.

| `Order.reservation` | the order | such orders may hold, of the shop's stock and of each product |
|---|---|---|
| `paying` | came with an immediate payment, such as a card | see below. It lasts for `PAYING_MS` |
| `small` | the same, has up to `SMALL_UNITS`, and waits for the customer | any amount, for the rest of that time |
| `large` | the same, has over `SMALL_UNITS`, and waits for the customer | half of what the next two leave |
| `minutes` | came without a payment, or its payment did not succeed | half |
| `days` | is paid by bank transfer or cash on delivery | `Budget.stock_percent` |

Example: a shop has 600 units, and `stock_percent` is 25. Orders by transfer may hold 150 of them. A further one is
refused, and the owner gets an alert. An order by card is still taken. If its card is declined, it must fit into the
300 units for `minutes`. If it does not fit, it expires at once.

Orders that are `paying` have two counts of their own, so neither the other rows nor the other size can use them up.
They have no limit for each product, which would cost every sale an operation for each line.
- Small orders may hold `SMALL_UNITS` for each of `Budget.orders`. In a flash sale, that may be all the stock.
- A larger one is taken while the other large ones hold at most half of the shop's stock. Its own units do not count
  yet, because a paying customer may buy everything.

Orders that are `small` are in no count. A stranger can leave payment pages open, and would use up any limit. That would
close the whole shop, whereas now it holds only the goods of these orders.

The limits are bounds on `Add`, so the store checks them in the order's transaction (`records/unpaid_counts.py`).
`emails/budget.py` has the limit on emails.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from typing import Final, TypeVar

import msgspec
from msgspec.structs import asdict

import kvstore
from kvstore import JobRun
from services.contracts.shop import Budget
from services.orders.order.order_store import OrderStore
from services.orders.records.alerts import Alarm, raise_alert
from services.orders.records.damage import readable
from services.orders.records.orders import SMALL_UNITS, Order, Reservation
from services.orders.records.products import ITEMS, decode_item, on_hand_key, reserved_key
from services.orders.records.stock import units_in_flight
from services.orders.records.unpaid_counts import ORDERS_KEY, coupon_count_key, over_budget, paying_key, units_key
from services.orders.rules import cancellation_rules
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.records import read_values

BUDGET_KEY: Final = b"orders/budget/settings"

# So many units always fit. Otherwise nobody could buy the last glasses of a set, or anything in a very small shop.
_UNITS_MIN: Final = {Reservation.MINUTES: SMALL_UNITS, Reservation.DAYS: 10}
_MINUTES_PERCENT: Final = 50
_PAGE: Final = 500  # items. Their two numbers fit into one transaction
# The sum of the stock is used this long for each item. Reading it takes under a hundredth of that time.
_SUM_LASTS_S: Final = 0.005
# Sales use an estimate this long, so they need no read. An admin can wait that long for a lower limit to take effect.
_ESTIMATE_LASTS_S: Final = 10.0
_decode_number: Final = msgspec.json.Decoder(int).decode

T = TypeVar("T")


class StoredBudget(Budget, frozen=True, tag_field="v", tag=1):
    pass


def budget_in(record: kvstore.Record | None) -> Budget:
    return Budget() if record is None else Budget(**asdict(msgspec.json.decode(record.value, type=StoredBudget)))


class UnpaidBudget:
    """Keeps unpaid orders within the budget. One per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._orders = OrderStore(store)
        self._estimate = Budget(), 0  # the settings, and units that the shop has at least
        self._estimate_until_s = 0.0
        self._estimating = asyncio.Lock()
        self._stock = 0
        self._stock_until_s = 0.0
        self._summing = asyncio.Lock()

    async def limits(self, order: Order, reservation: Reservation) -> dict[bytes, int]:
        """Return the limits that must hold after an order gets this reservation, by key. Raises `KvError`."""
        skus, own = [line.sku for line in order.lines if line.is_counted], units_in_flight(order)
        settings, *numbers = await self._store.get_many([BUDGET_KEY, *_stock_keys(skus)])
        budget = budget_in(settings)
        stocks = [stock + own.get(sku, 0) for sku, stock in zip(skus, _stocks(numbers), strict=True)]
        if reservation is Reservation.PAYING:
            self._estimate = budget, await self._stock_of_shop() if order.units > SMALL_UNITS else self._estimate[1]
            return _limit_of_paying(order.units, *self._estimate)
        if reservation is Reservation.LARGE:
            return await self._limit_of_large(sum(stocks)) if budget.stock_percent < 100 else {}
        limits = {ORDERS_KEY: budget.orders}
        if _percent(budget, reservation) == 100:
            return limits
        if order.coupon_max:
            limits[coupon_count_key(order.quote.coupon)] = (order.coupon_max + 1) // 2
        if skus:
            of_shop = _share(budget, reservation, max(sum(stocks), await self._stock_of_shop()))
            for sku, stock, reserved in zip(skus, stocks, numbers[1::2], strict=True):
                share = _share(budget, reservation, stock)
                if reserved is None or int(reserved.value) <= share:
                    limits[reserved_key(sku)] = share
                else:
                    # In a flash sale, these units belong to customers who are paying. A transaction has no room for a
                    # further count of each product. But the product's share holds if all such orders together fit it.
                    of_shop = min(of_shop, share)
            limits[units_key(reservation)] = of_shop
        return limits

    async def estimated_limits(self, order: Order) -> dict[bytes, int]:
        """Return the `limits` of an order that is `paying`, usually without a read. They may be too low, because the
        stock of one order's products stands for that of the shop. Raises `KvError`."""
        if time.monotonic() >= self._estimate_until_s:
            async with self._estimating:
                if time.monotonic() >= self._estimate_until_s:
                    skus = [line.sku for line in order.lines if line.is_counted]
                    settings, *numbers = await self._store.get_many([BUDGET_KEY, *_stock_keys(skus)])
                    self._estimate = budget_in(settings), sum(await readable(self._store, numbers, _decode_number))
                    self._estimate_until_s = time.monotonic() + _ESTIMATE_LASTS_S
        return _limit_of_paying(order.units, *self._estimate)

    async def _limit_of_large(self, own_stock: int) -> dict[bytes, int]:
        """An attacker can leave a payment page open. But these orders have a count of their own, so that other unpaid
        orders cannot use their share up. A paying customer may buy all units of a product."""
        held = await read_values(self._store, map(units_key, (Reservation.MINUTES, Reservation.DAYS)), int)
        return {units_key(Reservation.LARGE): max(0, max(own_stock, await self._stock_of_shop()) - sum(held)) // 2}

    async def with_alert(self, command: Awaitable[T]) -> T:
        """Return the result of a command. If the budget refuses it, also tell the owner."""
        try:
            return await command
        except Problem as problem:
            if problem.code == over_budget().code:
                await raise_alert(self._store, Alarm.UNPAID_ORDERS)
            raise

    async def do_expiry(self, run: JobRun) -> None:
        """Let an order expire if its payment deadline has passed. If it `is_paying`, count it in the budget. If it does
        not fit, it expires now."""
        found = await self._orders.read(order_id := int(run.job.subject))
        if found is None or not found.order.is_paying or now_ms() >= found.order.expires_ms:
            await self._orders.finish(run, order_id, cancellation_rules.expire, found)
            return
        order = found.order
        is_large = order.reservation is Reservation.PAYING and order.live_payment and order.units > SMALL_UNITS
        reservation = Reservation.LARGE if is_large else Reservation.MINUTES
        limits = await self.limits(order, reservation)

        def count(draft: Draft) -> None:
            if draft.order.is_paying:
                draft.reserve(reservation, limits)
            cancellation_rules.expire(draft)

        def end(draft: Draft) -> None:
            if draft.order.is_paying:
                draft.set(expires_ms=draft.now_ms)
            cancellation_rules.expire(draft)

        try:
            await self._orders.finish(run, order_id, count, found)
        except kvstore.Refused as refused:
            if refused.code != "out_of_range":
                raise
            await raise_alert(self._store, Alarm.UNPAID_ORDERS)
            await self._orders.finish(run, order_id, end, found)

    async def _stock_of_shop(self) -> int:
        """Return the units in the counters `on_hand` and `reserved`, of all products that are for sale."""
        if self._stock and self._summing.locked():
            return self._stock  # in a large catalogue, the new sum takes seconds
        async with self._summing:
            if time.monotonic() >= self._stock_until_s:
                items = await readable(self._store, [one async for one in self._store.scan(prefix=ITEMS)], decode_item)
                skus, units = [item.sku for item in items if item.is_active and item.is_counted], 0
                for at in range(0, len(skus), _PAGE):
                    numbers = await self._store.get_many(_stock_keys(skus[at : at + _PAGE]))
                    units += sum(await readable(self._store, numbers, _decode_number))
                self._stock, self._stock_until_s = units, time.monotonic() + len(items) * _SUM_LASTS_S
        return self._stock


def _limit_of_paying(units: int, budget: Budget, stock_of_shop: int) -> dict[bytes, int]:
    if not units or budget.stock_percent == 100:
        return {}
    return {paying_key(units): stock_of_shop // 2 + units if units > SMALL_UNITS else budget.orders * SMALL_UNITS}


def _percent(budget: Budget, reservation: Reservation) -> int:
    return max(budget.stock_percent, _MINUTES_PERCENT if reservation is Reservation.MINUTES else 0)


def _share(budget: Budget, reservation: Reservation, stock: int) -> int:
    """Return the units of `stock` that orders with this reservation may hold."""
    return max(_UNITS_MIN[reservation], stock * _percent(budget, reservation) // 100)


def _stock_keys(skus: list[str]) -> list[bytes]:
    return [key_of(sku) for sku in skus for key_of in (on_hand_key, reserved_key)]


def _stocks(records: list[kvstore.Record | None]) -> list[int]:
    """Return the units of each product, from the records of `_stock_keys`."""
    numbers = [int(record.value) if record else 0 for record in records]
    return [on_hand + reserved for on_hand, reserved in zip(numbers[::2], numbers[1::2], strict=True)]
