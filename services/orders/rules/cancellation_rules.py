"""Cancellation and expiry rules. See `draft.py` for how rules work."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from services.contracts.orders import SHORT_ORDER_LINES_MAX, LineItem
from services.contracts.prices import prorate_units
from services.contracts.states import CAPTURED_STATES, OrderEvent, OrderState, PaymentState
from services.contracts.withdrawals import WithdrawalState
from services.orders.records.orders import Attention, StockHeld
from services.orders.rules import obsolete_flags, payment_rules, refund_rules, replacements
from services.orders.rules.draft import EXPIRY_JOB, PAYMENT_JOB, Draft, job_subject, settle
from services.orders.rules.fulfilment_rules import require_new_label, resolve_lines
from services.shared.problems import Problem

# Closing a dispute may pay out every grant in one transaction, so a long order cannot have one for each line.
_SEPARATE_GRANTS_MAX: Final = refund_rules.GRANTS_MAX + SHORT_ORDER_LINES_MAX


def cancel(draft: Draft, reason: str, written_off: tuple[LineItem, ...] = ()) -> None:
    """Cancel the whole order and restock its units, except those `written_off` as broken or missing.

    An order with shipped units cannot be cancelled. Returned units are exempt while cash on delivery is unpaid, since
    the order could otherwise never end. Raises `Problem`: `order_state`, `not_in_order`, `invalid_body`.
    """
    is_unpaid = draft.order.is_due_on_delivery
    if any(line.shipped > (line.returned if is_unpaid else 0) for line in draft.order.lines):
        raise Problem("order_state", "Part of the order has shipped: cancel the remaining lines, or request a return")
    if replacements.has_returned_replaced_goods(draft):
        raise Problem("order_state", "A replacement was sent: staff must mark the order as paid, or write it off")
    _fulfil_open_withdrawals(draft)
    _cancel_order(draft, reason, written_off)


def _fulfil_open_withdrawals(draft: Draft) -> None:
    """Mark the withdrawals that awaited staff as applied, because cancelling the order is all that they can ask."""
    if not draft.order.has_open_withdrawal:
        return
    withdrawals = list(draft.order.withdrawals)
    for index, withdrawal in enumerate(withdrawals):
        if withdrawal.state is WithdrawalState.OPEN:
            withdrawals[index] = replace(withdrawal, state=WithdrawalState.APPLIED)
            draft.add_event("order.withdrawal_decided")
    draft.set(withdrawals=tuple(withdrawals))
    if not any(withdrawal.state.is_pending for withdrawal in withdrawals):
        draft.clear_flags(Attention.PENDING_WITHDRAWAL)


def write_off(draft: Draft, reason: str) -> None:
    """Cancel a cash-on-delivery order that will never be paid.

    The customer keeps the delivered goods, and unshipped goods are restocked. Raises `Problem` `order_state`.
    """
    order = draft.order
    keeps_goods = any(line.delivered > line.returned for line in order.lines) or replacements.replaced_skus(draft)
    if not (order.is_due_on_delivery and keeps_goods):
        raise Problem("order_state", "Only an unpaid cash-on-delivery order with delivered goods can be written off")
    if any(line.shipped > line.delivered or line.returning for line in order.lines):
        raise Problem("order_state", "Goods are still in transit: complete all shipments and returns first")
    draft.set(is_written_off=True)
    _cancel_order(draft, reason, ())


def _cancel_order(draft: Draft, reason: str, written_off: tuple[LineItem, ...]) -> None:
    draft.advance(OrderEvent.CANCEL, reason=reason)
    draft.set(cancel_reason=reason, is_handed_over=False)
    obsolete_flags.clear_after_abort(draft)
    if written_off and draft.order.is_unreserved:
        raise Problem(
            "order_state", "No stock is reserved for this order: cancel it without a write-off, then adjust the stock"
        )
    changed_lines = []
    for line, quantity in resolve_lines(
        draft, written_off, lambda line: line.held, "are in the warehouse", "written_off"
    ):
        draft.take_from_stock(line.sku, quantity)
        changed_lines.append(replace(line, unheld=line.unheld + quantity, written_off=line.written_off + quantity))
    draft.set_lines(changed_lines)
    if draft.before.order.waits_for_stock:  # record the received transfer, so that it is refunded
        transfer = next(payment for payment in draft.payments.values() if payment.reference)
        payment_rules.mark_paid(draft, transfer.attempt, None, transfer.reference, "refund")
    else:
        for payment in filter(None, (draft.queued_payment, draft.live_payment)):
            payment_rules.abandon(draft, payment)
    settle(draft)


def cancel_lines(
    draft: Draft,
    items: tuple[LineItem, ...],
    reason: str,
    restocked: tuple[LineItem, ...] = (),
    refund_amount: int | None = None,
) -> None:
    """Cancel unshipped units of a confirmed order, and refund `refund_amount` (by default their price).

    Units not listed in `restocked` are written off. Once the order reaches its refund limit, lines can only be
    cancelled in full. That remains allowed so that an unshippable line cannot get stuck. After
    `_SEPARATE_GRANTS_MAX` grants, the remaining lines must be cancelled together.

    Raises `Problem`: `order_state`, `not_in_order`, `invalid_body`, `too_many_refunds`, `refund_amount_required`,
    `amount_too_large`.
    """
    if draft.order.state is not OrderState.CONFIRMED:
        raise Problem("order_state", f"Lines of an order that is {draft.order.state} cannot be cancelled")
    not_captured = max(0, draft.order.owed - draft.order.captured)
    changed_lines = []
    goods = resolve_lines(draft, items, lambda line: line.open, "are still to be shipped")
    # Cancel units without stock first, since replacements may be unavailable.
    held = {line.sku: max(0, quantity - line.unheld) for line, quantity in goods}
    to_restock = resolve_lines(draft, restocked, lambda line: held.get(line.sku, 0), "can be restocked", "restocked")
    sellable = held if draft.order.is_unreserved else {line.sku: quantity for line, quantity in to_restock}
    totals = refund_rules.grant_totals(draft)
    needs_decision = draft.before.has_lost_goods and any(totals.needs_decision(line) for line, _ in goods)
    needs_decision |= replacements.is_shipping_in_doubt(draft, totals, items)
    for line, quantity in goods:
        unheld = quantity - held[line.sku]
        draft.take_from_stock(line.sku, held[line.sku])
        draft.restock(line.sku, sellable.get(line.sku, 0))
        uncharged = min(not_captured, prorate_units(line, line.cancelled, quantity).gross)
        not_captured -= uncharged
        changed_lines.append(
            replace(
                line,
                cancelled=line.cancelled + quantity,
                unheld=line.unheld - unheld,
                missed=max(0, line.missed - quantity),
                uncharged=line.uncharged + uncharged,
                written_off=line.written_off + held[line.sku] - sellable.get(line.sku, 0),
            )
        )
    draft.set_lines(changed_lines)
    if all(line.cancelled == line.quantity for line in draft.order.lines):
        raise Problem("order_state", "This would cancel every line: cancel the order instead")
    draft.set(is_handed_over=draft.order.is_handed_over and any(line.open for line in draft.order.lines))
    if draft.order.is_due_on_delivery:  # the label states the amount to collect
        require_new_label(draft)
    draft.add_event("order.lines_cancelled", lines=[msgspec.to_builtins(item) for item in items], reason=reason)
    due = refund_rules.grant_totals(draft).due_since(totals)
    amount = refund_rules.resolve_refund_amount(draft, due, refund_amount, needs_decision=needs_decision)
    must_be_closed = changed_lines if draft.order.grants < _SEPARATE_GRANTS_MAX else draft.order.lines
    if amount > totals.ungranted or (amount and any(line.open for line in must_be_closed)):
        refund_rules.check_grant(draft, amount)
    refund_rules.grant_cancelled(draft, due, amount)
    payment_rules.void_if_nothing_owed(draft)
    obsolete_flags.clear_for_handled_lines(draft)
    settle(draft)


def expire(draft: Draft) -> None:
    """Expire the order if its payment deadline has passed.

    An order cannot expire during a payment, so `settle` reschedules expiry afterwards. A payment awaiting customer
    action is polled immediately: it pays for the order if it was confirmed in time, and is voided otherwise.
    """
    order = draft.order
    if order.state is not OrderState.PENDING_PAYMENT or order.waits_for_stock:
        return
    if draft.now_ms < order.expires_ms:
        draft.schedule(EXPIRY_JOB, str(order.id), at_ms=order.expires_ms)
        return
    if (queued := draft.queued_payment) is not None:
        payment_rules.abandon(draft, queued)
    payment = draft.live_payment
    if payment is not None and payment.state is PaymentState.REQUIRES_ACTION:
        draft.schedule(PAYMENT_JOB, job_subject(order.id, payment.attempt), once=True)
    if draft.live_payment is None or draft.live_payment.state in CAPTURED_STATES:
        draft.hold_stock_as(StockHeld.NONE)
        draft.advance(OrderEvent.EXPIRE)
        obsolete_flags.clear_after_abort(draft)
