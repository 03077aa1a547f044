"""Rules for a consumer's withdrawal from the contract (Directive 2011/83/EU, Art. 11a).

Example: a customer withdraws from an order of two cups, one of which has shipped. The unshipped cup is cancelled and
refunded. A return is approved for the other, which is refunded on arrival along with shipping (`refund_parts.py`).

1. A withdrawal is a legal declaration, so it is recorded whatever the order's state.
2. An authenticated withdrawal is applied immediately. It is referred to staff instead, and unshipped goods are held, if
   the withdrawal period may have ended, the order is with the warehouse, or a cancellation or return rule rejects it.
3. A withdrawal submitted without the order link or a sign-in could come from anyone. It has no effect, not even a hold,
   until the customer confirms it or staff apply it.
4. A unit that was exchanged for a replacement gets no second return. The order is flagged instead (`replacements.py`).
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from services.contracts.orders import SHORT_ORDER_LINES_MAX, HoldReason, LineItem
from services.contracts.states import OrderState, ReturnState
from services.contracts.withdrawals import WithdrawalSource, WithdrawalState
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Attention, Withdrawal
from services.orders.rules import cancellation_rules, fulfilment_rules, replacements
from services.orders.rules.bodies import awaits_pickup
from services.orders.rules.draft import Draft
from services.shared.problems import Problem, field_problem

# Each withdrawal sends an email, and together they add up to 165 KB to the order record. Limits are per source, so an
# attacker cannot exhaust the customer's quota. The customer's first full withdrawal is exempt.
_LIMITS: Final = {WithdrawalSource.CUSTOMER: 5, WithdrawalSource.NUMBER_AND_EMAIL: 3, WithdrawalSource.NUMBER: 1}
_WITHDRAWAL_PERIOD_MS: Final = 14 * 24 * 3600_000  # the legal minimum, counted from delivery of the last parcel
_ACTIVE_STATES: Final = (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED, OrderState.COMPLETED)


def withdrawable(snapshot: FullOrder | Draft) -> tuple[LineItem, ...]:
    order = snapshot.order
    exchanged = replacements.exchanged_units(snapshot)
    lines = order.lines if order.state in _ACTIVE_STATES else ()
    return tuple(
        LineItem(line.sku, count) for line in lines if (count := line.open + line.returnable + exchanged[line.sku])
    )


def declare(draft: Draft, name: str, items: tuple[LineItem, ...], *, needs_staff: bool, reason: str = "") -> Withdrawal:
    """Record the customer's withdrawal from `items` (the whole order if empty), and apply it if possible.

    A redundant full withdrawal returns the earlier one. Raises `Problem`: `not_in_order`, `invalid_body`,
    `too_many_withdrawals`.
    """
    source = WithdrawalSource.CUSTOMER
    quantities = _quantities(draft, items)
    previous = [withdrawal for withdrawal in draft.order.withdrawals if withdrawal.source is source]
    if not items and (earlier := next((old for old in reversed(previous) if not old.quantities), None)):
        is_settled = earlier.state is WithdrawalState.APPLIED and not withdrawable(draft)
        if earlier.state is WithdrawalState.OPEN or is_settled or len(previous) >= _LIMITS[source]:
            return earlier
    _check_units(draft, items)
    if items:
        _check_limit(draft, source)
    return _apply_or_refer(draft, _add(draft, source, draft.now_ms, name, reason, quantities=quantities), needs_staff)


def record_unconfirmed(
    draft: Draft, source: WithdrawalSource, received_ms: int, name: str, email: str, items: str
) -> None:
    """Record an unauthenticated withdrawal (rule 3). Raises `Problem` `too_many_withdrawals`."""
    _check_limit(draft, source)
    _add(draft, source, received_ms, name, email=draft.seal(email), items=draft.seal(items))
    draft.flag_for_review(Attention.PENDING_WITHDRAWAL)


def confirm(draft: Draft, number: int, items: tuple[LineItem, ...], *, needs_staff: bool) -> Withdrawal:
    """Treat an unconfirmed withdrawal as the customer's own, with its original time. Raises `Problem`: `not_found`,
    `order_state`, `not_in_order`, `invalid_body`."""
    withdrawal = _find_pending(draft, number, is_staff=False)
    _check_units(draft, items)
    return _apply_or_refer(draft, replace(withdrawal, quantities=_quantities(draft, items)), needs_staff)


def apply(draft: Draft, number: int, items: tuple[LineItem, ...]) -> Withdrawal:
    """Apply a withdrawal on behalf of staff, restricted to `items` if given.

    Raises the problems of `confirm` and of the cancellation and return rules.
    """
    withdrawal = _find_pending(draft, number, is_staff=True)
    _check_units(draft, items)
    withdrawal = replace(withdrawal, quantities=_quantities(draft, items) or withdrawal.quantities)
    _cancel_and_return(draft, withdrawal)
    return _decide(draft, withdrawal, WithdrawalState.APPLIED)


def close(draft: Draft, number: int, note: str, *, is_staff: bool) -> Withdrawal:
    """Close a withdrawal without applying it, and email `note` to the customer.

    Raises `Problem`: `not_found`, `order_state`, `invalid_body`.
    """
    withdrawal = _find_pending(draft, number, is_staff=is_staff)
    if is_staff and not note:
        raise field_problem("/note", "missing", "Tell the customer why the withdrawal has no effect")
    return _decide(draft, replace(withdrawal, note=draft.seal(note)), WithdrawalState.CLOSED)


def _quantities(draft: Draft, items: tuple[LineItem, ...]) -> tuple[int, ...]:
    counts = {item.sku: item.quantity for item in items}
    return tuple(counts.get(line.sku, 0) for line in draft.order.lines) if items else ()


def _check_units(draft: Draft, items: tuple[LineItem, ...]) -> None:
    exchanged = replacements.exchanged_units(draft)
    fulfilment_rules.resolve_lines(
        draft, items, lambda line: line.open + line.returnable + exchanged[line.sku], "can be withdrawn"
    )


def _check_limit(draft: Draft, source: WithdrawalSource) -> None:
    if sum(withdrawal.source is source for withdrawal in draft.order.withdrawals) >= _LIMITS[source]:
        raise Problem("too_many_withdrawals", "Withdraw from the whole order, or contact the shop")


def _add(
    draft: Draft,
    source: WithdrawalSource,
    received_ms: int,
    name: str,
    reason: str = "",
    *,
    email: str = "",
    items: str = "",
    quantities: tuple[int, ...] = (),
) -> Withdrawal:
    number = len(draft.order.withdrawals) + 1
    withdrawal = Withdrawal(
        number, WithdrawalState.UNCONFIRMED, source, received_ms, draft.seal(name), email, items, quantities
    )
    draft.set(withdrawals=(*draft.order.withdrawals, withdrawal))
    draft.add_event("order.withdrawal_received", **({"reason": reason} if reason else {}))
    return withdrawal


def _find_pending(draft: Draft, number: int, *, is_staff: bool) -> Withdrawal:
    if number > len(draft.order.withdrawals):
        raise Problem("not_found", "The order has no such withdrawal")
    withdrawal = draft.order.withdrawals[number - 1]
    if not (withdrawal.state.is_pending if is_staff else withdrawal.state is WithdrawalState.UNCONFIRMED):
        raise Problem("order_state", f"This withdrawal is already {withdrawal.state}: reload the order")
    return withdrawal


def _apply_or_refer(draft: Draft, withdrawal: Withdrawal, needs_staff: bool) -> Withdrawal:
    """Apply the withdrawal or refer it to staff (rule 2)."""
    is_shipped = bool(draft.shipments) and not any(line.open for line in draft.order.lines)
    may_be_late = is_shipped and all(
        withdrawal.received_ms > parcel.updated_ms + _WITHDRAWAL_PERIOD_MS for parcel in draft.shipments.values()
    )
    needs_staff = needs_staff or may_be_late or draft.order.may_have_left
    needs_staff |= not withdrawal.quantities and replacements.may_await_replacement(draft)
    if needs_staff or not draft.allows(lambda trial: _cancel_and_return(trial, withdrawal)):
        return _decide(draft, withdrawal, WithdrawalState.OPEN)
    _cancel_and_return(draft, withdrawal)
    return _decide(draft, withdrawal, WithdrawalState.APPLIED)


def _cancel_and_return(draft: Draft, withdrawal: Withdrawal) -> None:
    """Cancel the withdrawn units that are not shipped, and approve the return of the others."""
    order = draft.order
    if order.state not in _ACTIVE_STATES:
        return
    withdrawn = list(zip(order.lines, withdrawal.quantities or [line.quantity for line in order.lines], strict=True))
    if all(count >= line.open and not line.shipped for line, count in withdrawn):
        cancellation_rules.cancel(draft, "")
        return
    unshipped = [(line, min(count, line.open)) for line, count in withdrawn if count and line.open]
    shipped = (LineItem(line.sku, min(count - line.open, line.returnable)) for line, count in withdrawn)
    to_return = tuple(item for item in shipped if item.quantity > 0)
    # A full withdrawal covers earlier return requests, so staff can no longer reject them.
    requested = [
        return_
        for return_ in draft.returns.values()
        if return_.state is ReturnState.REQUESTED and not withdrawal.quantities
    ]
    line_count = len(unshipped) + len(to_return) + sum(len(return_.lines) for return_ in requested)
    if line_count > max(SHORT_ORDER_LINES_MAX, len(order.lines)):  # must fit in one transaction
        raise Problem("order_state", "Too many lines for one update: cancel unshipped units and approve returns first")
    beyond_returns = {line.sku for line, count in withdrawn if count > line.open + line.returnable}
    replacements.cancel_deductions(draft, beyond_returns)
    for return_ in requested:
        fulfilment_rules.approve_return(draft, return_.number, "")
    if unshipped:
        in_stock = tuple(LineItem(line.sku, count - line.unheld) for line, count in unshipped if count > line.unheld)
        cancellation_rules.cancel_lines(
            draft, tuple(LineItem(line.sku, count) for line, count in unshipped), "", in_stock
        )
    if to_return:
        fulfilment_rules.approve_return(draft, fulfilment_rules.request_return(draft, to_return, "").number, "")
        if awaits_pickup(order):
            draft.flag_for_review(Attention.PICKUP_WITHDRAWN)


def _decide(draft: Draft, withdrawal: Withdrawal, state: WithdrawalState) -> Withdrawal:
    """Store the new state, and flag the order for as long as a withdrawal is pending."""
    is_recorded = not draft.order.withdrawals[withdrawal.number - 1].state.is_pending  # by cancelling the order
    decided = replace(withdrawal, state=state)
    draft.set(withdrawals=tuple(decided if old.number == withdrawal.number else old for old in draft.order.withdrawals))
    if state is not WithdrawalState.OPEN:
        if not is_recorded:
            draft.add_event("order.withdrawal_decided")
    elif draft.order.is_in_progress and any(line.open for line in draft.order.lines):
        draft.hold(HoldReason.WITHDRAWN)
    else:
        draft.flag_for_review(Attention.PENDING_WITHDRAWAL)
    states = {other.state for other in draft.order.withdrawals}
    if WithdrawalState.OPEN not in states:
        draft.clear_flags(
            HoldReason.WITHDRAWN, *(() if WithdrawalState.UNCONFIRMED in states else (Attention.PENDING_WITHDRAWAL,))
        )
    return decided
