"""Limits the stock reserved by unpaid orders. Per-customer limits alone would be easy to evade with new accounts.

An order with an online payment, or no payment yet, always gets a reservation that lasts minutes (`paying`). Bank
transfers and cash on delivery get one that lasts days (`long`), up to `Budget.stock_percent` of each product's stock.
Beyond that, the order is accepted without a reservation (`Order.is_unreserved`), and claims its stock when staff mark
it as paid or accept it. Its customer is told if the goods sell out first (`availability.py`).

A coupon is claimed at placement even then, because the customer is asked for the discounted total. Transfers and cash
may hold only part of its uses (`coupon_share`), beyond which they cannot use it.

The limits are bounds on `Add` operations, so the store enforces them in the order's transaction
(`records/unpaid_counts.py`). For the limit on emails, see `emails/budget.py`.
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import asdict

import kvstore
from services.contracts.orders import PaymentFlow
from services.contracts.shop import Budget
from services.orders.records import unpaid_counts as counts
from services.orders.records.orders import Order, Reservation
from services.orders.records.products import on_hand_key, reserved_key
from services.orders.records.stock import read_stock_counters, units_in_flight

BUDGET_KEY: Final = b"orders/budget/settings"
RESERVABLE_UNITS_MIN: Final = 5  # floor of the per-product limit, so that the last few units can be reserved


class StoredBudget(Budget, frozen=True, tag_field="v", tag=1):
    pass


def budget_from_record(record: kvstore.Record | None) -> Budget:
    return Budget() if record is None else Budget(**asdict(msgspec.json.decode(record.value, type=StoredBudget)))


def reservation_for(flow: PaymentFlow | None) -> Reservation:
    return Reservation.LONG if flow is not None and flow.is_manual else Reservation.PAYING


async def reservation_limits(store: kvstore.Client, order: Order, flow: PaymentFlow | None) -> dict[bytes, int]:
    """Return the upper bound of each product's counter, by key."""
    if reservation_for(flow) is Reservation.PAYING:
        return {}
    if (percent := budget_from_record(await store.get(BUDGET_KEY)).stock_percent) == 100:
        return {}
    limits = {}
    in_flight = units_in_flight(order)
    counters = await read_stock_counters(store, list(order.units), on_hand_key, reserved_key, counts.product_count_key)
    for sku, (on_hand, reserved, long_reserved) in counters.items():
        available = on_hand + in_flight.get(sku, 0)
        limits[counts.product_count_key(sku)] = _product_limit(percent, available, reserved, long_reserved)
    return limits


def reservable_units(budget: Budget, on_hand: int, reserved: int, long_reserved: int) -> int:
    """Return how many units of a product a new order can reserve for days."""
    if budget.stock_percent == 100:
        return on_hand
    return _product_limit(budget.stock_percent, on_hand, reserved, long_reserved) - long_reserved


def _product_limit(percent: int, on_hand: int, reserved: int, long_reserved: int) -> int:
    unsold = on_hand + max(reserved, long_reserved)
    return max(RESERVABLE_UNITS_MIN, unsold * percent // 100)
