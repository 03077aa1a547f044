"""The counts of the unpaid orders. The transaction that changes an order also changes its counts.
`checkout/unpaid_budget.py` has their limits.

| key, after `orders/budget/count/` | counts |
|---|---|
| `orders` | the orders whose `reservation` is `minutes` or `days` |
| `coupon/{CODE}` | those of these orders that have this coupon, if it has a limit |
| `large`, `minutes`, `days` | the `units` of the orders with this reservation |
| `paying/small`, `paying/large` | the same for `paying`: of orders with up to `SMALL_UNITS`, and of the others |
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import kvstore
from services.orders.records.orders import SMALL_UNITS, Order, Reservation
from services.shared.problems import Problem

COUNTS: Final = b"orders/budget/count/"
ORDERS_KEY: Final = COUNTS + b"orders"


def units_key(reservation: Reservation) -> bytes:
    return COUNTS + reservation.encode()


def paying_key(units: int) -> bytes:
    """Return the key of the count for an order with an immediate payment and this many units."""
    return COUNTS + (b"paying/large" if units > SMALL_UNITS else b"paying/small")


def coupon_count_key(code: str) -> bytes:
    return COUNTS + b"coupon/" + code.encode()


def counts_of(order: Order) -> dict[bytes, int]:
    """Return what an order adds to each count, by key."""
    if order.reservation is None or order.reservation is Reservation.SMALL:
        return {}
    if order.reservation is Reservation.PAYING:
        units = order.units
        return {paying_key(units): units}
    if order.reservation is Reservation.LARGE:
        return {units_key(order.reservation): order.units}
    coupon = {coupon_count_key(order.quote.coupon): 1} if order.coupon_max else {}
    return {ORDERS_KEY: 1, units_key(order.reservation): order.units, **coupon}


def recount(before: Order | None, after: Order) -> list[kvstore.Add]:
    """Return the writes for a new or changed order."""
    old, new = counts_of(before) if before else {}, counts_of(after)
    return [kvstore.Add(key, delta) for key in old | new if (delta := new.get(key, 0) - old.get(key, 0))]


def bounded(operations: Iterable[kvstore.Operation], limits: Mapping[bytes, int]) -> list[kvstore.Operation]:
    """Return a transaction's writes so that the store refuses them if a number would be above its limit after them."""
    left, writes = dict(limits), list[kvstore.Operation]()
    for one in operations:
        if isinstance(one, kvstore.Add) and one.key in left:
            writes.append(kvstore.Add(one.key, one.delta, one.min, left.pop(one.key)))
        else:
            writes.append(one)
    return writes + [kvstore.Add(key, 0, max=most) for key, most in left.items()]


def over_budget() -> Problem:
    detail = "The shop cannot reserve these goods until they are paid: order fewer, pay in another way, or try later"
    return Problem("unpaid_budget", detail)
