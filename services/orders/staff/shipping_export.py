"""Exports orders to ship as a workbook or as CSV (RFC 4180) for carriers' label software, with one row per parcel."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Sequence
from typing import Final

import kvstore
from services.contracts.currencies import format_decimal
from services.contracts.orders import ExportStatus, LineItem
from services.orders.order.contacts import read_contacts
from services.orders.records.damage import decode_intact
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Attention, Order
from services.orders.records.products import decode_item, item_key
from services.orders.records.restores import Restore
from services.orders.rules.actions import lines_to_pack
from services.shared.spreadsheets.cells import Number
from services.shared.spreadsheets.writing import BYTE_ORDER_MARK, encode_csv, encode_workbook
from services.shared.store.ids import now_ms

_ADDRESS_FIELDS: Final = ("name", "line1", "line2", "postal_code", "city", "district", "region", "country")
COLUMNS: Final = (
    "order",
    *_ADDRESS_FIELDS,
    "phone",
    "email",
    "shipping_method",
    "weight_g",
    "cash_on_delivery",
    "currency",
)
_TRACKING_COLUMN: Final = "tracking_number"


async def parcel_rows(store: kvstore.Client, orders: Sequence[FullOrder], restore: Restore) -> list[list[str]]:
    """Return a row for each order that is ready for a carrier, using current catalogue weights."""
    contacts = await read_contacts(store, [full_order.order.id for full_order in orders])
    parcels = [
        (full_order.order, lines) for full_order in orders if (lines := exportable_lines(full_order, now_ms(), restore))
    ]
    records = await store.get_many(map(item_key, {line.sku for _, lines in parcels for line in lines}))
    weights_g = {item.sku: item.weight_g for item in await decode_intact(store, records, decode_item)}
    rows = []
    for order, lines in parcels:
        if (contact := contacts.get(order.id)) is None:
            continue
        row = [
            order.number,
            *(getattr(contact.ship_to, name) for name in _ADDRESS_FIELDS),
            re.sub(r"\A\+", "00", contact.ship_to.phone),  # "+" would be escaped, which carriers reject
            contact.email or "",
            order.quote.shipping_method.name if order.quote.shipping_method else "",
            Number(sum(weights_g.get(line.sku, 0) * line.quantity for line in lines) or ""),
            Number(format_decimal(order.owed, order.currency)) if order.is_due_on_delivery else "",
            order.currency,
        ]
        rows.append(row)
    return rows


def export_status(order: Order) -> ExportStatus | None:
    """Return whether the order's next parcel has been exported, or None if the export excludes the order."""
    if _is_excluded(order):
        return None
    if not order.may_have_left:
        return ExportStatus.NEW
    if order.is_exported:
        return ExportStatus.EXPORTED
    return ExportStatus.UNKNOWN if order.is_exported is None or order.is_handover_unknown else ExportStatus.NEW


def needs_review(order: Order) -> bool:
    """Return whether staff must open the order before it is packed."""
    # Unconfirmed withdrawals are ignored, because anyone can submit one. A parcel needs no working email address.
    return bool(set(order.attention_codes) - {Attention.PENDING_WITHDRAWAL, Attention.EMAIL_REJECTED})


def _is_excluded(order: Order) -> bool:
    if order.quote.is_pickup or needs_review(order):
        return True
    goods = [line for line in order.lines if line.needs_shipping]
    # The cash collected for an earlier parcel is not recorded, so the amount due for this one is unknown.
    if order.is_due_on_delivery and any(line.shipped for line in goods):
        return True
    return not any(line.open for line in goods)


def exportable_lines(full_order: FullOrder, at_ms: int, restore: Restore) -> list[LineItem]:
    """Return the units to export."""
    if _is_excluded(full_order.order):
        return []
    shippable_skus = {line.sku for line in full_order.order.lines if line.needs_shipping}
    return [line for line in lines_to_pack(full_order, at_ms, restore) if line.sku in shippable_skus]


async def csv_file(rows: Sequence[Sequence[str]]) -> bytes:
    return BYTE_ORDER_MARK + encode_csv([COLUMNS, *rows])


async def workbook_file(rows: Sequence[Sequence[str]]) -> bytes:
    """Encode the rows with an empty text column for tracking numbers, which any other column would round.

    Raises `Problem` `workbook_too_large`.
    """

    async def pages() -> AsyncIterator[Sequence[Sequence[str]]]:
        yield rows

    text_columns = ("postal_code", "phone", _TRACKING_COLUMN)
    return await encode_workbook([*COLUMNS, _TRACKING_COLUMN], pages(), text_columns=text_columns)
