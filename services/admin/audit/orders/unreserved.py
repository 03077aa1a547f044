"""Checks the index through which the customers of unreserved orders learn that their goods have sold out."""

from __future__ import annotations

from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.orders.order_case import OrderRecords
from services.admin.audit.view import View
from services.orders.records.unreserved import WaitingOrder, decode_waiting_order

WAITING_ORDERS: Final = b"orders/unpaid/waiting/"
UNRESERVED_INDEX: Final = declare(
    "unreserved_index",
    """Each entry in the index of unreserved orders matches an order that is waiting without a reservation. Orders from
    before 4.0.0 are indexed only once the upgrade is finished, so a missing entry is not reported.""",
)


class UnreservedOrders:
    def __init__(self) -> None:
        self._expected: dict[bytes, WaitingOrder] = {}

    def add(self, case: OrderRecords) -> None:
        order = case.order
        if order.is_unreserved and order.state in ("pending_payment", "confirmed"):
            open_lines = [line for line in order.lines if line.quantity > line.cancelled]
            units = {line.sku: (line.quantity - line.cancelled) * line.is_counted for line in open_lines}
            entry = WaitingOrder(order.id, units, is_reported_sold_out=bool(order.availability_changes % 2))
            self._expected[b"%b%d" % (WAITING_ORDERS, order.id)] = entry

    async def check(self, view: View) -> None:
        """Compare the index with the orders. Call this once, after adding all orders."""
        async for record in view.scan(WAITING_ORDERS):
            entry = view.decode(decode_waiting_order, record)
            if entry is not None and entry != self._expected.get(record.key):
                view.findings.add(UNRESERVED_INDEX, record.key, self._expected.get(record.key, "no entry"), entry)
