"""Migrates the stock counters of 1.0.0, the reservations of 2.0.0 and the unreserved orders of 3.6.0."""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

import kvstore
from services.orders.order.order_store import OrderStore
from services.orders.order.writes import finalise
from services.orders.records.orders import CouponClaim, Reservation, decode_order
from services.orders.records.products import (
    STOCK,
    adjustments_prefix,
    on_hand_key,
    reserved_key,
    total_key,
    unescape_sku,
)
from services.orders.records.unpaid_counts import reservation_counts
from services.orders.records.unreserved import waiting_entry, waiting_key
from services.orders.rules.draft import Draft
from services.shared.store.ids import now_ms
from services.shared.store.migrations import Conversion
from services.shared.store.records import encode, read_ranges

_OLD_RESERVATION: Final = re.compile(rb'"reservation":"(small|large|minutes|days)"')
# Keeps a conversion within the 1,024 operations that every cluster version accepts.
_LONG_RESERVATION_LINES_MAX: Final = 240


def is_old_stock(record: kvstore.Record) -> bool:
    return record.key.endswith(b"/on_hand")


async def convert_stock(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Replace one SKU's 1.0.0 stock counters with those of `records/stock.py`.

    Existing orders need no change: they have no `reservation`, so none counts as in flight.

    The old values are added to counters under new keys, and nothing writes the old keys any more. A process that runs
    between a restore and this migration therefore sees no stock, and any units that it adds are preserved.
    """
    prefix = record.key.removesuffix(b"on_hand")
    sku = unescape_sku(prefix[len(STOCK) : -1])
    keys = (prefix + b"reserved", prefix + b"allocated")
    adjustments = adjustments_prefix(sku)
    reads = [*map(kvstore.Range, keys), kvstore.Range(adjustments, kvstore.prefix_end(adjustments), limit=1)]
    *counters, newest = await read_ranges(store, reads)
    on_hand, reserved, allocated = (int(records[0].value) if records else 0 for records in ((record,), *counters))
    return Conversion(
        [
            kvstore.Add(on_hand_key(sku), on_hand),
            kvstore.Add(reserved_key(sku), reserved),
            kvstore.Add(total_key(sku), on_hand + reserved + allocated),
            *map(kvstore.Delete, (record.key, *keys)),
            # Keep these revisions equal: an import only overwrites stock if its own adjustment was the last change.
            *(
                kvstore.Put(adjustment.key, adjustment.value)
                for adjustment in newest
                if adjustment.mod_revision == record.mod_revision
            ),
        ]
    )


def has_old_reservation(record: kvstore.Record) -> bool:
    return _OLD_RESERVATION.search(record.value.partition(b'"metadata":')[0]) is not None


async def convert_reservation(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Convert an order from the five reservation kinds of 2.0.0.

    The order keeps its stock and deadline, and a multi-day reservation is added to the per-product counts. No other
    code can decode the old kinds, so an order cannot be modified before it has been counted.
    """
    match = _OLD_RESERVATION.search(record.value)
    assert match is not None
    order = decode_order(_OLD_RESERVATION.sub(b'"reservation":null', record.value, count=1))
    if match[1] == b"days" and len(order.units) <= _LONG_RESERVATION_LINES_MAX:
        order = replace(order, reservation=Reservation.LONG)
    increments = [kvstore.Add(key, units) for key, units in reservation_counts(order).items()]
    # Adding a comparison ends the batch, which is necessary because a transaction may write each counter only once.
    compare = [kvstore.unchanged(record.key, record.mod_revision)] if increments else []
    return Conversion([kvstore.Put(record.key, encode(order)), *increments], compare)


def is_unreserved(record: kvstore.Record) -> bool:
    return b'"is_unreserved":true' in record.value


async def adopt_unreserved(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Index an order that waits without a reservation, and count its coupon even if that exceeds the limit."""
    stored = await OrderStore(store).read(decode_order(record.value).id)
    if stored is None or (entry := waiting_entry(stored.order)) is None:
        return Conversion([])
    draft = Draft(stored, now_ms())
    if stored.order.has_uncounted_coupon:
        draft.set(coupon_claim=CouponClaim.HONOURED)
    return Conversion(
        [*finalise(draft), kvstore.Put(waiting_key(entry.order_id), encode(entry))], [draft.before.unchanged]
    )
