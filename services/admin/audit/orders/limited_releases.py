"""Checks the per-customer counters of limited releases."""

from __future__ import annotations

from collections import Counter
from typing import Final

from services.admin.audit.findings import declare
from services.admin.audit.orders.order_case import OrderRecords
from services.admin.audit.view import View
from services.orders.records.limited_releases import BOUGHT, MAILBOXES, decode_mailbox

RELEASE_COUNT: Final = declare("release_count", "The counters of limited releases match each customer's orders.")
RELEASE_LIMIT: Final = declare("release_limit", "No customer has more units of a limited release than its limit.")


class LimitedReleaseCounts:
    """Totals each customer's units. Staff may change a limit, so the highest one among the orders applies."""

    def __init__(self) -> None:
        self._units: Counter[bytes] = Counter()
        self._limits: Counter[bytes] = Counter()
        self._order_units: Counter[int] = Counter()
        self._order_limits: Counter[int] = Counter()

    def add(self, case: OrderRecords) -> None:
        order = case.order
        release = order.limited_release
        if release is not None and order.state not in ("expired", "cancelled"):
            key = BOUGHT + f"{order.user_id}/{release.product_id}".encode()
            units = sum(line.quantity - line.cancelled for line in order.lines if line.sku == release.sku)
            self._units[key] += units
            self._limits[key] = max(self._limits[key], release.limit)
            self._order_units[order.id] = units
            self._order_limits[order.id] = release.limit

    async def check(self, view: View) -> None:
        """Compare the totals with the limits and the stored counters. Call this once, after adding all orders."""
        for key, units in self._units.items():
            if units > self._limits[key]:
                view.findings.add(RELEASE_LIMIT, key, f"at most {self._limits[key]}", units)
        async for record in view.scan(MAILBOXES):
            if (mailbox := view.decode(decode_mailbox, record)) and mailbox.order_ids:
                units = sum(self._order_units[order_id] for order_id in mailbox.order_ids)
                limit = max(self._order_limits[order_id] for order_id in mailbox.order_ids)
                if units > limit:
                    view.findings.add(RELEASE_LIMIT, record.key, f"at most {limit}", units)
        async for record in view.scan(BOUGHT):
            if (actual := view.decode_int(record)) != (expected := self._units.pop(record.key, 0)):
                view.findings.add(RELEASE_COUNT, record.key, expected, actual)
        for key, expected in self._units.items():
            view.findings.add(RELEASE_COUNT, key, expected, "no record")
