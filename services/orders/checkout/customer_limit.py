"""Enforces a product's `customer_limit`: the maximum number of units across one customer's unpaid orders.

Ordering a limited product reads the customer's recent orders. The transaction checks that their count is unchanged, so
two concurrent orders cannot both pass. Cash-on-delivery orders and free orders count as unpaid.

Only the latest 100 orders are read. A customer with more must have paid for half of those, or they could hide a
reservation behind orders that cost them nothing.

Most customers in a flash sale order only once, so the first attempt skips the read and optimistically assumes a count
of zero.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from cachetools import FIFOCache

import kvstore
from services.contracts.states import OrderState
from services.orders.providers.methods import PaymentMethods
from services.orders.records.orders import (
    Order,
    StockHeld,
    decode_order,
    encode_descending,
    order_key,
    user_orders_prefix,
)
from services.shared.problems import Problem
from services.shared.store.records import read_values

_DAY_MS: Final = 24 * 3600 * 1000
_SCANNED_ORDERS_MAX: Final = 100  # bounds the reads for one order
_SEEN_USERS_MAX: Final = 10_000  # about 1 MB; an evicted customer's order costs one extra round trip


class CustomerLimits:
    def __init__(self, store: kvstore.Client, methods: PaymentMethods) -> None:
        self._store = store
        self._methods = methods
        self._seen_users: FIFOCache[int, None] = FIFOCache(_SEEN_USERS_MAX)

    async def check(self, new_order: Order, limits: Mapping[str, int]) -> kvstore.Compare:
        """Check the order against the per-SKU `limits`, and return the comparison for its transaction.

        Raises `Problem` `unpaid_limit`.
        """
        prefix = user_orders_prefix(new_order.user_id)
        window_ms = max(_DAY_MS, new_order.expires_ms - new_order.created_ms, self._methods.longest_pay_within_ms)
        since_ms = new_order.created_ms - window_ms
        end = prefix + encode_descending(max(0, since_ms)) + b"0"  # after all ids of that millisecond
        if new_order.user_id not in self._seen_users:
            self._seen_users[new_order.user_id] = None
            return kvstore.Compare(prefix, kvstore.Target.COUNT, kvstore.Relation.EQUAL, 0, end)
        recent_orders = await self._store.range(prefix, end, limit=_SCANNED_ORDERS_MAX, keys_only=True)
        ids = [int(record.key.rpartition(b"/")[2]) for record in recent_orders.records]
        orders = await read_values(self._store, map(order_key, ids), decode_order)
        if recent_orders.more and sum(map(_is_paid, orders)) < len(orders) / 2:
            detail = f"{min(limits)} has a quantity limit, and most of your last {len(orders)} orders were not paid"
            raise Problem("unpaid_limit", f"{detail}: pay for the open ones, or order without this product")
        held: Counter[str] = Counter()
        for order in orders:
            if order.is_unpaid or (order.stock is not StockHeld.NONE and not order.total):
                held.update({line.sku: line.quantity for line in order.lines})
        for line in new_order.lines:
            if line.sku in limits and line.quantity > (remaining := limits[line.sku] - held[line.sku]):
                detail = (
                    f"Your unpaid orders contain {held[line.sku]} of {line.sku}, and the limit is {limits[line.sku]}"
                )
                advice = f"order at most {remaining}" if remaining > 0 else "pay for those first"
                raise Problem("unpaid_limit", f"{detail}: {advice}")
        if recent_orders.more:
            end = recent_orders.records[-1].key + b"\0"
        return kvstore.Compare(prefix, kvstore.Target.COUNT, kvstore.Relation.EQUAL, len(ids), end)


def _is_paid(order: Order) -> bool:
    return order.total > 0 and not order.is_unpaid and order.state in (OrderState.CONFIRMED, OrderState.COMPLETED)
