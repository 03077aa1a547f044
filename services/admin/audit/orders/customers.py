"""Checks the restrictions on guest orders, unpaid orders and repeated card declines."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from services.admin.audit.findings import Difference, Findings, declare
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.admin.audit.view import View
from services.contracts.orders import is_guest
from services.orders.records.unpaid_counts import COUNTS

# In one hour, the rate limiter admits twice its limit: a full bucket plus its refill. Successful payments can double
# that to four times. Each additional order service process may admit another bucket before it sees a decline, so a
# factor of six covers three processes.
_LIMIT_FACTOR: Final = 6
CARD_TESTING: Final = declare(
    "card_testing",
    f"No customer exceeds {_LIMIT_FACTOR} times `--declined-cards` declines in an hour. Guests are counted by address, "
    "with a larger allowance for hosted payment pages.",
)
UNPAID_COUNT: Final = declare("unpaid_counts", "The counters of long-term reservations match the unpaid orders.")
_GUEST_PAGE_FACTOR: Final = 5  # guests can open, and then abandon, as many hosted pages as their IP address may
_HOUR_MS: Final = 3_600_000


@ORDER_CHECKS("guest_order")
def guest_order(case: OrderRecords) -> Iterator[Difference]:
    """A guest order keeps its contact details until it ends or is erased. It never uses a stored cart, a coupon with a
    per-customer limit, cash on delivery or store credit."""
    order = case.order
    if not is_guest(order.user_id):
        return
    if not case.has_address and not order.forget_by_ms and order.state not in ("completed", "cancelled", "expired"):
        yield Difference(case.key, "contact details", "none")
    if order.cart_id or order.coupon_limit:
        yield Difference(case.key, "no cart and no coupon_limit", f"{order.cart_id} and {order.coupon_limit}")
    for payment in case.payments:
        if payment.flow in ("account", "on_delivery"):
            yield Difference(
                case.child_key("payment", payment.attempt), "a payment method open to guests", payment.flow
            )


class UnpaidCounts:
    """Totals the stock and coupon uses held by long-term reservations."""

    def __init__(self) -> None:
        self._counts: Counter[bytes] = Counter()

    def add(self, case: OrderRecords) -> None:
        order = case.order
        is_long = order.reservation == "long"
        for line in order.lines:
            if is_long and line.is_counted:
                self._counts[COUNTS + f"product/{line.sku}".encode()] += line.quantity - line.cancelled - line.delivered
        is_waiting = order.is_unreserved and order.state in ("pending_payment", "confirmed")
        if order.coupon_max and (is_long or (is_waiting and order.coupon_claim)):
            self._counts[COUNTS + f"coupon/{order.quote.coupon}".encode()] += 1

    async def check(self, view: View) -> None:
        """Compare the totals with the stored counters. Call this once, after adding all orders."""
        async for record in view.scan(COUNTS):
            if (actual := view.decode_int(record)) != (expected := self._counts.pop(record.key, 0)):
                view.findings.add(UNPAID_COUNT, record.key, expected, actual)
        for key, expected in self._counts.items():
            if expected:
                view.findings.add(UNPAID_COUNT, key, expected, "no record")


class CardTestingDetector:
    """Counts declined cards per customer and clock hour. `limit` is the order service's limit; 0 disables the check."""

    def __init__(self, findings: Findings, limit: int) -> None:
        self._threshold = _LIMIT_FACTOR * limit
        self._findings = findings
        self._decline_counts: Counter[tuple[int, int, bool]] = Counter()

    def add(self, case: OrderRecords) -> None:
        for payment in case.payments:
            if payment.flow not in ("token", "redirect") or not self._threshold:
                continue
            is_guest_page = payment.flow == "redirect" and is_guest(case.order.user_id)
            threshold = self._threshold * (_GUEST_PAGE_FACTOR if is_guest_page else 1)
            bucket = (case.order.user_id, payment.created_ms // _HOUR_MS, is_guest_page)
            if payment.state == "failed" and payment.failure != "withdrawn":
                self._decline_counts[bucket] += 1
                if self._decline_counts[bucket] > threshold:
                    actual = f"{self._decline_counts[bucket]} for user {case.order.user_id}"
                    self._findings.add(CARD_TESTING, case.key, f"at most {threshold} declined cards", actual)
