"""Long-reservation counters, updated in the same transaction as the order.
See `checkout/unpaid_budget.py` for their limits.

| key, after `orders/unpaid/` | holds |
|---|---|
| `count/product/{sku}` | the units in long reservations |
| `count/coupon/{CODE}` | the number of long reservations with this coupon, if it has a limit |
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import kvstore
from services.orders.records.orders import Order, Reservation

COUNTS: Final = b"orders/unpaid/count/"
# Each order line uses four of a transaction's 1,024 operations, including its counter. The rest of the order uses fewer
# than 50.
LONG_RESERVATION_LINES_MAX: Final = 240


class ReservationLimitExceeded(Exception):
    """The reservation would push a counter above its limit. Nothing was written."""


def product_count_key(sku: str) -> bytes:
    return COUNTS + b"product/" + sku.encode()


def coupon_count_key(code: str) -> bytes:
    return COUNTS + b"coupon/" + code.encode()


def reservation_counts(order: Order | None) -> dict[bytes, int]:
    """Return the order's contribution to each counter, by key."""
    if order is None or order.reservation is not Reservation.LONG:
        return {}
    counts = {product_count_key(sku): units for sku, units in order.units.items()}
    coupon = {coupon_count_key(order.quote.coupon): 1} if order.coupon_max else {}
    return counts | coupon


def reservation_writes(before: Order | None, after: Order, limits: Mapping[bytes, int]) -> list[kvstore.Operation]:
    """Return the counter updates for a new or changed order. The store rejects them if they exceed `limits`."""
    old = reservation_counts(before)
    new = reservation_counts(after)
    deltas = {key: new.get(key, 0) - old.get(key, 0) for key in old | new}
    return [kvstore.Add(key, delta, max=limits.get(key)) for key, delta in deltas.items() if delta]
