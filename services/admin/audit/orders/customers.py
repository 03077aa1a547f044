"""Checks of what one customer may do: a guest, and somebody who tries many cards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from services.admin.audit.findings import Difference, Findings, declare
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case
from services.admin.audit.view import View
from services.contracts.orders import is_guest
from services.orders.records.unpaid_counts import COUNTS

# The limit allows a burst and the hour after it, and cards that pay can double both. Each further process of the order
# service may take one more burst before its first card is declined, so this is enough for three processes.
_TIMES_THE_LIMIT: Final = 6
CARD_TESTING: Final = declare(
    "card_testing",
    f"In one hour, no customer has over {_TIMES_THE_LIMIT} times `--declined-cards` declines. Guests count by address.",
)
UNPAID_COUNT: Final = declare("unpaid_counts", "The counts of long reservations are right.")
_HOUR_MS: Final = 3_600_000


@ORDER_CHECKS("guest_order")
def guest_order(case: Case) -> Iterator[Difference]:
    """The order of a guest has its contact until it has ended or is erased. It has no cart, no coupon with a limit
    for each customer, no cash on delivery, and no store credit."""
    order = case.order
    if not is_guest(order.user_id):
        return
    if not case.has_address and not order.forget_by_ms and order.state not in ("completed", "cancelled", "expired"):
        yield Difference(case.key, "a contact", "none")
    if order.cart_id or order.coupon_limit:
        yield Difference(case.key, "no cart and no coupon_limit", f"{order.cart_id} and {order.coupon_limit}")
    for payment in case.payments:
        if payment.flow in ("account", "on_delivery"):
            yield Difference(case.part("payment", payment.attempt), "a way to pay for guests", payment.flow)


class UnpaidCounts:
    """Counts the unpaid orders."""

    def __init__(self) -> None:
        self._counts: Counter[bytes] = Counter()

    def add(self, case: Case) -> None:
        order = case.order
        if order.reservation != "long":
            return
        for line in order.lines:
            if line.is_counted:
                self._counts[COUNTS + f"product/{line.sku}".encode()] += line.quantity - line.cancelled - line.delivered
        if order.coupon_max:
            self._counts[COUNTS + f"coupon/{order.quote.coupon}".encode()] += 1

    async def check(self, view: View) -> None:
        """Compare the counts with those in the store. Call it once, after all orders."""
        async for record in view.scan(COUNTS):
            if (found := view.number(record)) != (expected := self._counts.pop(record.key, 0)):
                view.findings.add(UNPAID_COUNT, record.key, expected, found)
        for key, expected in self._counts.items():
            if expected:
                view.findings.add(UNPAID_COUNT, key, expected, "no record")


class CardTests:
    """Counts the declined cards of each customer, by the hours of the clock. `limit` is that of the order service, or 0
    for none."""

    def __init__(self, findings: Findings, limit: int) -> None:
        self._most = _TIMES_THE_LIMIT * limit
        self._findings = findings
        self._declined: Counter[tuple[int, int]] = Counter()

    def add(self, case: Case) -> None:
        for payment in case.payments:
            if payment.flow not in ("token", "redirect") or not self._most:
                continue
            who = (case.order.user_id, payment.created_ms // _HOUR_MS)
            if payment.state == "failed" and payment.failure != "withdrawn":
                self._declined[who] += 1
                if self._declined[who] > self._most:
                    found = f"{self._declined[who]} of user {case.order.user_id}"
                    self._findings.add(CARD_TESTING, case.key, f"at most {self._most} declined cards", found)
