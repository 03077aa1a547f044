"""The counts and the index of unpaid orders. The transaction that changes an order also changes them.
`checkout/unpaid_budget.py` has their limits.

| key, after `orders/unpaid/` | holds |
|---|---|
| `count/shop`, `count/product/{sku}` | the units in long reservations |
| `count/coupon/{CODE}` | the number of long reservations with this coupon, if it has a limit |
| `unreserved/{order}` | the customer's id: the index of open orders without a reservation, oldest first |
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import kvstore
from services.orders.records.orders import Order, Reservation
from services.shared.store.owners import Service
from services.shared.work import jobs

COUNTS: Final = b"orders/unpaid/count/"
SHOP_COUNT_KEY: Final = COUNTS + b"shop"
UNRESERVED: Final = b"orders/unpaid/unreserved/"
TRIM_JOB: Final = "trim-unreserved"
# With its count, a line needs four of a transaction's 1,024 operations. The rest of a change needs fewer than 50.
LONG_LINES_MAX: Final = 240
_TRIM_EVERY_MS: Final = 1000  # the orders of this interval share one job


class DoesNotFit(Exception):
    """A reservation is not within the limits that the attempt was given. Nothing was written."""


def product_count_key(sku: str) -> bytes:
    return COUNTS + b"product/" + sku.encode()


def coupon_count_key(code: str) -> bytes:
    return COUNTS + b"coupon/" + code.encode()


def counts_of(order: Order | None) -> dict[bytes, int]:
    """Return what an order adds to each count, by key."""
    if order is None or order.reservation is not Reservation.LONG:
        return {}
    counts = {product_count_key(sku): units for sku, units in order.units.items()}
    coupon = {coupon_count_key(order.quote.coupon): 1} if order.coupon_max else {}
    return {SHOP_COUNT_KEY: sum(counts.values()), **counts, **coupon}


def recount(before: Order | None, after: Order, limits: Mapping[bytes, int]) -> list[kvstore.Operation]:
    """Return the writes for a new or changed order. The store refuses them if they raise a count above its limit."""
    old, new = counts_of(before), counts_of(after)
    deltas = {key: new.get(key, 0) - old.get(key, 0) for key in old | new}
    writes: list[kvstore.Operation] = [kvstore.Add(key, by, max=limits.get(key)) for key, by in deltas.items() if by]
    if after.waits_unreserved == (before is not None and before.waits_unreserved):
        return writes
    key = b"%b%016d" % (UNRESERVED, after.id)
    if not after.waits_unreserved:
        return [*writes, kvstore.Delete(key)]
    return [*writes, kvstore.Put(key, b"%d" % after.user_id), trim_job(after.updated_ms)]


def trim_job(now_ms: int) -> kvstore.Put:
    """Return the job that keeps the number of unreserved orders within its limit."""
    return jobs.put(Service.ORDERS, TRIM_JOB, "all", due_ms=(now_ms // _TRIM_EVERY_MS + 1) * _TRIM_EVERY_MS)
