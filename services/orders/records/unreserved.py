"""The index of orders that wait without a reservation, which `checkout/availability.py` watches.

| key, after `orders/unpaid/` | holds |
|---|---|
| `waiting/{order}` | `WaitingOrder`, for as long as there may be something to tell the customer |
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.orders.records.limited_releases import read_demand
from services.orders.records.orders import Order, order_key
from services.orders.records.products import decode_item, discarded_key, item_key, on_hand_key
from services.shared.store.records import read_values, revision_of

WAITING_ORDERS: Final = b"orders/unpaid/waiting/"
# Abandoned card payments can take the last units and return them all day. After the third "sold out", emails stop.
AVAILABILITY_CHANGES_MAX: Final = 5


class WaitingOrder(Struct, frozen=True, tag_field="v", tag=1):
    """`units` are the units that the order needs from stock, by SKU: 0 if a product only has to be for sale."""

    order_id: int
    units: dict[str, int]
    is_reported_sold_out: bool


decode_waiting_order = msgspec.json.Decoder(WaitingOrder).decode


def waiting_key(order_id: int) -> bytes:
    return b"%b%d" % (WAITING_ORDERS, order_id)


def needed_units(order: Order) -> dict[str, int]:
    return {line.sku: line.open if line.is_counted else 0 for line in order.lines if line.open}


def waiting_entry(order: Order) -> WaitingOrder | None:
    """Return the order's index entry, or None if it should have none."""
    if not order.is_waiting_unreserved or order.availability_changes >= AVAILABILITY_CHANGES_MAX:
        return None
    return WaitingOrder(order.id, needed_units(order), order.is_reported_sold_out)


async def read_free_units(store: kvstore.Client, skus: Iterable[str]) -> dict[str, int]:
    """Return the units that an unreserved order could take, for each SKU that is for sale. Raises `KvError`."""
    items = [item for item in await read_values(store, map(item_key, skus), decode_item) if item.is_active]
    counters = await store.get_many([on_hand_key(item.sku) for item in items])
    free_units = {}
    for item, counter in zip(items, counters, strict=True):
        on_hand = int(counter.value) if counter else 0
        claimed = (await read_demand(store, item.sku))[0].claimed_units if item.is_limited_release else 0
        free_units[item.sku] = max(0, on_hand - claimed)
    return free_units


async def read_removed_skus(store: kvstore.Client, order_id: int, skus: Collection[str]) -> set[str]:
    """Return the SKUs whose variant was removed after the order was placed (`catalogue/discarded_stock.py`).

    Their stock belongs to whichever variant has reused the SKU. Raises `KvError`.
    """
    placed, *markers = await store.get_many([order_key(order_id), *map(discarded_key, skus)])
    assert placed is not None, "orders are never deleted"
    return {sku for sku, marker in zip(skus, markers, strict=True) if revision_of(marker) > placed.create_revision}


def is_covered(units: Mapping[str, int], free_units: Mapping[str, int]) -> bool:
    return all(sku in free_units and count <= free_units[sku] for sku, count in units.items())
