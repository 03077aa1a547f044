"""The rules of cancellation and expiry. `draft.py` explains what a rule is."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from services.contracts.orders import HoldReason, LineItem
from services.contracts.prices import units_of
from services.contracts.states import TAKEN, OrderEvent, OrderState, PaymentState
from services.orders.records.orders import StockHeld
from services.orders.rules import payment_rules, refund_rules
from services.orders.rules.draft import EXPIRY_JOB, PAYMENT_JOB, Draft, payment_subject, settle
from services.orders.rules.fulfilment_rules import checked
from services.shared.problems import Problem


def cancel(draft: Draft, reason: str, written_off: tuple[LineItem, ...] = ()) -> None:
    """Cancel the whole order. Its units go back on hand, except those that are `written_off`: they are broken or
    missing. Returned units do not count as shipped while cash on delivery is unpaid: such an order could never end
    otherwise. Raises `Problem`: `order_state`, also if part of the order is shipped; `not_in_order`, `invalid_body`."""
    is_unpaid = draft.order.is_due_on_delivery
    if any(line.shipped > (line.returned if is_unpaid else 0) for line in draft.order.lines):
        raise Problem("order_state", "Part of the order is shipped: cancel the other lines, or return the goods")
    _end(draft, reason, written_off)


def write_off(draft: Draft, reason: str) -> None:
    """Cancel an order whose cash on delivery will never come. The customer keeps the delivered goods, and the unshipped
    ones go back on hand. Raises `Problem` `order_state`."""
    order = draft.order
    if not order.is_due_on_delivery or all(line.delivered == line.returned for line in order.lines):
        raise Problem("order_state", "Only delivered goods with unpaid cash on delivery can be written off")
    if any(line.shipped > line.delivered or line.returning for line in order.lines):
        raise Problem("order_state", "Goods are still on their way: end the shipments and returns first")
    draft.set(is_written_off=True)
    _end(draft, reason, ())


def _end(draft: Draft, reason: str, written_off: tuple[LineItem, ...]) -> None:
    draft.advance(OrderEvent.CANCEL, reason=reason)
    draft.set(cancel_reason=reason, is_handed_over=False)
    draft.mark_attended(HoldReason.UNRESERVED)
    if written_off and draft.order.is_unreserved:
        raise Problem("order_state", "This order holds no goods: cancel it without a write-off, and adjust the stock")
    changed = []
    for line, quantity in checked(draft, written_off, lambda line: line.held, "are in the shop", "written_off"):
        draft.take_from_stock(line.sku, quantity)
        changed.append(replace(line, unheld=line.unheld + quantity, written_off=line.written_off + quantity))
    draft.set_lines(changed)
    if draft.before.order.waits_for_stock:  # book the transfer that has arrived, so that the shop owes it
        transfer = next(payment for payment in draft.payments.values() if payment.reference)
        payment_rules.mark_paid(draft, transfer.attempt, None, transfer.reference, "refund")
    else:
        for payment in filter(None, (draft.waiting_payment, draft.live_payment)):
            payment_rules.withdraw(draft, payment)
    settle(draft)


def cancel_lines(
    draft: Draft,
    items: tuple[LineItem, ...],
    reason: str,
    restocked: tuple[LineItem, ...] = (),
    refund_amount: int | None = None,
) -> None:
    """Cancel unshipped units of a confirmed order, because they cannot be delivered. Their price is refunded, or
    `refund_amount`. `restocked` are those of them that can be sold again; the others are written off.

    If the order has had its number of refunds, a line can only be cancelled completely: otherwise it could neither be
    shipped nor cancelled. Raises `Problem`: `order_state`, `not_in_order`, `invalid_body`, `too_many_refunds`,
    `refund_amount_required`, `amount_too_large`."""
    if draft.order.state is not OrderState.CONFIRMED:
        raise Problem("order_state", f"Lines of an order that is {draft.order.state} cannot be cancelled")
    not_captured = max(0, draft.order.owed - draft.order.captured)
    changed = []
    goods = checked(draft, items, lambda line: line.open, "are still to be shipped")
    # The units without stock are cancelled first: there may be none to replace them.
    held = {line.sku: max(0, quantity - line.unheld) for line, quantity in goods}
    back = checked(draft, restocked, lambda line: held.get(line.sku, 0), "are cancelled and in the shop", "restocked")
    sellable = held if draft.order.is_unreserved else {line.sku: quantity for line, quantity in back}
    granted = refund_rules.granted_of(draft)
    for line, quantity in goods:
        unheld = quantity - held[line.sku]
        draft.take_from_stock(line.sku, held[line.sku])
        draft.restock(line.sku, sellable.get(line.sku, 0))
        uncharged = min(not_captured, units_of(line, line.cancelled, quantity).gross)
        not_captured -= uncharged
        changed.append(
            replace(
                line,
                cancelled=line.cancelled + quantity,
                unheld=line.unheld - unheld,
                missed=max(0, line.missed - quantity),
                uncharged=line.uncharged + uncharged,
                written_off=line.written_off + held[line.sku] - sellable.get(line.sku, 0),
            )
        )
    draft.set_lines(changed)
    if all(line.cancelled == line.quantity for line in draft.order.lines):
        raise Problem("order_state", "These are all lines: cancel the order instead")
    draft.set(is_handed_over=draft.order.is_handed_over and any(line.open for line in draft.order.lines))
    draft.add_event("order.lines_cancelled", lines=[msgspec.to_builtins(one) for one in items], reason=reason)
    due = refund_rules.granted_of(draft).due(granted)
    needs_decision = draft.before.has_lost_goods and any(granted.needs_decision(line) for line, _ in goods)
    amount = refund_rules.amount_for(draft, due, refund_amount, needs_decision=needs_decision)
    if amount > granted.ungranted or (amount and any(line.open for line in changed)):
        refund_rules.check_grant(draft, amount)
    refund_rules.grant_cancelled(draft, due, amount)
    payment_rules.release(draft)
    settle(draft)


def expire(draft: Draft) -> None:
    """Let the order expire if its payment deadline has passed.

    While a payment is in progress, the order cannot expire. `settle` makes the expiry due again after that payment. If
    the payment waits for the customer, ask the provider about it now. A customer who has confirmed it in time has paid
    the order. Otherwise the payment's job voids it."""
    order = draft.order
    if order.state is not OrderState.PENDING_PAYMENT or order.waits_for_stock:
        return
    if draft.now_ms < order.expires_ms:
        draft.schedule(EXPIRY_JOB, str(order.id), at_ms=order.expires_ms)
        return
    if (waiting := draft.waiting_payment) is not None:
        payment_rules.withdraw(draft, waiting)
    payment = draft.live_payment
    if payment is not None and payment.state is PaymentState.REQUIRES_ACTION:
        draft.schedule(PAYMENT_JOB, payment_subject(order.id, payment.attempt), once=True)
    if draft.live_payment is None or draft.live_payment.state in TAKEN:
        draft.hold_stock_as(StockHeld.NONE)
        draft.advance(OrderEvent.EXPIRE)
