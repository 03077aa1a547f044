"""Checks of money: the amounts of payments and refunds, their sums in the order, and whether they fit the states.

This module repeats the meaning of the states, and does not use `services/contracts/states.py`. So an error there is
found.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case, cancelled_worth, is_cancelled_unpaid
from services.orders.records.orders import Payment, Refund

NOTHING_YET: Final = ("created", "authorising", "unknown", "requires_action", "failed")
ENDED: Final = ("voided", "failed")
BY_HAND: Final = ("transfer", "on_delivery")  # the flows of which no provider has books
# These payments hold money, or may still do so.
HOLDING: Final = (
    "created", "authorising", "unknown", "requires_action", "authorised", "capturing", "voiding",
)  # fmt: skip


def counts(refund: Refund) -> bool:
    """Return whether a refund counts as given back. A failed one does not."""
    return refund.state in ("pending", "succeeded", "settled_outside")


def waits(case: Case, payment: Payment) -> bool:
    """Return whether a payment waits for another one. The customer has tried a second card, and it is charged only
    after the first payment has ended."""
    return payment.state == "created" and 0 < case.order.live_payment < payment.attempt


@ORDER_CHECKS("payment_amounts")
def payment_amounts(case: Case) -> Iterator[Difference]:
    """In each payment, 0 ≤ refunded ≤ captured ≤ authorised ≤ amount. The amount is the order's total. It may be less
    if the customer paid again after lines were cancelled."""
    order = case.order
    for payment in case.payments:
        key = case.part("payment", payment.attempt)
        if not 0 <= payment.refunded <= payment.captured <= payment.authorised <= payment.amount:
            found = f"{payment.refunded}, {payment.captured}, {payment.authorised}, {payment.amount}"
            yield Difference(key, "0 ≤ refunded ≤ captured ≤ authorised ≤ amount", found)
        least = order.total - sum(map(cancelled_worth, order.lines))
        if not least <= payment.amount <= order.total or payment.currency != order.currency:
            expected = f"{least} to {order.total} {order.currency}"
            yield Difference(key, expected, f"{payment.amount} {payment.currency}")


@ORDER_CHECKS("payment_owner")
def payment_owner(case: Case) -> Iterator[Difference]:
    """Each payment names the owner of its order. That decides who may read it."""
    for payment in case.payments:
        if payment.user_id != case.order.user_id:
            yield Difference(case.part("payment", payment.attempt), case.order.user_id, payment.user_id)


@ORDER_CHECKS("payment_state")
def payment_state(case: Case) -> Iterator[Difference]:
    """The amounts of a payment fit its state. For example, an authorised payment has captured nothing, and a captured
    one has captured everything."""
    for payment in case.payments:
        if not _fits(payment):
            amounts = (
                f"authorised {payment.authorised}, captured {payment.captured}, capturing {payment.capture_amount}"
            )
            yield Difference(case.part("payment", payment.attempt), f"amounts that fit {payment.state}", amounts)


def _fits(payment: Payment) -> bool:
    held, taken = payment.authorised, payment.captured
    match str(payment.state):
        case state if state in NOTHING_YET:
            return held == taken == 0
        case "authorised":
            return held > 0 and taken == 0
        case "voiding" | "voided":
            return taken == 0
        case "capturing":
            return 0 < payment.capture_amount <= held - taken
        case "partially_captured":
            return 0 < taken < held
        case _:
            return 0 < taken == held


@ORDER_CHECKS("request_keys")
def request_keys(case: Case) -> Iterator[Difference]:
    """Each payment and each refund has its own key for the provider: `order:attempt:operation`. No two payments of an
    order have the same charge."""
    order_id = case.order.id
    for payment in case.payments:
        begin = f"{order_id}:{payment.attempt}:"
        if not payment.request_key.startswith(begin):
            yield Difference(case.part("payment", payment.attempt), f"{begin}…", payment.request_key)
    for refund in case.refunds:
        expected = f"{order_id}:{refund.attempt}:refund" + (f"-{refund.number}" if refund.number > 1 else "")
        if refund.request_key != expected:
            yield Difference(case.part("refund", refund.number), expected, refund.request_key)
    charges = [payment.charge for payment in case.payments if payment.charge]
    if len(charges) != len(set(charges)):
        yield Difference(case.key, "each charge in one payment", ", ".join(charges))


@ORDER_CHECKS("refund_amounts")
def refund_amounts(case: Case) -> Iterator[Difference]:
    """Each refund belongs to a payment of its order. The refunded amount of a payment is the sum of its refunds that
    are pending, succeeded or settled outside. The amount that was given back twice is not larger than that sum."""
    sums = {payment.attempt: 0 for payment in case.payments}
    for refund in case.refunds:
        key = case.part("refund", refund.number)
        if refund.amount <= 0 or refund.currency != case.order.currency:
            yield Difference(key, f"an amount in {case.order.currency}", f"{refund.amount} {refund.currency}")
        if refund.attempt not in sums:
            yield Difference(key, "a payment of this order", refund.attempt)
        elif counts(refund):
            sums[refund.attempt] += refund.amount
    for payment in case.payments:
        if payment.refunded != sums[payment.attempt]:
            yield Difference(case.part("payment", payment.attempt), sums[payment.attempt], payment.refunded)
        if not 0 <= payment.given_twice <= sums[payment.attempt]:
            expected = f"at most {sums[payment.attempt]} given twice"
            yield Difference(case.part("payment", payment.attempt), expected, payment.given_twice)


@ORDER_CHECKS("order_authorised")
def order_authorised(case: Case) -> Iterator[Difference]:
    """The authorised amount of an order is the sum of its payments that did not fail and were not voided."""
    expected = sum(payment.authorised for payment in case.payments if payment.state not in ENDED)
    if case.order.authorised != expected:
        yield Difference(case.key, expected, case.order.authorised)


@ORDER_CHECKS("order_captured")
def order_captured(case: Case) -> Iterator[Difference]:
    """The captured amount of an order is the sum of its payments."""
    expected = sum(payment.captured for payment in case.payments)
    if case.order.captured != expected:
        yield Difference(case.key, expected, case.order.captured)


@ORDER_CHECKS("order_refunded")
def order_refunded(case: Case) -> Iterator[Difference]:
    """The refunded amount of an order is the sum of its refunds that are pending, succeeded or settled outside. Its
    pending amount is the sum of the pending ones."""
    refunded = sum(refund.amount for refund in case.refunds if counts(refund))
    if case.order.refunded != refunded:
        yield Difference(case.key, refunded, case.order.refunded)
    pending = sum(refund.amount for refund in case.refunds if refund.state == "pending")
    if case.order.refunds_pending != pending:
        yield Difference(case.key, f"{pending} pending", f"{case.order.refunds_pending} pending")


@ORDER_CHECKS("order_money")
def order_money(case: Case) -> Iterator[Difference]:
    """In each order, 0 ≤ pending refunds ≤ refunded ≤ captured ≤ authorised ≤ total. So nobody pays twice, or gets back
    more than they paid."""
    order = case.order
    if not 0 <= order.refunds_pending <= order.refunded <= order.captured <= order.authorised <= order.total:
        found = f"{order.refunds_pending}, {order.refunded}, {order.captured}, {order.authorised}, {order.total}"
        yield Difference(case.key, "0 ≤ pending ≤ refunded ≤ captured ≤ authorised ≤ total", found)


@ORDER_CHECKS("order_disputes")
def order_disputes(case: Case) -> Iterator[Difference]:
    """The bank has taken at most the captured money of an order. The order's events tell the same amounts."""
    disputes, told = case.order.disputes, Counter[str]()
    for event in case.events:
        told[event.type] += event.data.get("amount", 0)
    taken, won = told["order.dispute_opened"] - told["order.dispute_won"], told["order.dispute_won"]
    is_sound = min(disputes.open, disputes.lost) >= 0 and taken <= case.order.captured
    if not is_sound or (disputes.open + disputes.lost, disputes.won) != (taken, won):
        yield Difference(case.key, f"{taken} open or lost, of {case.order.captured}, and {won} won", str(disputes))


@ORDER_CHECKS("live_payment")
def live_payment(case: Case) -> Iterator[Difference]:
    """An order has at most one payment that has not failed and is not voided, and names it. At most one later payment
    may wait for its end."""
    named = [case.order.live_payment] if case.order.live_payment else []
    live = [payment.attempt for payment in case.payments if payment.state not in ENDED and not waits(case, payment)]
    if live != named or len(live) > 1:
        yield Difference(case.key, f"at most one live payment, which the order names: {named}", live)
    waiting = [payment.attempt for payment in case.payments if waits(case, payment)]
    if len(waiting) > 1:
        yield Difference(case.key, "at most one payment that waits for another", waiting)


def _is_due_on_delivery(case: Case) -> bool:
    return any(payment.flow == "on_delivery" and payment.state == "authorised" for payment in case.payments)


@ORDER_CHECKS("paid_by_hand")
def paid_by_hand(case: Case) -> Iterator[Difference]:
    """A bank transfer or cash has a reference of staff exactly if it is paid or waits for stock, and no other payment
    has one. The order says whether cash is due on delivery."""
    for payment in case.payments:
        is_marked = payment.flow in BY_HAND and payment.captured > 0
        if bool(payment.reference) != is_marked and not (payment.flow == "transfer" and case.order.waits_for_stock):
            expected = "a reference" if is_marked else "no reference"
            yield Difference(case.part("payment", payment.attempt), expected, payment.reference or "none")
    if case.order.is_due_on_delivery != _is_due_on_delivery(case):
        yield Difference(case.key, f"due on delivery: {_is_due_on_delivery(case)}", case.order.is_due_on_delivery)


@ORDER_CHECKS("confirmed_paid")
def confirmed_paid(case: Case) -> Iterator[Difference]:
    """If an order is confirmed, the price of all goods that are not cancelled is authorised or captured. If it is
    completed, or if any goods are shipped, this price is captured. Only cash on delivery is shipped before that."""
    order = case.order
    owed = order.total - sum(map(cancelled_worth, order.lines))
    if order.state in ("confirmed", "completed") and max(order.authorised, order.captured) < owed:
        yield Difference(case.key, f"{owed} authorised", max(order.authorised, order.captured))
    is_cash = _is_due_on_delivery(case) or is_cancelled_unpaid(case)
    is_shipped = any(line.shipped for line in order.lines) and not is_cash
    if (order.state == "completed" or is_shipped) and order.captured < owed:
        yield Difference(case.key, f"{owed} captured", order.captured)


@ORDER_CHECKS("ended_settled")
def ended_settled(case: Case) -> Iterator[Difference]:
    """No payment of a cancelled or expired order holds money or is unfinished."""
    if case.order.state not in ("cancelled", "expired"):
        return
    for payment in case.payments:
        if payment.state in HOLDING:
            yield Difference(case.part("payment", payment.attempt), "a payment that has ended", payment.state)
