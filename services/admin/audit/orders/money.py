"""Checks payment and refund amounts against their states and the order's totals.

The states are deliberately redefined here, so that the auditor can catch a mistake in `services/contracts/states.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords, cancelled_amount, is_cancelled_unpaid
from services.orders.records.orders import Payment, Refund

UNAUTHORISED_STATES: Final = ("created", "authorising", "unknown", "requires_action", "failed")
ENDED_STATES: Final = ("voided", "failed")
MANUAL_FLOWS: Final = ("transfer", "on_delivery")  # not on any provider's books
# States in which a payment holds funds, or may yet do so.
HOLDING_STATES: Final = (
    "created", "authorising", "unknown", "requires_action", "authorised", "capturing", "voiding",
)  # fmt: skip


def counts_as_refunded(refund: Refund) -> bool:
    return refund.state in ("pending", "succeeded", "settled_outside")


def is_queued(case: OrderRecords, payment: Payment) -> bool:
    """Return whether a payment is waiting for an earlier attempt to end, as when the customer tries a second card."""
    return payment.state == "created" and 0 < case.order.live_payment < payment.attempt


@ORDER_CHECKS("payment_amounts")
def payment_amounts(case: OrderRecords) -> Iterator[Difference]:
    """In each payment, 0 ≤ refunded ≤ captured ≤ authorised ≤ amount. The amount is the order's total. It may be less
    if the customer paid again after lines were cancelled."""
    order = case.order
    for payment in case.payments:
        key = case.child_key("payment", payment.attempt)
        if not 0 <= payment.refunded <= payment.captured <= payment.authorised <= payment.amount:
            actual = f"{payment.refunded}, {payment.captured}, {payment.authorised}, {payment.amount}"
            yield Difference(key, "0 ≤ refunded ≤ captured ≤ authorised ≤ amount", actual)
        minimum = order.total - sum(map(cancelled_amount, order.lines))
        if not minimum <= payment.amount <= order.total or payment.currency != order.currency:
            expected = f"{minimum} to {order.total} {order.currency}"
            yield Difference(key, expected, f"{payment.amount} {payment.currency}")


@ORDER_CHECKS("payment_owner")
def payment_owner(case: OrderRecords) -> Iterator[Difference]:
    """Each payment records the owner of its order, which determines who may read it."""
    for payment in case.payments:
        if payment.user_id != case.order.user_id:
            yield Difference(case.child_key("payment", payment.attempt), case.order.user_id, payment.user_id)


@ORDER_CHECKS("payment_state")
def payment_state(case: OrderRecords) -> Iterator[Difference]:
    """A payment's amounts match its state. For example, nothing is captured while it is `authorised`, and everything
    once it is `captured`."""
    for payment in case.payments:
        if not _amounts_match_state(payment):
            amounts = (
                f"authorised {payment.authorised}, captured {payment.captured}, capturing {payment.capture_amount}"
            )
            yield Difference(case.child_key("payment", payment.attempt), f"amounts valid for {payment.state}", amounts)


def _amounts_match_state(payment: Payment) -> bool:
    authorised = payment.authorised
    captured = payment.captured
    match str(payment.state):
        case state if state in UNAUTHORISED_STATES:
            return authorised == captured == 0
        case "authorised":
            return authorised > 0 and captured == 0
        case "voiding" | "voided":
            return captured == 0
        case "capturing":
            return 0 < payment.capture_amount <= authorised - captured
        case "partially_captured":
            return 0 < captured < authorised
        case _:
            return 0 < captured == authorised


@ORDER_CHECKS("request_keys")
def request_keys(case: OrderRecords) -> Iterator[Difference]:
    """Each payment and refund has a unique idempotency key of the form `order:attempt:operation`. No two payments of an
    order share a charge."""
    order_id = case.order.id
    for payment in case.payments:
        prefix = f"{order_id}:{payment.attempt}:"
        if not payment.request_key.startswith(prefix):
            yield Difference(case.child_key("payment", payment.attempt), f"{prefix}…", payment.request_key)
    for refund in case.refunds:
        expected = f"{order_id}:{refund.attempt}:refund" + (f"-{refund.number}" if refund.number > 1 else "")
        if refund.request_key != expected:
            yield Difference(case.child_key("refund", refund.number), expected, refund.request_key)
    charges = [payment.charge for payment in case.payments if payment.charge]
    if len(charges) != len(set(charges)):
        yield Difference(case.key, "one payment per charge", ", ".join(charges))


@ORDER_CHECKS("refund_amounts")
def refund_amounts(case: OrderRecords) -> Iterator[Difference]:
    """Each refund belongs to one of its order's payments. A payment's refunded amount is the sum of its pending,
    successful and externally settled refunds. The amount refunded twice does not exceed that sum."""
    sums = {payment.attempt: 0 for payment in case.payments}
    for refund in case.refunds:
        key = case.child_key("refund", refund.number)
        if refund.amount <= 0 or refund.currency != case.order.currency:
            yield Difference(key, f"an amount in {case.order.currency}", f"{refund.amount} {refund.currency}")
        if refund.attempt not in sums:
            yield Difference(key, "a payment of this order", refund.attempt)
        elif counts_as_refunded(refund):
            sums[refund.attempt] += refund.amount
    for payment in case.payments:
        if payment.refunded != sums[payment.attempt]:
            yield Difference(case.child_key("payment", payment.attempt), sums[payment.attempt], payment.refunded)
        if not 0 <= payment.given_twice <= sums[payment.attempt]:
            expected = f"at most {sums[payment.attempt]} refunded twice"
            yield Difference(case.child_key("payment", payment.attempt), expected, payment.given_twice)


@ORDER_CHECKS("order_authorised")
def order_authorised(case: OrderRecords) -> Iterator[Difference]:
    """An order's authorised amount is the sum over its payments, excluding failed and voided ones."""
    expected = sum(payment.authorised for payment in case.payments if payment.state not in ENDED_STATES)
    if case.order.authorised != expected:
        yield Difference(case.key, expected, case.order.authorised)


@ORDER_CHECKS("order_captured")
def order_captured(case: OrderRecords) -> Iterator[Difference]:
    """An order's captured amount is the sum over its payments."""
    expected = sum(payment.captured for payment in case.payments)
    if case.order.captured != expected:
        yield Difference(case.key, expected, case.order.captured)


@ORDER_CHECKS("order_refunded")
def order_refunded(case: OrderRecords) -> Iterator[Difference]:
    """An order's refunded amount is the sum of its pending, successful and externally settled refunds. Its pending
    amount is the sum of the pending ones."""
    refunded = sum(refund.amount for refund in case.refunds if counts_as_refunded(refund))
    if case.order.refunded != refunded:
        yield Difference(case.key, refunded, case.order.refunded)
    pending = sum(refund.amount for refund in case.refunds if refund.state == "pending")
    if case.order.refunds_pending != pending:
        yield Difference(case.key, f"{pending} pending", f"{case.order.refunds_pending} pending")


@ORDER_CHECKS("order_money")
def order_money(case: OrderRecords) -> Iterator[Difference]:
    """In each order, 0 ≤ pending refunds ≤ refunded ≤ captured ≤ authorised ≤ total, so no customer is charged twice or
    refunded more than they paid."""
    order = case.order
    if not 0 <= order.refunds_pending <= order.refunded <= order.captured <= order.authorised <= order.total:
        actual = f"{order.refunds_pending}, {order.refunded}, {order.captured}, {order.authorised}, {order.total}"
        yield Difference(case.key, "0 ≤ pending ≤ refunded ≤ captured ≤ authorised ≤ total", actual)


@ORDER_CHECKS("order_disputes")
def order_disputes(case: OrderRecords) -> Iterator[Difference]:
    """Chargebacks do not exceed an order's captured amount, and match the amounts in its events."""
    disputes = case.order.disputes
    event_totals = Counter[str]()
    for event in case.events:
        event_totals[event.type] += event.data.get("amount", 0)
    won = event_totals["order.dispute_won"]
    charged_back = event_totals["order.dispute_opened"] - won
    is_valid = min(disputes.open, disputes.lost) >= 0 and charged_back <= case.order.captured
    if not is_valid or (disputes.open + disputes.lost, disputes.won) != (charged_back, won):
        yield Difference(
            case.key,
            f"{charged_back} in open or lost disputes (at most {case.order.captured}), and {won} in won disputes",
            str(disputes),
        )


@ORDER_CHECKS("live_payment")
def live_payment(case: OrderRecords) -> Iterator[Difference]:
    """An order has at most one payment that is neither failed nor voided, and records it as its live payment. At most
    one more payment may be queued behind it."""
    expected = [case.order.live_payment] if case.order.live_payment else []
    live = [
        payment.attempt
        for payment in case.payments
        if payment.state not in ENDED_STATES and not is_queued(case, payment)
    ]
    if live != expected or len(live) > 1:
        yield Difference(case.key, f"at most one live payment, as recorded on the order: {expected}", live)
    queued = [payment.attempt for payment in case.payments if is_queued(case, payment)]
    if len(queued) > 1:
        yield Difference(case.key, "at most one queued payment", queued)


def _is_due_on_delivery(case: OrderRecords) -> bool:
    return any(payment.flow == "on_delivery" and payment.state == "authorised" for payment in case.payments)


@ORDER_CHECKS("paid_by_hand")
def manual_payment(case: OrderRecords) -> Iterator[Difference]:
    """A bank transfer or cash payment has a staff-entered reference if and only if it is paid or waiting for stock.
    Other payments have none. The order correctly records whether cash is due on delivery."""
    for payment in case.payments:
        is_marked_paid = payment.flow in MANUAL_FLOWS and payment.captured > 0
        awaits_stock = payment.flow == "transfer" and case.order.waits_for_stock
        if bool(payment.reference) != is_marked_paid and not awaits_stock:
            expected = "a reference" if is_marked_paid else "no reference"
            yield Difference(case.child_key("payment", payment.attempt), expected, payment.reference or "none")
    if case.order.is_due_on_delivery != _is_due_on_delivery(case):
        yield Difference(case.key, f"due on delivery: {_is_due_on_delivery(case)}", case.order.is_due_on_delivery)


@ORDER_CHECKS("confirmed_paid")
def confirmed_order_is_paid(case: OrderRecords) -> Iterator[Difference]:
    """The amount owed on a confirmed order is authorised or captured. It is captured before the order completes and,
    except for cash on delivery, before anything ships."""
    order = case.order
    owed = order.total - sum(map(cancelled_amount, order.lines))
    if order.state in ("confirmed", "completed") and max(order.authorised, order.captured) < owed:
        yield Difference(case.key, f"{owed} authorised", max(order.authorised, order.captured))
    is_cash = _is_due_on_delivery(case) or is_cancelled_unpaid(case)
    is_shipped = any(line.shipped for line in order.lines) and not is_cash
    if (order.state == "completed" or is_shipped) and order.captured < owed:
        yield Difference(case.key, f"{owed} captured", order.captured)


@ORDER_CHECKS("ended_settled")
def ended_order_is_settled(case: OrderRecords) -> Iterator[Difference]:
    """A cancelled or expired order has no payment that is unfinished or still holds funds."""
    if case.order.state not in ("cancelled", "expired"):
        return
    for payment in case.payments:
        if payment.state in HOLDING_STATES:
            yield Difference(case.child_key("payment", payment.attempt), "a finished payment", payment.state)
