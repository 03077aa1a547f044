"""Long-reservation counters, updated in the same transaction as the order.
See `checkout/unpaid_budget.py` for their limits.

| key, after `orders/unpaid/` | holds |
|---|---|
| `count/product/{sku}` | the units in long reservations |
| `count/coupon/{CODE}` | the number of orders that hold this coupon while they wait for days, if it has a limit |
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import kvstore
from services.orders.records.orders import Order, Reservation

COUNTS: Final = b"orders/unpaid/count/"


class ReservationLimitExceeded(Exception):
    """The reservation would push a counter above its limit. Nothing was written."""


def product_count_key(sku: str) -> bytes:
    return COUNTS + b"product/" + sku.encode()


def coupon_count_key(code: str) -> bytes:
    return COUNTS + b"coupon/" + code.encode()


def holds_coupon_unpaid(order: Order) -> bool:
    """Return whether the order holds a use of a limited coupon while it waits for a transfer or cash."""
    if not order.coupon_max:
        return False
    return order.reservation is Reservation.LONG or (order.is_waiting_unreserved and order.coupon_claim is not None)


def coupon_share(code: str, limit: int) -> dict[bytes, int]:
    """Return the upper bound of a coupon's counter, by key: half of its uses, but at least one."""
    return {coupon_count_key(code): max(1, limit // 2)} if limit else {}


def reservation_counts(order: Order | None) -> dict[bytes, int]:
    """Return the order's contribution to each counter, by key."""
    if order is None:
        return {}
    is_long = order.reservation is Reservation.LONG
    counts = {product_count_key(sku): units for sku, units in order.units.items()} if is_long else {}
    if holds_coupon_unpaid(order):
        counts[coupon_count_key(order.quote.coupon)] = 1
    return counts


def reservation_writes(before: Order | None, after: Order, limits: Mapping[bytes, int]) -> list[kvstore.Operation]:
    """Return the counter updates for a new or changed order. The store rejects them if they exceed `limits`."""
    old = reservation_counts(before)
    new = reservation_counts(after)
    deltas = {key: new.get(key, 0) - old.get(key, 0) for key in old | new}
    return [kvstore.Add(key, delta, max=limits.get(key)) for key, delta in deltas.items() if delta]
