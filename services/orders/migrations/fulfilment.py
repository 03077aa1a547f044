"""Marks the open orders whose releases from a hold, or handovers, were not recorded before 3.1.0."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

import kvstore
from services.contracts.states import OrderState
from services.orders.records.orders import decode_event, decode_order, order_key
from services.shared.store.migrations import Conversion
from services.shared.store.records import encode


def is_attended_event(record: kvstore.Record) -> bool:
    return b'"type":"order.attended"' in record.value


async def mark_released(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Assume that an open order with an `order.attended` event was released from a hold.

    Up to 2.0.0, lifting a hold left only this event. At worst, a wrong guess causes one unnecessary hold. The order is
    edited as raw JSON, because its other fields may be in any earlier format.
    """
    stored = await store.get(order_key(decode_event(record.value).order_id))
    assert stored is not None  # orders are never deleted
    order = msgspec.json.decode(stored.value, type=dict[str, Any])
    if order.get("was_released") or order.get("state") not in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED):
        return Conversion([])
    put = kvstore.Put(stored.key, encode(order | {"was_released": True}))
    return Conversion([put], [kvstore.unchanged(stored.key, stored.mod_revision)])


def is_confirmed(record: kvstore.Record) -> bool:
    return b'"state":"confirmed"' in record.value


async def mark_handover_unknown(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """Mark an order as possibly handed over, because handovers were not recorded until 3.1.0.

    Setting `is_handed_over` instead would suggest that the order needs no packing.
    """
    order = replace(decode_order(record.value), is_handover_unknown=True)
    return Conversion([kvstore.Put(record.key, encode(order))] if order.may_have_left else [])
