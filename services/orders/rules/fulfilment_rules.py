"""Shipment, delivery and return rules. See `draft.py` for how rules work."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from services.contracts.currencies import format_amount
from services.contracts.orders import NAMED_HOLDS, GrantOrigin, HoldReason, LineItem, merge_lines
from services.contracts.states import (
    RETURN,
    SHIPMENT,
    OrderState,
    ReturnEvent,
    ReturnState,
    ShipmentEvent,
    ShipmentState,
)
from services.orders.records.orders import Attention, OrderLine, Return, Shipment, StockHeld
from services.orders.rules import obsolete_flags, replacements
from services.orders.rules.draft import Draft, settle
from services.orders.rules.refund_rules import (
    add_grant,
    check_grant,
    grant_totals,
    pay_new_grant,
    resolve_refund_amount,
)
from services.shared.problems import Problem, field_problem

# An order is always read with all its parts. A shipment or return lists each line up to three times (under 400 KB in
# the worst case), so these limits keep an order under 16 MB. No order that we know of needs more than twenty parcels.
SHIPMENTS_MAX: Final = 20
RETURNS_MAX: Final = 20
# The limit on returns awaiting a decision. It allows for a customer who discovers further defects.
OPEN_RETURNS_MAX: Final = 5


def resolve_lines(
    draft: Draft,
    items: tuple[LineItem, ...],
    max_quantity: Callable[[OrderLine], int],
    description: str,
    field: str = "lines",
) -> list[tuple[OrderLine, int]]:
    """Validate `items` against the order and return (line, quantity) pairs.

    `max_quantity` returns the limit for a line, and `description` explains it in error messages, as in "can be
    returned". `field` is the request field that errors point to.

    Raises `Problem`: `not_in_order` for an unknown SKU or an excessive quantity, `invalid_body` for a duplicate.
    """
    resolved: dict[str, tuple[OrderLine, int]] = {}
    for position, item in enumerate(items):
        line = draft.line(item.sku)
        if line is None:
            message = f"The order does not contain {item.sku}"
            raise field_problem(f"/{field}/{position}/sku", "unknown_product", message, problem="not_in_order")
        if line.sku in resolved:
            raise field_problem(f"/{field}/{position}/sku", "duplicate", f"{item.sku} is listed twice")
        if item.quantity > max_quantity(line):
            message = f"Only {max_quantity(line)} unit(s) of {item.sku} {description}"
            raise field_problem(f"/{field}/{position}/quantity", "quantity_too_large", message, problem="not_in_order")
        resolved[line.sku] = line, item.quantity
    return list(resolved.values())


def ship(draft: Draft, items: tuple[LineItem, ...], carrier: str, tracking: str, has_left: bool = False) -> Shipment:
    """Ship units of the order. Replacements for lost units come from the stock on hand.

    `has_left` records a parcel that was sent before a restore, regardless of any later erasure, hold or dispute, or a
    pickup that was collected. Raises `Problem`: `order_state`, `not_paid`, `order_held`, `order_in_doubt`,
    `no_delivery_address`, `not_in_order`, `invalid_body`.
    """
    order = draft.order
    state = SHIPMENT.next(None, ShipmentEvent.SHIP)
    if order.state is not OrderState.CONFIRMED:
        raise Problem("order_state", f"An order that is {order.state} cannot be shipped")
    if order.captured < order.owed and not order.is_due_on_delivery:
        captured, owed = (format_amount(amount, order.currency) for amount in (order.captured, order.owed))
        raise Problem("not_paid", f"Only {captured} of {owed} is captured: capture the rest, or cancel unpaid items")
    _check_dispatch(draft, has_left=has_left)
    goods = resolve_lines(draft, items, lambda line: line.open, "are still to be shipped")
    totals = grant_totals(draft)
    for line, quantity in goods:
        if quantity > (limit := totals.shippable(line)) and not has_left:
            advice = f"ship at most {limit}, and cancel the rest" if limit else "cancel it, and ship the other lines"
            raise Problem("not_paid", f"{line.sku} was refunded or charged back: {advice}")
    changed_lines = []
    for line, quantity in goods:
        held = min(quantity, line.held)
        draft.take_from_stock(line.sku, held)
        draft.take_replacement_stock(line.sku, quantity - held)
        unheld = line.unheld - (quantity - held)
        missed = max(0, line.missed - quantity)
        changed_lines.append(replace(line, shipped=line.shipped + quantity, unheld=unheld, missed=missed))
    draft.set_lines(changed_lines)
    number = order.shipments + 1
    draft.set(shipments=number, is_handed_over=order.is_handed_over and any(line.open for line in draft.order.lines))
    if any(line.needs_shipping for line, _ in goods):
        require_new_label(draft)
    obsolete_flags.clear_for_handled_lines(draft)
    now_ms = draft.now_ms
    shipment = draft.put(Shipment(order.id, number, state, items, carrier, tracking, now_ms, now_ms))
    if not has_left:
        return shipment
    draft.clear_flags(HoldReason.MAY_HAVE_SHIPPED)
    return _record_delivery(draft, shipment) if order.quote.is_pickup else shipment


def ask_if_shipped(draft: Draft) -> None:
    """Hold an order that was unpaid in a restored backup and is now confirmed, until staff say whether it has left.

    It may have been paid and shipped in the lost period, and the review asks only about confirmed orders.
    """
    if draft.order.shipments == draft.before.order.shipments:  # otherwise this update is the answer
        draft.set(is_handover_unknown=True)
        draft.hold(HoldReason.MAY_HAVE_SHIPPED)


def _check_dispatch(draft: Draft, *, has_left: bool = False) -> None:
    order = draft.order
    holds = order.holds - {HoldReason.UNDELIVERED}
    withdrawn_after_handover = order.may_have_left and holds == {HoldReason.WITHDRAWN}
    if HoldReason.MAY_HAVE_SHIPPED in holds and not has_left:
        raise Problem("order_in_doubt", "The order may have shipped before a restore: staff must say whether it has")
    if HoldReason.TEST_PAYMENT in holds and not has_left:
        raise Problem("order_held", "This is a test order, for which no money was paid: cancel it")
    if order.is_unreserved or (holds and not (has_left or withdrawn_after_handover)):
        # Omit the hold reasons, because an API key may be allowed to ship orders but not to read them.
        raise Problem("order_held", "The order is on hold: review and release it first")
    if order.shipments >= SHIPMENTS_MAX:
        raise Problem("order_state", f"An order may have at most {SHIPMENTS_MAX} shipments: cancel the other lines")
    if not draft.has_address and not has_left:
        raise Problem("no_delivery_address", _missing_address_advice(draft))


def hand_over(draft: Draft, *, is_export: bool = False) -> None:
    """Record that the warehouse has been told to ship the order. The caller checks that it can be shipped.

    `is_export` says whether the shipping export told it.
    """
    if is_export != draft.order.is_exported and (is_export or not draft.order.may_have_left):
        draft.set(is_exported=is_export)
    if not draft.order.is_handed_over:
        draft.set(is_handed_over=True)
        draft.add_event("order.handed_over")


def require_new_label(draft: Draft) -> None:
    """Preselect the order for the next shipping export, because its label is used or outdated."""
    if draft.order.is_exported:
        draft.set(is_exported=False)


def send_replacement(draft: Draft, items: tuple[LineItem, ...], carrier: str, tracking: str) -> Shipment:
    """Ship free replacements for delivered units from the stock on hand. The order's lines and money do not change.
    Raises `Problem`: `order_state`, `order_held`, `no_delivery_address`, `not_in_order`, `invalid_body`."""
    order = draft.order
    now_ms = draft.now_ms
    if order.state not in (OrderState.CONFIRMED, OrderState.COMPLETED):
        raise Problem("order_state", f"An order that is {order.state} is not eligible for replacements")
    _check_dispatch(draft)
    replaceable = grant_totals(draft).replaceable_units()
    goods = resolve_lines(draft, items, lambda line: replaceable[line.sku], "were delivered and not refunded")
    for line, quantity in goods:
        draft.take_replacement_stock(line.sku, quantity)
    number = order.shipments + 1
    state = SHIPMENT.next(None, ShipmentEvent.SHIP)
    draft.set(shipments=number)
    return draft.put(Shipment(order.id, number, state, (), carrier, tracking, now_ms, now_ms, replacements=items))


def hold_manually(draft: Draft) -> None:
    if not draft.order.is_in_progress:
        raise Problem("order_state", "This order has nothing left to ship")
    draft.hold(HoldReason.HELD_BY_STAFF)


def release(draft: Draft) -> None:
    """Clear all holds but `NAMED_HOLDS`. This accepts an unreserved cash-on-delivery order, and allocates its stock.

    Must only be called for a user's command, never automatically. Raises `Problem`: `order_state`,
    `insufficient_stock`.
    """
    if not draft.order.holds:
        raise Problem("order_state", "The order is not on hold")
    holds = draft.order.holds - NAMED_HOLDS
    if not holds:
        raise Problem("order_state", f"This hold must be released by name: use release/{min(draft.order.holds)}")
    if HoldReason.WITHDRAWN in draft.order.holds and draft.order.has_open_withdrawal:
        raise Problem("order_state", "The customer has withdrawn: apply or close the withdrawal first")
    if HoldReason.UNRESERVED in draft.order.holds:
        if draft.is_sold_out:
            raise Problem("insufficient_stock", "This order's stock has run out: restock, or cancel the order")
        draft.hold_stock_as(StockHeld.ALLOCATED)
    if holds != {HoldReason.UNDELIVERED}:  # that hold is no review of the address or payment
        draft.set(was_released=True)
    draft.clear_flags(*holds)


def release_named(draft: Draft, reason: HoldReason) -> None:
    """Clear one of `NAMED_HOLDS`. Raises `Problem` `order_state`."""
    if reason not in draft.order.holds & NAMED_HOLDS:
        raise Problem("order_state", f"The order has no hold {reason} that is released by name: reload the order")
    draft.clear_flags(reason)


def change_tracking(draft: Draft, number: int, carrier: str, tracking: str) -> Shipment:
    """Set a parcel's carrier and tracking number. If neither changes, nothing is written or emailed.

    Raises `Problem`: `not_found`, `customer_erased`.
    """
    shipment = draft.find(Shipment, number)
    if draft.order.forget_by_ms and not draft.has_address:  # new values would overwrite the chargeback evidence
        raise Problem("customer_erased", "This order's tracking numbers have been erased and cannot be changed")
    if draft.is_same_text(shipment.carrier, carrier) and draft.is_same_text(shipment.tracking, tracking):
        return shipment
    return draft.put(shipment, carrier=carrier, tracking=tracking)


def change_address(draft: Draft, ship_to: bytes, *, is_staff: bool = True, is_unchanged: bool = False) -> None:
    """Set the delivery address from an encoded `ShipTo`. If it `is_unchanged`, an exported label stays valid.

    This is allowed before anything ships, and again after a failed delivery, which a wrong address may have caused.
    Raises `Problem` `order_state`.
    """
    order = draft.order
    if order.state not in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED):
        raise Problem("order_state", f"Cannot change the address of an order that is {order.state}")
    if order.may_have_left and not is_staff:
        raise Problem("order_state", "The order may already be packed: ask the shop to change its address")
    is_sent = draft.has_address and any(line.shipped for line in order.lines)
    has_failed_parcel = any(parcel.has_failed for parcel in draft.shipments.values())
    needs_reshipping = has_failed_parcel and any(line.open for line in order.lines)
    if not order.is_in_progress or (is_sent and not needs_reshipping):
        raise Problem("order_state", "Cannot change the address because part of the order has shipped")
    if _erasure_deadline_passed(draft):
        raise Problem("order_state", _missing_address_advice(draft))
    draft.change_address(ship_to)
    if not is_unchanged:
        require_new_label(draft)


def _erasure_deadline_passed(draft: Draft) -> bool:
    return 0 < draft.order.forget_by_ms <= draft.now_ms


def _missing_address_advice(draft: Draft) -> str:
    if _erasure_deadline_passed(draft):
        return "The customer's account and address have been erased: cancel the unshipped lines"
    return f"Set the address with POST /v1/orders/{draft.order.id}/ship-to, then ship the order"


def deliver(draft: Draft, number: int) -> Shipment:
    """Mark a parcel as delivered, even if it was recorded as lost, or a pickup as handed over.

    Raises `Problem`: `not_found`, `order_state`, `order_held`.
    """
    shipment = draft.find(Shipment, number)
    if draft.order.quote.is_pickup and draft.order.holds and shipment.state is ShipmentState.SHIPPED:
        raise Problem("order_held", "The order is on hold: review and release it before you hand it over")
    return _record_delivery(draft, shipment)


def _record_delivery(draft: Draft, before: Shipment) -> Shipment:
    shipment = draft.transition_part(before, ShipmentEvent.DELIVER, reason=before.reason if before.missing else "")
    if before.state is ShipmentState.LOST and shipment.replacements:
        _recover_replacement(draft, shipment)
    elif before.state is ShipmentState.LOST:
        _undo_loss(draft, shipment)
    arrived = _match_lines(draft, shipment.goods)
    draft.set_lines(replace(line, delivered=line.delivered + quantity) for line, quantity in arrived)
    settle(draft)
    return shipment


def mark_lost(draft: Draft, number: int, lost: tuple[LineItem, ...] | None, reason: str) -> Shipment:
    """Mark the `lost` units of a parcel as lost, or the whole parcel if `lost` is None.

    Staff can then reship or cancel them. Raises `Problem`: `not_found`, `order_state`, `not_in_order`, `invalid_body`.
    """
    shipment = draft.find(Shipment, number)
    state = _fail_shipment(draft, shipment, ShipmentEvent.LOSE)
    goods = {item.sku: item.quantity for item in shipment.goods}
    if lost is None:
        lost = shipment.goods
    lost_lines = resolve_lines(draft, lost, lambda line: goods.get(line.sku, 0), "are in this shipment")
    missing = shipment.missing
    if {line.sku: quantity for line, quantity in lost_lines} != goods:
        state = SHIPMENT.next(shipment.state, ShipmentEvent.LOSE_PART)
        missing = merge_lines(missing, lost)
        draft.add_event("order.lines_lost", lines=[msgspec.to_builtins(item) for item in lost], reason=reason)
    _reopen(draft, lost)
    return draft.put(shipment, state=state, missing=missing, reason=reason)


def take_back(draft: Draft, number: int, restocked: tuple[LineItem, ...], reason: str) -> Shipment:
    """Record that a parcel was returned to sender, even if it was recorded as lost, or that a pickup was not collected.

    The order is held until staff send the units again or cancel them.

    `restocked` units are allocated to this order if it still needs them, and otherwise go back on hand. The rest are
    scrapped. Raises `Problem`: `not_found`, `order_state`, `not_in_order`, `invalid_body`.
    """
    shipment = draft.find(Shipment, number)
    state = _fail_shipment(draft, shipment, ShipmentEvent.COME_BACK)
    if shipment.state is ShipmentState.SHIPPED:
        _reopen(draft, shipment.goods)
        if shipment.goods:
            draft.hold(HoldReason.UNDELIVERED)
    goods = {item.sku: item.quantity for item in shipment.goods or shipment.replacements}
    changed_lines = []
    for line, quantity in resolve_lines(
        draft, restocked, lambda line: goods.get(line.sku, 0), "are in this shipment", "restocked"
    ):
        held = min(quantity, line.unheld) if draft.order.state is OrderState.CONFIRMED else 0
        if held:
            draft.restore_held_stock(line.sku, held)
            changed_lines.append(replace(line, unheld=line.unheld - held))
        draft.restock(line.sku, quantity - held)
    draft.set_lines(changed_lines)
    return draft.put(shipment, state=state, reason=reason, restocked=restocked)


def _fail_shipment(draft: Draft, shipment: Shipment, event: ShipmentEvent) -> ShipmentState:
    if shipment.state is ShipmentState.DELIVERED:
        detail = "This shipment was already delivered: refund missing items, or use a return for items sent back"
        raise Problem("order_state", detail)
    if shipment.replacements and shipment.state is ShipmentState.SHIPPED:  # staff get no other reminder
        draft.flag_for_review(Attention.REPLACEMENT_FAILED)
    return SHIPMENT.next(shipment.state, event)


def _match_lines(draft: Draft, goods: tuple[LineItem, ...]) -> list[tuple[OrderLine, int]]:
    lines = {line.sku: line for line in draft.order.lines}
    return [(lines[item.sku], item.quantity) for item in goods]


def _reopen(draft: Draft, lost: tuple[LineItem, ...]) -> None:
    """Reopen lost units for shipping, without holding stock for them."""
    totals = grant_totals(draft)
    withdrawn = draft.order.withdrawn_units
    changed_lines = []
    for line, quantity in _match_lines(draft, lost):
        if quantity > line.returnable:
            raise Problem("order_state", f"The customer wants to return {line.sku}: reject or close that return first")
        if withdrawn[line.sku] > line.cancelled + line.returning + line.returned:
            draft.hold(HoldReason.WITHDRAWN)  # otherwise the packing list asks for a replacement
        if totals.manual_amounts[line.sku] and totals.remaining(line):
            draft.hold(HoldReason.LOST_AFTER_REFUND)
        shipped = line.shipped - quantity
        unheld = line.unheld + quantity
        missed = line.missed + quantity
        changed_lines.append(replace(line, shipped=shipped, unheld=unheld, missed=missed))
    draft.set_lines(changed_lines)
    if lost:  # a label for the rest of the order does not include these units
        require_new_label(draft)
        settle(draft)


def _undo_loss(draft: Draft, shipment: Shipment) -> None:
    """Count the units of a recovered parcel as shipped again."""
    changed_lines = []
    for line, quantity in _match_lines(draft, shipment.goods):
        if draft.order.state is not OrderState.CONFIRMED or line.unheld < quantity:
            detail = f"{line.sku} was reshipped or cancelled: if this parcel comes back, mark it as returned to sender"
            raise Problem("order_state", detail)
        shipped, missed = line.shipped + quantity, max(0, line.missed - quantity)
        changed_lines.append(replace(line, shipped=shipped, unheld=line.unheld - quantity, missed=missed))
    draft.set_lines(changed_lines)


def _recover_replacement(draft: Draft, shipment: Shipment) -> None:
    """Clear the reminder about a lost replacement. Raises `Problem` `order_state` after a refund or resend."""
    later_parcels = [parcel for parcel in draft.shipments.values() if parcel.number > shipment.number]
    resent = {item.sku for parcel in later_parcels if not parcel.has_failed for item in parcel.replacements}
    replaceable = grant_totals(draft).replaceable_units()
    for item in shipment.replacements:
        if item.quantity > replaceable[item.sku] or item.sku in resent:
            detail = f"{item.sku} was refunded or reshipped: if this parcel comes back, mark it as returned to sender"
            raise Problem("order_state", detail)
    if not any(parcel.replacements and parcel.has_failed for parcel in draft.shipments.values()):
        draft.clear_flags(Attention.REPLACEMENT_FAILED)


def request_return(draft: Draft, items: tuple[LineItem, ...], reason: str) -> Return:
    """Open a return request. Raises `Problem`: `order_state`, `not_in_order`, `invalid_body`."""
    order = draft.order
    if order.state not in (OrderState.CONFIRMED, OrderState.COMPLETED):
        raise Problem("order_state", f"An order that is {order.state} is not eligible for returns")
    if order.returns >= RETURNS_MAX:
        raise Problem("order_state", f"An order may have at most {RETURNS_MAX} returns: staff can refund without one")
    if sum(return_.state is ReturnState.REQUESTED for return_ in draft.returns.values()) >= OPEN_RETURNS_MAX:
        raise Problem("order_state", f"{OPEN_RETURNS_MAX} returns are already awaiting a decision: try again later")
    state = RETURN.next(None, ReturnEvent.REQUEST)
    goods = resolve_lines(draft, items, lambda line: line.returnable, "can be returned")
    draft.set_lines(replace(line, returning=line.returning + quantity) for line, quantity in goods)
    number = order.returns + 1
    draft.set(returns=number)
    return draft.put(Return(order.id, number, state, items, reason, draft.now_ms, draft.now_ms))


def approve_return(draft: Draft, number: int, note: str) -> Return:
    """Approve a requested return. Raises `Problem`: `not_found`, `order_state`."""
    return draft.transition_part(draft.find(Return, number), ReturnEvent.APPROVE, note=note)


def reject_return(draft: Draft, number: int, note: str) -> Return:
    """Reject a requested return. Raises `Problem`: `not_found`, `order_state`."""
    rejected = draft.transition_part(draft.find(Return, number), ReturnEvent.REJECT, note=note)
    _remove_from_return(draft, rejected.lines)
    return rejected


def close_return(draft: Draft, number: int, note: str) -> Return:
    """Close an approved return whose remaining units never arrived. They become eligible for a new return.

    Raises `Problem`: `not_found`, `order_state`.
    """
    closed = draft.transition_part(draft.find(Return, number), ReturnEvent.CLOSE, note=note)
    _remove_from_return(draft, closed.awaited_lines)
    return closed


def receive_return(
    draft: Draft,
    number: int,
    received: tuple[LineItem, ...] | None,
    restocked: tuple[LineItem, ...],
    refund_amount: int | None,
    note: str,
    *,
    to_credit: bool = False,
) -> Return:
    """Receive units of an approved return, which stays open until all have arrived.

    `received` defaults to all remaining units. Those not listed in `restocked` are scrapped. `refund_amount` defaults
    to their price, and any excess is goodwill.

    Raises `Problem`: `not_found`, `order_state`, `not_in_order`, `invalid_body`, `refund_amount_required`,
    `amount_too_large`, `too_many_refunds`, and those of `pay_out`.
    """
    return_ = draft.find(Return, number)
    state = RETURN.next(return_.state, ReturnEvent.RECEIVE)
    expected = {item.sku: item.quantity for item in return_.awaited_lines}
    if received is None:
        received = return_.awaited_lines
    arrived = {
        line.sku: quantity
        for line, quantity in resolve_lines(
            draft,
            received,
            lambda line: expected.get(line.sku, 0),
            "are still expected in this return",
            "received",
        )
    }
    if arrived != expected:
        state = RETURN.next(return_.state, ReturnEvent.RECEIVE_PART)
    for line, quantity in resolve_lines(
        draft, restocked, lambda line: arrived.get(line.sku, 0), "arrived", "restocked"
    ):
        draft.restock(line.sku, quantity)
    _infer_deliveries(draft, received)
    before = grant_totals(draft)
    needs_decision = any(before.needs_decision(line) for line, _ in _match_lines(draft, received))
    needs_decision |= replacements.return_needs_amount(draft, before, received)
    _remove_from_return(draft, received, are_returned=True)
    due = grant_totals(draft).due_since(before, replacements.replaced_skus(draft))
    grant_number = return_.grant_number
    if amount := resolve_refund_amount(draft, due, refund_amount, needs_decision=needs_decision):
        check_grant(draft, amount)
        grant = add_grant(draft, GrantOrigin.RETURN, amount, f"return {number}", due, return_number=number)
        grant_number = pay_new_grant(draft, grant.number, to_credit=to_credit).number
    _flag_withdrawn_exchanges(draft)
    if state is return_.state:  # every parcel needs an event, even without a state change
        draft.add_event(f"return.{state}", number=number)
    return draft.put(
        return_,
        state=state,
        note=note,
        received=merge_lines(return_.received, received),
        restocked=merge_lines(return_.restocked, restocked),
        grant_number=grant_number,
    )


def _flag_withdrawn_exchanges(draft: Draft) -> None:
    """Flag the order if units were just received as an exchange, although the customer has withdrawn from them."""
    withdrawn = draft.order.withdrawn_units
    lines = zip(draft.before.order.lines, draft.order.lines, strict=True)
    skus = {line.sku for previous, line in lines if withdrawn[line.sku] and line.deducted > previous.deducted}
    replacements.cancel_deductions(draft, skus)


def _infer_deliveries(draft: Draft, received: tuple[LineItem, ...]) -> None:
    """Mark enough parcels as delivered, oldest first, to account for the returned units."""
    for _, shipment in sorted(draft.shipments.items()):
        undelivered = {
            line.sku for line, count in _match_lines(draft, received) if line.returned + count > line.delivered
        }
        if shipment.state is ShipmentState.SHIPPED and any(item.sku in undelivered for item in shipment.goods):
            _record_delivery(draft, shipment)


def _remove_from_return(draft: Draft, items: tuple[LineItem, ...], *, are_returned: bool = False) -> None:
    """Remove units from an open return, either as received (`are_returned`) or as kept by the customer."""
    draft.set_lines(
        replace(line, returning=line.returning - quantity, returned=line.returned + (quantity if are_returned else 0))
        for line, quantity in _match_lines(draft, items)
    )
    if not any(line.returning for line in draft.order.lines):
        draft.clear_flags(Attention.PICKUP_WITHDRAWN)
