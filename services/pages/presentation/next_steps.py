"""Describe an order's pending steps. The order service determines the steps and who must take them."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from services.contracts.orders import OrderBody, Party, PaymentFlow, PaymentStatus, ShippingHold, Step, Turn
from services.contracts.prices import remaining_total
from services.contracts.states import GrantState, OrderState, PaymentState, ReturnState, ShipmentState
from services.pages.presentation.order_view import OrderView
from services.pages.presentation.wording import N_
from services.pages.visitor.localization import Reader

_Message = tuple[str, dict[str, object]]  # an untranslated text and the values of its placeholders

_AWAITING_GOODS = (ReturnState.APPROVED, ReturnState.PARTIALLY_RECEIVED)
# Keyed by (carrier is known, tracking number is known).
_IN_TRANSIT_MESSAGES = {
    (True, True): N_("A parcel is on its way with %(carrier)s. Its tracking number is %(tracking)s."),
    (True, False): N_("A parcel is on its way with %(carrier)s."),
    (False, True): N_("A parcel is on its way. Its tracking number is %(tracking)s."),
    (False, False): N_("A parcel is on its way."),
}


class PendingStep(Struct, frozen=True):
    party: Party
    text: str


def _unshipped_units(order: OrderBody) -> int:
    units = sum(line.quantity - line.cancelled - line.shipped for line in order.lines)
    return units if order.state is OrderState.CONFIRMED else 0


def owed(order: OrderBody) -> int:
    """Return the order total less cancelled items, in minor units. It includes shipping."""
    return remaining_total(order.total, [(line, line.cancelled) for line in order.lines])


def _is_awaiting_capture(order: OrderBody) -> bool:
    return order.state is OrderState.CONFIRMED and order.captured < owed(order) and not _is_awaiting_cash(order)


def _is_awaiting_cash(order: OrderBody) -> bool:
    return order.payment_status is PaymentStatus.DUE_ON_DELIVERY


def next_step_label(order: OrderBody) -> str:
    """Return an untranslated label for the order's first pending step, or an empty string."""
    if order.state is OrderState.PENDING_PAYMENT:
        return N_("Payment") if order.expires_at else N_("Shipment")
    if order.state is OrderState.CANCELLING:
        return N_("Payment release")
    if order.return_status is ReturnState.REQUESTED:
        return N_("Return approval")
    if _is_awaiting_capture(order):
        return N_("Payment capture")
    if _unshipped_units(order):
        return N_("Shipment or cancellation") if order.refunded >= order.captured > 0 else N_("Shipment")
    if order.return_status in _AWAITING_GOODS:
        return N_("Returned goods")
    if any(line.shipped > line.delivered for line in order.lines):
        return N_("Delivery")
    return N_("Payment") if _is_awaiting_cash(order) else ""


def pending_steps(view: OrderView, reader: Reader) -> list[PendingStep]:
    return [
        PendingStep(party, reader.text(message, **values)) for party, message, values in _step_messages(view, reader)
    ]


def _step_messages(view: OrderView, reader: Reader) -> Iterator[tuple[Party, str, dict[str, object]]]:
    for pending in view.turns:
        if view.shipping_hold is ShippingHold.RESTORED and pending.step in (Step.TRANSFER, Step.PAY):
            yield (
                Party.SHOP,
                N_("We are checking payments after a technical problem. If you have already paid, do not pay again."),
                {},
            )
        elif pending.step.party is Party.CARRIER and view.order.quote.is_pickup:
            yield Party.CUSTOMER, *_step_message(view, reader, pending)
        else:
            yield pending.step.party, *_step_message(view, reader, pending)
    if view.disputes and view.disputes.open:
        disputed: dict[str, object] = {"amount": reader.money(view.disputes.open, view.order.currency)}
        yield Party.PROVIDER, N_("The bank is still reviewing the dispute over %(amount)s."), disputed
    if held_amount := sum(grant.outstanding for grant in view.grants if grant.state is GrantState.APPROVED):
        amount: dict[str, object] = {"amount": reader.money(held_amount, view.order.currency)}
        yield Party.PROVIDER, N_("A refund of %(amount)s is on hold until the dispute is resolved."), amount


def _step_message(view: OrderView, reader: Reader, pending: Turn) -> _Message:
    order = view.order
    match pending.step:
        case Step.TRANSFER | Step.PAY:
            return _payment_due_message(view, reader, pending.step)
        case Step.PROCESS_PAYMENT:
            return _processing_message(view.payment.state if view.payment else None)
        case Step.CAPTURE:
            return _capture_message(order)
        case Step.RESTOCK:
            return N_("Payment received. The order will ship once the items are back in stock."), {}
        case Step.GIVE_ADDRESS:
            return N_("The order needs a delivery address before it can be shipped."), {}
        case Step.SHIP:
            return _shipping_message(view)
        case Step.DELIVER:
            return _delivery_message(view, pending)
        case Step.COLLECT_CASH:
            return _cash_message(order, reader)
        case Step.DECIDE_RETURN:
            return N_("Return %(number)s is awaiting approval."), {"number": pending.number}
        case Step.SEND_GOODS_BACK if order.quote.is_pickup:
            return N_("If you have collected these items, please bring them back. Otherwise, no action is needed."), {}
        case Step.SEND_GOODS_BACK:
            return N_("The items in return %(number)s need to be sent back."), {"number": pending.number}
        case Step.SEND_REFUND:
            due = next(grant.outstanding for grant in view.grants if grant.number == pending.number)
            return N_("A refund of %(amount)s is pending."), {"amount": reader.money(due, order.currency)}
        case Step.PROCESS_REFUND:
            return _refund_message(view, reader, pending)


def _payment_due_message(view: OrderView, reader: Reader, step: Step) -> _Message:
    order = view.order
    deadline: dict[str, object] = {"time": reader.deadline(order.expires_at) if order.expires_at else ""}
    if order.is_unreserved:
        return N_("Payment is due by %(time)s. The items are not reserved."), deadline
    if step is Step.TRANSFER:
        return N_("The bank transfer has not arrived yet. The items are reserved until %(time)s."), deadline
    if view.waiting_flow is PaymentFlow.TOKEN:
        return N_("The payment must be confirmed with the bank. The items are reserved until %(time)s."), deadline
    return N_("The order is awaiting payment. The items are reserved until %(time)s."), deadline


def _processing_message(state: PaymentState | None) -> _Message:
    if state is PaymentState.UNKNOWN:
        return N_("We are still waiting for the payment provider. The order will not be charged twice."), {}
    if state is PaymentState.VOIDING:
        return N_("The payment authorisation is being released."), {}
    return N_("The payment is being processed. This usually takes a moment."), {}


def _capture_message(order: OrderBody) -> _Message:
    if order.captured:
        return N_("The order is only partially paid. This must be resolved before shipping."), {}
    return N_("The payment is authorised and will be captured before shipping."), {}


def _shipping_message(view: OrderView) -> _Message:
    order = view.order
    if order.is_unreserved:
        return N_("The items are not reserved until the shop has accepted the order."), {}
    if order.may_have_left and any(withdrawal.state == "open" for withdrawal in view.withdrawals):
        return N_("We are checking whether the parcel can still be stopped."), {}
    if view.shipping_hold is ShippingHold.RESTORED:
        return N_("Shipping is paused because the shop was restored from a backup."), {}
    if view.shipping_hold is ShippingHold.HELD:
        return N_("The order is on hold. Release the hold or cancel the order."), {}
    if view.shipping_hold is ShippingHold.DISPUTED:
        return N_("Shipping is on hold because the payment was disputed."), {}
    if view.shipping_hold is ShippingHold.REFUNDED:
        return N_("Refunded items cannot be shipped and need to be cancelled."), {}
    if any(shipment.missing or shipment.state is ShipmentState.LOST for shipment in view.shipments):
        count: dict[str, object] = {"count": _unshipped_units(order)}
        return N_("Items to ship: %(count)s. Lost items that are out of stock will be cancelled."), count
    if order.quote.is_pickup:
        return N_("The order is being prepared for pickup."), {}
    return N_("The order is being prepared for shipment."), {}


def _delivery_message(view: OrderView, pending: Turn) -> _Message:
    if view.order.quote.is_pickup:
        return N_("The order is ready for pickup."), {}
    parcel = next(shipment for shipment in view.shipments if shipment.number == pending.number)
    values: dict[str, object] = {"carrier": parcel.carrier, "tracking": parcel.tracking}
    return _IN_TRANSIT_MESSAGES[bool(parcel.carrier), bool(parcel.tracking)], values


def _cash_message(order: OrderBody, reader: Reader) -> _Message:
    if order.quote.is_pickup:
        return N_("%(amount)s is due at pickup."), {"amount": reader.money(owed(order), order.currency)}
    cash: dict[str, object] = {"amount": reader.money(owed(order), order.currency)}
    return N_("The carrier will collect %(amount)s on delivery."), cash


def _refund_message(view: OrderView, reader: Reader, pending: Turn) -> _Message:
    refund = next(refund for refund in view.refunds if refund.number == pending.number)
    amount = reader.money(refund.amount, view.order.currency)
    if refund.to_credit:
        return N_("%(amount)s is being refunded as store credit."), {"amount": amount}
    return N_("%(amount)s is being refunded to the original payment method."), {"amount": amount}
