"""The rules of reconciliation: money moved at the provider without a request of the shop.

Somebody refunds, voids or captures a charge at the provider's own desk, or the customer's bank takes money back (a
chargeback). A worker compares the provider's charge with the payment's record: after a webhook, after each refund, and
at regular times (`reconciliation_rounds.py`). `reconcile` records the differences.

Money that went back becomes a refund with another `RefundOrigin`. So all sums stay right. Such an order is put on hold.

While a refund of the shop is pending, nobody knows whether the charge includes it already. So only the amount that
others have certainly given back is recorded. The end of the refund causes another comparison.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from services.contracts.orders import HoldReason, RefundOrigin
from services.contracts.states import LIVE, PAYMENT, OrderState, PaymentEvent, PaymentState, RefundEvent, RefundState
from services.orders.order.draft import Draft, settle
from services.orders.order.records import Payment, Refund
from services.orders.payments import payment_rules
from services.orders.payments.provider import Charge
from services.orders.payments.refund_parts import Refunded, overpaid

MONEY_CAME_BACK: Final = "money_came_back"  # an attention code. docs/orders.md says what staff can do

_CODES: Final = {
    RefundOrigin.PROVIDER: HoldReason.REFUNDED_AT_PROVIDER,
    RefundOrigin.CHARGEBACK: HoldReason.CHARGED_BACK,
}


def reconcile(draft: Draft, attempt: int, charge: Charge) -> None:
    """Record the differences between the provider's charge and the payment. The payment must not be in progress.
    The draft must be made from the order as it was before the provider was asked."""
    payment = draft.find(Payment, attempt)
    if payment.state not in LIVE:
        payment_rules.arrived_late(draft, attempt, charge)
        return
    if charge.is_voided and payment.state is PaymentState.AUTHORISED:
        payment_rules.hold_lost(draft, attempt)
        return
    if charge.captured > payment.captured and PAYMENT.allows(payment.state, PaymentEvent.CAPTURE):
        draft.move(payment, PaymentEvent.CAPTURE, capture_amount=charge.captured - payment.captured)
        payment_rules.captured(draft, attempt, charge)
    ours = [one for one in _of_charge(draft.refunds.values(), attempt) if one.origin is RefundOrigin.SHOP]
    sure = sum(one.amount for one in ours if one.state is RefundState.SUCCEEDED)
    pending = sum(one.amount for one in ours if one.state is RefundState.PENDING)
    by_others = charge.refunded - sure
    before, overpaid_before = draft.order.refunded, overpaid(draft)
    _compare(draft, attempt, RefundOrigin.PROVIDER, by_others - pending, by_others)
    _compare(draft, attempt, RefundOrigin.CHARGEBACK, charge.charged_back, charge.charged_back)
    if not pending:
        _count_twice(draft, attempt, charge)
    if draft.order.refunded != before:
        _pass_on(draft, attempt, overpaid_before)
    settle(draft)


def doubtful_refunds(refunds: Iterable[Refund], attempt: int, charge: Charge, named: int) -> list[Refund]:
    """Return the refunds of the shop that have succeeded, and may have failed since. If the charge has another sum of
    refunds than the records, these are all. Otherwise it is only the one with the number `named`. Ask the provider
    about them before `reconcile`, which would take the difference for a change by somebody else."""
    known = [one for one in _of_charge(refunds, attempt) if one.state is RefundState.SUCCEEDED]
    differs = charge.refunded != sum(one.amount for one in known if one.origin is not RefundOrigin.CHARGEBACK)
    return [one for one in known if one.origin is RefundOrigin.SHOP and (differs or one.number == named)]


def _of_charge(refunds: Iterable[Refund], attempt: int) -> list[Refund]:
    """Return the refunds of a payment that concern its provider. Store credit comes from the user service."""
    return [one for one in refunds if one.attempt == attempt and not one.to_credit]


def _pass_on(draft: Draft, attempt: int, overpaid_before: int) -> None:
    """Refund money that the shop has, but that belongs to the customer."""
    if draft.order.state not in (OrderState.CONFIRMED, OrderState.COMPLETED):
        # The order has ended without goods, so all money belongs to the customer. A refund of the shop may have failed,
        # because others had refunded a part already.
        payment_rules.withdraw(draft, draft.payments[attempt])
        return
    # Goods may have been returned or cancelled while the bank had the money. Then nothing could be refunded for them.
    excess = payment_rules.refund_due(draft, overpaid_before)
    if excess > 0:
        payment_rules.give_back(draft, excess, MONEY_CAME_BACK, Refunded(draft).unpaid())


def _compare(draft: Draft, attempt: int, origin: RefundOrigin, least: int, most: int) -> None:
    """Record refunds of one origin. By the charge, between `least` and `most` minor units have gone back in this
    way."""
    known = [
        one
        for one in draft.refunds.values()
        if one.attempt == attempt and one.origin is origin and one.state is RefundState.SUCCEEDED
    ]
    total = sum(one.amount for one in known)
    while total > most and known:
        newest = known.pop()
        total -= newest.amount
        _came_back(draft, newest)
    payment = draft.payments[attempt]
    # At most the amount that is left. The shop may have refunded the same money: `_count_twice` records that.
    amount = min(least - total, payment.captured - payment.refunded)
    if least > total and (amount > 0 or draft.order.refunds_pending):
        draft.hold(_CODES[origin])
    if amount > 0:
        payment_rules.add_refund(draft, RefundEvent.FIND, attempt, amount, _CODES[origin].value, origin=origin)


def _count_twice(draft: Draft, attempt: int, charge: Charge) -> None:
    """Record the money that the customer got back twice: the shop refunded it, and it also went back at the provider.
    Tell staff only when the amount changes."""
    payment = draft.payments[attempt]
    known = (one for one in _of_charge(draft.refunds.values(), attempt) if one.state is RefundState.SUCCEEDED)
    twice = max(0, charge.refunded + charge.charged_back - sum(one.amount for one in known))
    if twice > payment.given_twice:
        draft.hold(HoldReason.GIVEN_TWICE)
    elif twice < payment.given_twice:
        draft.want_attention(MONEY_CAME_BACK)
    if twice != payment.given_twice:
        draft.put(payment, given_twice=twice)


def _came_back(draft: Draft, refund: Refund) -> None:
    """Record that the money of a refund by others came back to the shop."""
    draft.move(refund, RefundEvent.REVERSE, failure=MONEY_CAME_BACK)
    payment_rules.count_refunded(draft, refund.attempt, -refund.amount)
    draft.want_attention(MONEY_CAME_BACK)
