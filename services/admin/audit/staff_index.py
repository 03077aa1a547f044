"""Checks the staff order index (`services/orders/staff/index.py`), apart from its encrypted text.

The index lags behind the event log, so orders with events that it has not yet processed are skipped.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.view import KEYS_PER_READ, View, batched
from services.orders.records.orders import Order, address_key, decode_grant, decode_order, part_prefix
from services.orders.records.public_events import EVENT_LOG
from services.orders.rules.refund_parts import GrantTotals
from services.orders.staff.index import BLOCKS, POSITION_KEY, Block, decode_position
from services.shared.store.sealing import decode_redacted

STAFF_INDEX: Final = declare(
    "staff_index",
    "The staff index contains one entry per order. An entry holds personal data only while the order has an address, "
    "and correctly shows whether the order awaits capture, shipment or delivery.",
)
_FLAG_BITS: Final = {"capture": 2, "shipment": 4, "delivery": 8, "personal data": 64}


async def check_staff_index(view: View) -> int:
    """Compare the index entries with their orders, and return the number of entries."""
    (position_record,) = await view.get([POSITION_KEY])
    position = None if position_record is None else view.decode(decode_position, position_record)
    if position is None or position.next_order:  # the index has not been fully built yet
        return 0
    changed_ids: set[object] = set()
    async for record in view.scan(EVENT_LOG.prefix, start=position.event.encode() + b"\0"):
        changed_ids.update(event.data.get("order_id") for event in EVENT_LOG.events_of(record))
    flags_by_order = await _read_flags(view)
    count = len(flags_by_order)
    async for batch in batched(view.scan(b"orders/order/"), KEYS_PER_READ):
        orders = [order for record in batch if (order := view.decode(decode_order, record)) is not None]
        addresses = await view.get([address_key(order.id) for order in orders], keys_only=True)
        for order, address in zip(orders, addresses, strict=True):
            flags = flags_by_order.pop(order.id, None)
            expected = _expected_flags(order, has_address=address is not None)
            if (order.grants or order.disputes.taken) and "shipment" in expected:
                grants = [
                    view.decode(decode_grant, record) async for record in view.scan(part_prefix("grant", order.id))
                ]
                if not any(map(GrantTotals(order, filter(None, grants)).shippable, order.lines)):
                    expected.remove("shipment")
            actual = "no entry" if flags is None else [name for name, bit in _FLAG_BITS.items() if flags & bit]
            if order.id not in changed_ids and actual != expected:
                view.findings.add(STAFF_INDEX, BLOCKS, f"order {order.id} with {expected}", actual)
    for order_id in flags_by_order:
        view.findings.add(STAFF_INDEX, BLOCKS, "an order for every entry", f"no order {order_id}")
    return count


async def _read_flags(view: View) -> dict[int, int]:
    flags_by_order: dict[int, int] = {}
    next_id = 0
    async for record in view.scan(BLOCKS):
        block = view.decode(partial(decode_redacted, Block), record)
        if block is None:
            continue
        lowest, ids = int(record.key[len(BLOCKS) :]), block.ids
        if not ids or len(ids) != len(block.marks) or ids != sorted(set(ids)) or not next_id <= lowest <= ids[0]:
            view.findings.add(STAFF_INDEX, record.key, "ascending ids, each with flags", "a malformed block")
        flags_by_order.update(zip(ids, block.marks, strict=False))
        next_id = max(ids, default=0) + 1
    return flags_by_order


def _expected_flags(order: Order, *, has_address: bool) -> list[str]:
    is_confirmed, has_balance_due = order.state == "confirmed", order.captured < order.owed
    has_unshipped = any(line.quantity > line.cancelled + line.shipped for line in order.lines)
    may_ship = not order.holds and (order.is_due_on_delivery or not has_balance_due)
    flags = {
        "capture": is_confirmed and has_balance_due,
        "shipment": is_confirmed and has_unshipped and may_ship,
        "delivery": any(line.shipped > line.delivered for line in order.lines),
        "personal data": has_address,
    }
    return [name for name, is_set in flags.items() if is_set]
