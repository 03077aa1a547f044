"""Reconciliation rules, which record money movements that the shop did not initiate.

These are refunds, voids and captures made in the provider's dashboard, and chargebacks. A worker compares the
provider's charge with the stored payment after a webhook, after each refund, and periodically
(`reconciliation_rounds.py`).

An external refund is stored with `RefundOrigin.PROVIDER`. A chargeback is tracked in the order's `disputes` instead,
and cannot be refunded while the bank holds the money. Both put the order on hold and are offset against what the shop
owes (`refund_rules.py`).

A charge may or may not include our pending refunds. For example, if our refund of 30 is pending and the charge shows 50
refunded, only 20 is certainly external, so only 20 is recorded. The payment is reconciled again once our refund
completes.
"""

from __future__ import annotations

from collections.abc import Iterable

from services.contracts.orders import Disputes, HoldReason, RefundOrigin
from services.contracts.states import (
    LIVE_STATES,
    PAYMENT,
    OrderState,
    PaymentEvent,
    PaymentState,
    RefundEvent,
    RefundState,
)
from services.orders.providers.provider import Charge
from services.orders.records.orders import Attention, Payment, Refund
from services.orders.rules import payment_rules, refund_rules
from services.orders.rules.draft import Draft, settle
from services.orders.rules.refund_rules import MONEY_CAME_BACK


def reconcile(draft: Draft, attempt: int, charge: Charge) -> None:
    """Record the differences between the provider's charge and the payment.

    The payment must not be in progress, and the draft's snapshot must predate the request to the provider.
    """
    payment = draft.find(Payment, attempt)
    if payment.state not in LIVE_STATES:
        payment_rules.on_late_payment(draft, attempt, charge)
        return
    if charge.is_voided and payment.state is PaymentState.AUTHORISED:
        payment_rules.on_authorisation_lost(draft, attempt)
        return
    if charge.captured > payment.captured and PAYMENT.allows(payment.state, PaymentEvent.CAPTURE):
        draft.transition_part(payment, PaymentEvent.CAPTURE, capture_amount=charge.captured - payment.captured)
        payment_rules.on_captured(draft, attempt, charge)
    shop_refunds = [
        refund for refund in charge_refunds(draft.refunds.values(), attempt) if refund.origin is RefundOrigin.SHOP
    ]
    succeeded_amount = sum(refund.amount for refund in shop_refunds if refund.state is RefundState.SUCCEEDED)
    pending_amount = sum(refund.amount for refund in shop_refunds if refund.state is RefundState.PENDING)
    external_amount = charge.refunded - succeeded_amount
    before = draft.order
    _compare_refunds(draft, attempt, external_amount - pending_amount, external_amount)
    _compare_disputes(draft, charge)
    if not pending_amount:
        _record_double_refund(draft, attempt, charge)
    if draft.order.refunded > before.refunded or draft.order.disputes.taken > before.disputes.taken:
        refund_rules.hold_if_refunded_twice(draft)
    refund_rules.rebalance(draft)
    settle(draft)


def refunds_to_recheck(refunds: Iterable[Refund], attempt: int, charge: Charge, number: int) -> list[Refund]:
    """Return the shop's successful refunds that may have since failed.

    This means all of them if the charge's refund total differs from ours, and otherwise only refund `number`. Check
    them with the provider before calling `reconcile`, which would mistake the difference for an external change.
    """
    succeeded = [refund for refund in charge_refunds(refunds, attempt) if refund.state is RefundState.SUCCEEDED]
    totals_differ = charge.refunded != sum(refund.amount for refund in succeeded)
    return [
        refund
        for refund in succeeded
        if refund.origin is RefundOrigin.SHOP and (totals_differ or refund.number == number)
    ]


def charge_refunds(refunds: Iterable[Refund], attempt: int) -> list[Refund]:
    """Return a payment's refunds, excluding store credit, which does not involve the provider."""
    return [refund for refund in refunds if refund.attempt == attempt and not refund.to_credit]


def _compare_disputes(draft: Draft, charge: Charge) -> None:
    events = set_disputes(draft, charge.charged_back, charge.lost)
    if "dispute_opened" in events:
        draft.hold(HoldReason.CHARGED_BACK)
    if "dispute_won" in events:
        draft.flag_for_review(Attention.DISPUTE_WON)
        if not charge.charged_back and not draft.order.is_in_progress:  # otherwise staff decide whether to ship
            draft.clear_flags(HoldReason.CHARGED_BACK)
    if "dispute_lost" not in events:
        return
    if draft.order.state not in (OrderState.CANCELLING, OrderState.CANCELLED):
        draft.flag_for_review(Attention.DISPUTE_LOST)
    elif not draft.order.has_open_dispute:  # the loss settles the cancellation's refund, so nothing is left to do
        draft.clear_flags(HoldReason.CHARGED_BACK)


def set_disputes(draft: Draft, taken: int, lost: int) -> list[str]:
    """Record that `taken` minor units are charged back, `lost` of them permanently. Return the new events' names."""
    before = draft.order.disputes
    after = Disputes(taken - lost, before.won + max(0, before.taken - taken), lost)
    if after != before:
        draft.set(disputes=after)
    events = dict(after.changes_since(before))
    for name, amount in events.items():
        draft.add_event(f"order.{name}", amount=amount)
    return list(events)


def _compare_refunds(draft: Draft, attempt: int, minimum: int, maximum: int) -> None:
    """Record external refunds, which total between `minimum` and `maximum` minor units according to the charge."""
    origin = RefundOrigin.PROVIDER
    reason = HoldReason.REFUNDED_AT_PROVIDER
    recorded = [
        refund
        for refund in draft.refunds.values()
        if refund.attempt == attempt and refund.origin is origin and refund.state is RefundState.SUCCEEDED
    ]
    total = sum(refund.amount for refund in recorded)
    while total > maximum and recorded:
        newest = recorded.pop()
        total -= newest.amount
        reverse(draft, newest, MONEY_CAME_BACK)
        draft.flag_for_review(Attention.MONEY_CAME_BACK)
    payment = draft.payments[attempt]
    # Cap at the unrefunded amount. `_record_double_refund` handles any overlap with the shop's own refunds.
    amount = min(minimum - total, payment.captured - payment.refunded)
    if minimum > total and (amount > 0 or draft.order.refunds_pending):
        draft.hold(reason)
    if amount > 0:
        refund_rules.add_refund(draft, RefundEvent.FIND, amount, reason.value, origin=origin)


def _record_double_refund(draft: Draft, attempt: int, charge: Charge) -> None:
    """Record the amount refunded both by the shop and externally. Notify staff only when it changes."""
    payment = draft.payments[attempt]
    succeeded = (
        refund for refund in charge_refunds(draft.refunds.values(), attempt) if refund.state is RefundState.SUCCEEDED
    )
    excess = max(0, charge.refunded - sum(refund.amount for refund in succeeded))
    if excess > payment.given_twice:
        draft.hold(HoldReason.GIVEN_TWICE)
    elif excess < payment.given_twice and not charge.charged_back:  # otherwise it may have become a dispute
        draft.flag_for_review(Attention.MONEY_CAME_BACK)
    if excess != payment.given_twice:
        draft.put(payment, given_twice=excess)


def reverse(draft: Draft, refund: Refund, failure: str) -> None:
    draft.transition_part(refund, RefundEvent.REVERSE, failure=failure)
    refund_rules.adjust_refunded(draft, refund.attempt, -refund.amount)
