"""Keeps the units of a removed variant out of the stock of a later variant with the same SKU.

Discarding a SKU's stock (`ProductInput.discard_stock`) writes off the units on hand, and rewrites the SKU's marker.
Orders that are older than the marker contain the removed variant, so units that they cancel or return are written off
too. Each write-off is an adjustment, which keeps the stock history complete.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.orders.catalogue.writes import adjustment_records
from services.orders.records.orders import Order, order_key
from services.orders.records.products import (
    DISCARD_REASON,
    STOCK_DISCARDED,
    Adjustment,
    adjustment_key,
    discarded_key,
    on_hand_key,
    total_key,
)
from services.shared.store.ids import IdGenerator, now_ms
from services.shared.store.records import revision_of

_IDS: Final = IdGenerator()


async def write_off_discarded(
    store: kvstore.Client, order: Order, operations: list[kvstore.Operation]
) -> list[kvstore.Compare]:
    """Change an order's `operations` so that they put no units of a removed variant back on hand.

    Return the comparisons that the transaction needs. Raises `KvError`.
    """
    adds = {operation.key: operation for operation in operations if isinstance(operation, kvstore.Add)}
    released = {
        line.sku: add.delta for line in order.lines if (add := adds.get(on_hand_key(line.sku))) and add.delta > 0
    }
    if not released:
        return []
    [latest] = await store.get_many([STOCK_DISCARDED])
    if latest is None:
        return [kvstore.unchanged(STOCK_DISCARDED, 0)]
    placed, *markers = await store.get_many([order_key(order.id), *map(discarded_key, released)])
    assert placed is not None, "orders are never deleted"
    adjustments = [
        Adjustment(_IDS.next(), sku, -units, DISCARD_REASON, 0, now_ms())
        for (sku, units), marker in zip(released.items(), markers, strict=True)
        if revision_of(marker) > placed.create_revision
    ]
    for adjustment in adjustments:  # a transaction may write each counter only once
        operations.remove(adds[on_hand_key(adjustment.sku)])
        if restock := adds.get(total_key(adjustment.sku)):
            operations.remove(restock)
        operations.append(kvstore.Add(total_key(adjustment.sku), adjustment.delta + (restock.delta if restock else 0)))
    if adjustments:
        operations += adjustment_records(*adjustments)
    ids_are_free = (kvstore.absent(adjustment_key(adjustment.sku, adjustment.id)) for adjustment in adjustments)
    return [kvstore.unchanged(STOCK_DISCARDED, latest.mod_revision), *ids_are_free]
