"""Checks of what one customer may do: a guest, and somebody who tries many cards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from services.contracts.orders import is_guest
from services.tools.audit.findings import Difference, Findings, declare
from services.tools.audit.order_case import ORDER_CHECKS, Case

# Six times the usual limit of the order service. That allows for a burst and the hour after it, and for restarts.
DECLINES_MAX: Final = 60
CARD_TESTING: Final = declare(
    "card_testing",
    f"In one hour, no customer has over {DECLINES_MAX} more cards declined than accepted. Guests count by address.",
)
_HOUR_MS: Final = 3_600_000


@ORDER_CHECKS("guest_order")
def guest_order(case: Case) -> Iterator[Difference]:
    """The order of a guest has its contact until it has ended. It has no cart, no coupon with a limit for each
    customer, no cash on delivery, and no store credit."""
    order = case.order
    if not is_guest(order.user_id):
        return
    if not case.has_address and order.state not in ("completed", "cancelled", "expired"):
        yield Difference(case.key, "a contact", "none")
    if order.cart_id or order.coupon_limit:
        yield Difference(case.key, "no cart and no coupon_limit", f"{order.cart_id} and {order.coupon_limit}")
    for payment in case.payments:
        if payment.flow in ("account", "on_delivery"):
            yield Difference(case.part("payment", payment.attempt), "a way to pay for guests", payment.flow)


class CardTests:
    """Counts the declined cards of each customer, by the hours of the clock. A card that pays takes one off."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._declined: Counter[tuple[int, int]] = Counter()

    def add(self, case: Case) -> None:
        for payment in case.payments:
            if payment.flow != "token":
                continue
            who = (case.order.user_id, payment.created_ms // _HOUR_MS)
            if payment.authorised and self._declined[who]:
                self._declined[who] -= 1
            elif payment.state == "failed" and payment.failure != "withdrawn":
                self._declined[who] += 1
                if self._declined[who] > DECLINES_MAX:
                    found = f"{self._declined[who]} of user {case.order.user_id}"
                    self._findings.add(CARD_TESTING, case.key, f"at most {DECLINES_MAX} declined cards", found)
