"""Keeps the units of a removed variant out of the stock of a later variant with the same SKU.

Discarding a SKU's stock (`ProductInput.discard_stock`) writes off the units on hand, and rewrites the SKU's marker.
Orders that are older than the marker contain the removed variant, so units that they cancel or return are written off
too, and they may take none. Each write-off is an adjustment, which keeps the stock history complete.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.orders.catalogue.writes import adjustment_records
from services.orders.records.orders import Order
from services.orders.records.products import (
    DISCARD_REASON,
    STOCK_DISCARDED,
    Adjustment,
    adjustment_key,
    on_hand_key,
    total_key,
)
from services.orders.records.unreserved import read_removed_skus
from services.shared.problems import field_problem
from services.shared.store.ids import IdGenerator, now_ms

_IDS: Final = IdGenerator()


async def write_off_discarded(
    store: kvstore.Client, order: Order, operations: list[kvstore.Operation]
) -> list[kvstore.Compare]:
    """Change an order's `operations` so that they put no units of a removed variant back on hand.

    Return the comparisons that the transaction needs. Raises `KvError`, and `Problem` `insufficient_stock` if the
    order takes such units, as for a late payment or a replacement.
    """
    adds = {operation.key: operation for operation in operations if isinstance(operation, kvstore.Add)}
    deltas = {line.sku: add.delta for line in order.lines if (add := adds.get(on_hand_key(line.sku))) and add.delta}
    if not deltas:
        return []
    [latest] = await store.get_many([STOCK_DISCARDED])
    if latest is None:
        return [kvstore.unchanged(STOCK_DISCARDED, 0)]
    adjustments = []
    for sku in sorted(await read_removed_skus(store, order.id, deltas)):
        if deltas[sku] < 0:
            detail = f"The variant {sku} was removed after this order was placed: refund it instead"
            raise field_problem("/lines", "unknown_product", detail, problem="insufficient_stock")
        adjustments.append(Adjustment(_IDS.next(), sku, -deltas[sku], DISCARD_REASON, 0, now_ms()))
    # A transaction may write each counter only once.
    replaced = {build_key(adjustment.sku) for adjustment in adjustments for build_key in (on_hand_key, total_key)}
    operations[:] = [write for write in operations if not (isinstance(write, kvstore.Add) and write.key in replaced)]
    for adjustment in adjustments:
        restock = adds.get(total_key(adjustment.sku))
        operations.append(kvstore.Add(total_key(adjustment.sku), adjustment.delta + (restock.delta if restock else 0)))
    if adjustments:
        operations += adjustment_records(*adjustments)
    ids_are_free = (kvstore.absent(adjustment_key(adjustment.sku, adjustment.id)) for adjustment in adjustments)
    return [kvstore.unchanged(STOCK_DISCARDED, latest.mod_revision), *ids_are_free]
