"""Limits what unpaid orders reserve. It does not limit who may order, because accounts and addresses cost nothing.

| `Order.reservation` | the order | it fits if |
|---|---|---|
| `paying`: for minutes | has no payment yet, or one at a provider | it takes at most half of the stock on hand |
| `long`: for days | is paid by transfer or cash on delivery | also, all of these stay within `Budget.stock_percent` |

An order that does not fit is accepted without a reservation (`Order.is_unreserved`). It takes its goods and its coupon
when it is paid, or is cancelled and refunded if they are gone (`payment_rules.confirm`). Only cash on delivery is
refused instead, because it ships before it is paid.

The limits of long reservations are bounds on `Add`, so the store checks them in the order's transaction
(`records/unpaid_counts.py`). `emails/budget.py` has the limit on emails.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import asdict

import kvstore
from kvstore.unstable import JobRun
from services.contracts.orders import PaymentFlow
from services.contracts.shop import Budget
from services.orders.order.order_store import OrderStore
from services.orders.records import unpaid_counts as counts
from services.orders.records.alerts import Alarm, raise_alert
from services.orders.records.damage import readable, report_damage
from services.orders.records.orders import Order, Reservation, order_key
from services.orders.records.products import ITEMS, decode_item, on_hand_key, reserved_key
from services.orders.records.restores import read_restore
from services.orders.records.stock import read_numbers, units_in_flight
from services.orders.rules import cancellation_rules
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.sealing import DAMAGED

BUDGET_KEY: Final = b"orders/budget/settings"
FEW_UNITS: Final = 5  # of one product fit into any share. Otherwise nobody could reserve the last glasses of a set
_SAMPLE: Final = 100  # items whose stock is a lower bound of the shop's, so that no checkout reads the whole catalogue
_KNOWN_FOR_S: Final = 10.0  # sales far below that bound reuse it this long, so they need no read
_LISTED_MAX: Final = 10_000  # unreserved orders that a job looks at: one page of the store
_TRIMMED_MAX: Final = 100  # orders that one job expires


class StoredBudget(Budget, frozen=True, tag_field="v", tag=1):
    pass


def budget_in(record: kvstore.Record | None) -> Budget:
    return Budget() if record is None else Budget(**asdict(msgspec.json.decode(record.value, type=StoredBudget)))


def reservation_for(flow: PaymentFlow | None) -> Reservation:
    """Return the reservation that an order with this payment, or without one, asks for."""
    return Reservation.LONG if flow is not None and flow.is_by_hand else Reservation.PAYING


class UnpaidBudget:
    """Decides which orders get a reservation. One per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._on_hand, self._known_until_s = 0.0, 0.0

    async def limits(
        self, order: Order, flow: PaymentFlow | None, *, may_fit: bool = True, is_held: bool = False
    ) -> dict[bytes, int] | None:
        """Return the bounds under which an order gets its reservation, by key, or None if it gets none. `may_fit` is
        false if the store has refused these bounds, and `is_held` is true if the order has a short reservation already.
        Raises `KvError`, and `Problem` `unpaid_budget`."""
        if not (is_held or flow is PaymentFlow.ON_DELIVERY) and not await self._fits_briefly(order.units):
            return None
        if reservation_for(flow) is Reservation.PAYING:
            return {}
        if may_fit and len(order.units) <= counts.LONG_LINES_MAX:
            return await self._long_limits(order, flow)
        if flow is not PaymentFlow.ON_DELIVERY:
            return None
        await raise_alert(self._store, Alarm.UNPAID_ORDERS)
        raise Problem("unpaid_budget", "Too many of these goods wait for payment: order fewer, or pay in advance")

    async def _fits_briefly(self, units: Mapping[str, int]) -> bool:
        """Return whether enough stock is left for others. A single unit always fits, so a flash sale can end."""
        wanted = sum(units.values())
        if wanted <= 1 or (10 * wanted <= self._on_hand and time.monotonic() < self._known_until_s):
            return True
        percent = max(50, budget_in(await self._store.get(BUDGET_KEY)).stock_percent)
        on_hand = math.inf if percent == 100 else (await self._stocks(units))[1]
        self._on_hand, self._known_until_s = on_hand, time.monotonic() + _KNOWN_FOR_S
        return 100 * wanted <= percent * on_hand or (len(units) == 1 and wanted <= min(FEW_UNITS, on_hand - 1))

    async def _long_limits(self, order: Order, flow: PaymentFlow | None) -> dict[bytes, int]:
        percent, units = budget_in(await self._store.get(BUDGET_KEY)).stock_percent, order.units
        if percent == 100:
            return {}
        stocks, _, is_whole_shop = await self._stocks(units)
        stocks |= {sku: stocks[sku] + quantity for sku, quantity in units_in_flight(order).items()}
        limits = {counts.product_count_key(sku): stocks[sku] * percent // 100 for sku in units}
        held = await read_numbers(self._store, list(units), counts.product_count_key)
        # In a large shop, the sample is far too low. But the shares of the products add up to that of the shop, so only
        # an order that relies on `FEW_UNITS` needs the shop's limit there.
        if is_whole_shop or any(held[sku][0] + units[sku] > limits[counts.product_count_key(sku)] for sku in units):
            limits = {key: max(FEW_UNITS, share) for key, share in limits.items()}
            few = FEW_UNITS if len(units) == 1 or flow is PaymentFlow.ON_DELIVERY else 0
            if is_whole_shop or flow is not PaymentFlow.ON_DELIVERY:  # a low estimate must not refuse anybody
                limits[counts.SHOP_COUNT_KEY] = max(few, sum(stocks.values()) * percent // 100)
        if order.coupon_max:
            limits[counts.coupon_count_key(order.quote.coupon)] = (
                order.coupon_max + (flow is PaymentFlow.ON_DELIVERY)
            ) // 2
        return limits

    async def _stocks(self, skus: Iterable[str]) -> tuple[dict[str, int], int, bool]:
        """Return the unsold units of these SKUs and of a sample of those for sale, the sum of their units on hand, and
        whether there are no others."""
        page = await self._store.range(prefix=ITEMS, limit=_SAMPLE)
        items = await readable(self._store, page.records, decode_item)
        numbers: dict[str, list[int]] = {}
        for group in (list(skus), [item.sku for item in items if item.is_active and item.is_counted]):
            numbers |= await read_numbers(self._store, group, on_hand_key, reserved_key, counts.product_count_key)
        stocks = {sku: on_hand + max(reserved, long) for sku, (on_hand, reserved, long) in numbers.items()}
        return stocks, sum(max(0, one[0]) for one in numbers.values()), not page.more


async def trim_unreserved(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """The handler of `TRIM_JOB`: expire the unreserved orders above `Budget.orders`. Each time it takes the oldest
    order of the customer who has the most, so a flood expires its own orders first."""
    allowed = min(_LISTED_MAX - _TRIMMED_MAX, budget_in(await store.get(BUDGET_KEY)).orders)
    page, restore = await store.range(prefix=counts.UNRESERVED, limit=_LISTED_MAX), await read_restore(store)
    by_customer: defaultdict[bytes, list[int]] = defaultdict(list)
    for record in page.records:
        if not restore.doubts(order_id := int(record.key.removeprefix(counts.UNRESERVED))):  # it may have been paid
            by_customer[record.value].append(order_id)
    ranked = sorted((place - len(ids), one) for ids in by_customer.values() for place, one in enumerate(ids))
    excess = ranked[: max(0, len(ranked) - allowed)]
    for _, order_id in excess[:_TRIMMED_MAX]:
        try:
            await orders.apply(order_id, cancellation_rules.expire_early)
        except DAMAGED:
            await report_damage(store, order_key(order_id))
    if excess:
        await raise_alert(store, Alarm.UNPAID_ORDERS)
    await run.finish(success=[counts.trim_job(now_ms())] if len(excess) > _TRIMMED_MAX else [])
