"""Checks the staff order index (`services/orders/staff/index.py`), apart from its encrypted text.

The index lags behind the event log, so orders with events that it has not yet processed are skipped.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from functools import partial
from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.orders.order_case import OrderRecords
from services.admin.audit.orders.order_indexes import ID_MAX
from services.admin.audit.view import View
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


class StaffIndexPass:
    """Compares the index with the orders. Call `start`, then `add` for each order, then `finish`.

    Entries are sorted by id but orders by key, so the entries are held in memory, at ten bytes each.
    """

    def __init__(self, view: View) -> None:
        self._view = view
        self._is_built = False
        self._changed_ids: set[object] = set()
        self._ids = array("q")  # ascending
        self._flags = bytearray()
        self._has_order = bytearray()

    async def start(self) -> None:
        """Load the entries, unless the index has not been fully built yet."""
        view = self._view
        (position_record,) = await view.get([POSITION_KEY])
        position = None if position_record is None else view.decode(decode_position, position_record)
        if position is None or position.next_order:
            return
        self._is_built = True
        async for record in view.scan(EVENT_LOG.prefix, start=position.event.encode() + b"\0"):
            self._changed_ids.update(event.data.get("order_id") for event in EVENT_LOG.events_of(record))
        async for record in view.scan(BLOCKS):
            if (block := view.decode(partial(decode_redacted, Block), record)) is not None:
                self._load_block(record.key, block)
        self._has_order = bytearray(len(self._ids))

    def _load_block(self, key: bytes, block: Block) -> None:
        ids = block.ids
        lowest = int(key[len(BLOCKS) :])
        next_id = self._ids[-1] + 1 if self._ids else 0
        is_ascending = bool(ids) and ids == sorted(set(ids)) and next_id <= lowest <= ids[0]
        if is_ascending and ids[-1] <= ID_MAX and len(ids) == len(block.marks):
            self._ids.extend(ids)
            self._flags.extend(block.marks)
        else:
            self._view.findings.add(STAFF_INDEX, key, "ascending ids, each with flags", "a malformed block")

    def add(self, case: OrderRecords) -> None:
        if not self._is_built:
            return
        order = case.order
        actual: str | list[str] = "no entry"
        index = bisect_left(self._ids, order.id)
        if index < len(self._ids) and self._ids[index] == order.id:
            self._has_order[index] = True
            actual = [name for name, bit in _FLAG_BITS.items() if self._flags[index] & bit]
        expected = _expected_flags(case)
        if order.id not in self._changed_ids and actual != expected:
            self._view.findings.add(STAFF_INDEX, BLOCKS, f"order {order.id} with {expected}", actual)

    def finish(self) -> int:
        """Report entries without an order, and return the number of entries."""
        for order_id, has_order in zip(self._ids, self._has_order, strict=True):
            if not has_order:
                self._view.findings.add(STAFF_INDEX, BLOCKS, "an order for every entry", f"no order {order_id}")
        return len(self._ids)


def _expected_flags(case: OrderRecords) -> list[str]:
    order = case.order
    is_confirmed = order.state == "confirmed"
    has_balance_due = order.captured < order.owed
    has_unshipped = any(line.quantity > line.cancelled + line.shipped for line in order.lines)
    may_ship = not order.holds and (order.is_due_on_delivery or not has_balance_due)
    flags = {
        "capture": is_confirmed and has_balance_due,
        "shipment": is_confirmed and has_unshipped and may_ship,
        "delivery": any(line.shipped > line.delivered for line in order.lines),
        "personal data": case.has_address,
    }
    if flags["shipment"] and (order.grants or order.disputes.taken):
        flags["shipment"] = any(map(GrantTotals(order, case.grants).shippable, order.lines))
    return [name for name, is_set in flags.items() if is_set]
