"""Check that every externally visible change to an order publishes an event."""

from __future__ import annotations

from typing import Any

import msgspec

import kvstore
from kvstore import unstable
from services.contracts.events import ORDER_TYPES
from services.contracts.orders import EventDetails
from services.orders.order.writes import finalise
from services.orders.records.orders import DECODERS, Part
from services.orders.records.public_events import EVENT_LOG
from services.orders.rules.bodies import build_order_body, part_body
from services.orders.rules.draft import Draft, parts_of
from tests.support.shop.event_history import assert_has_type

# The stock figures that add up to each counter when no order is in flight.
COUNTERS = {"on_hand": ["on_hand"], "reserved": ["reserved"], "total": ["on_hand", "reserved", "allocated"]}


def checked_operations(draft: Draft) -> list[kvstore.Operation]:
    """Return a draft's operations, asserting that each visible change to the order or its parts has an event."""
    operations = finalise(draft)
    before = draft.before
    records = (
        kvstore.Record(unstable.append_key(operation.prefix, 1), operation.value, 1, 1, 1)
        for operation in operations
        if isinstance(operation, kvstore.Append)
    )
    events = [event for record in records for event in EVENT_LOG.events_of(record)]
    for event in events:
        assert_has_type(event.data, ORDER_TYPES[event.type])
    for entry in draft.events:
        assert_has_type(entry.data, EventDetails)
    assert not any("reason" in event.data for event in events)
    if build_order_body(draft.order) != build_order_body(before.order):
        assert any(event.subject.startswith("orders/") for event in events)
    if draft.order.state is not before.order.state:
        assert f"order.{draft.order.state}" in [event.type for event in events]
    published = {
        (event.type.partition(".")[0], event.data.get("attempt", event.data.get("number"))) for event in events
    }
    for kind in DECODERS:
        for number, part in parts_of(draft, kind).items():
            old = parts_of(before, kind).get(number)
            assert part is old or _public_view(part) == _public_view(old) or (kind.machine.noun, number) in published, (
                part
            )
    stock = {
        f"orders/units/{event.data['sku']}/{name}".encode(): delta
        for event in events
        if event.type == "stock.changed"
        for name, figures in COUNTERS.items()
        if (delta := sum(event.data[figure] for figure in figures))
    }
    assert stock == {operation.key: operation.delta for operation in operations if isinstance(operation, kvstore.Add)}
    return operations


def _public_view(part: Part | None) -> Any:
    return part and part_body(msgspec.structs.replace(part, updated_ms=0))
