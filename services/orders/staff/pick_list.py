"""Totals the units to pack by product.

Unlike a packing slip, a pick list hands no order over to the warehouse, because picked goods can go back on the shelf.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

import kvstore
from services.contracts.orders import SLIPS_MAX, WaitsFor
from services.contracts.shipping import PICK_ORDERS_MAX, PickLine, PickListBody
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import report_damage
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import order_key
from services.orders.records.restores import read_restore
from services.orders.rules.actions import lines_to_pack
from services.orders.staff.search import OrderSearch, StaffQuery
from services.orders.staff.shipping_export import needs_review
from services.shared.auth.tokens import Caller
from services.shared.store.ids import now_ms, order_number
from services.shared.store.sealing import DECODE_ERRORS


async def find_orders_to_pick(search: OrderSearch, caller: Caller, cursor: str | None) -> tuple[list[int], str | None]:
    """Return the ids of the oldest orders that wait for shipment, and the cursor for any further ones."""
    ids: list[int] = []
    for _ in range(PICK_ORDERS_MAX // SLIPS_MAX):
        query = StaffQuery(waits_for=WaitsFor.SHIPMENT, oldest_first=True, limit=SLIPS_MAX, starting_after=cursor)
        page = await search.page(caller, query, None)
        ids += [order.id for order in page.data]
        if (cursor := page.next_cursor) is None:
            break
    return ids, cursor


async def build_pick_list(
    store: kvstore.Client, orders: OrderStore, ids: Sequence[int], next_cursor: str | None
) -> PickListBody:
    """Return the total of the physical goods on these orders' packing slips, omitting orders that need review."""
    restore = await read_restore(store)
    names: dict[str, str] = {}
    units: Counter[str] = Counter()
    order_counts: Counter[str] = Counter()
    included: list[str] = []
    omitted: list[str] = []
    for offset in range(0, len(ids), SLIPS_MAX):
        batch = ids[offset : offset + SLIPS_MAX]
        full_orders = await asyncio.gather(*(_read_intact(store, orders, order_id) for order_id in batch))
        for order_id, full_order in zip(batch, full_orders, strict=True):
            lines = lines_to_pack(full_order, now_ms(), restore) if full_order else ()
            if full_order is None or not lines or needs_review(full_order.order):
                omitted.append(order_number(order_id))
                continue
            goods = {line.sku: line.name for line in full_order.order.lines if line.needs_shipping}
            if quantities := {line.sku: line.quantity for line in lines if line.sku in goods}:
                included.append(full_order.order.number)
                names |= goods
                units.update(quantities)
                order_counts.update(quantities.keys())
    totals = [PickLine(sku, names[sku], units[sku], order_counts[sku]) for sku in sorted(units, key=str.casefold)]
    return PickListBody(totals, included, omitted, next_cursor)


async def _read_intact(store: kvstore.Client, orders: OrderStore, order_id: int) -> FullOrder | None:
    try:
        return await orders.read(order_id)
    except DECODE_ERRORS:
        await report_damage(store, order_key(order_id))
        return None
