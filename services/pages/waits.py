"""Says what an order waits for, and whose turn it is."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

from msgspec import Struct

from services.contracts.orders import OrderBody, PaymentFlow, PaymentStatus, ShippingHold
from services.contracts.prices import price_without
from services.contracts.states import OrderState, PaymentState, RefundState, ReturnState, ShipmentState
from services.pages.order_view import OrderView
from services.pages.reader import Reader
from services.pages.wording import N_

Party = Literal["customer", "shop", "provider", "carrier"]
_WAITS_FOR_GOODS = (ReturnState.APPROVED, ReturnState.PARTIALLY_RECEIVED)
# By whether the carrier is known, and whether the tracking number is.
_ON_ITS_WAY = {
    (True, True): N_("A parcel is on its way with %(carrier)s. Its tracking number is %(tracking)s."),
    (True, False): N_("A parcel is on its way with %(carrier)s."),
    (False, True): N_("A parcel is on its way. Its tracking number is %(tracking)s."),
    (False, False): N_("A parcel is on its way."),
}


class Wait(Struct, frozen=True):
    """One thing that has to happen. `party` is the one who has to do it. `text` is in the reader's language."""

    party: Party
    text: str


def _to_ship(order: OrderBody) -> int:
    """Return how many pieces of a confirmed order are not shipped yet."""
    pieces = sum(line.quantity - line.cancelled - line.shipped for line in order.lines)
    return pieces if order.state is OrderState.CONFIRMED else 0


def owed(order: OrderBody) -> int:
    """Return the price of the pieces that were not cancelled, with shipping, in minor units."""
    return price_without(order.total, [(line, line.cancelled) for line in order.lines])


def _waits_for_capture(order: OrderBody) -> bool:
    return order.state is OrderState.CONFIRMED and order.captured < owed(order) and not _waits_for_cash(order)


def _waits_for_cash(order: OrderBody) -> bool:
    return order.payment_status is PaymentStatus.DUE_ON_DELIVERY


def in_short(order: OrderBody) -> str:
    """Return a message for a list: the first thing that the order waits for. It is empty if there is nothing."""
    if order.state is OrderState.PENDING_PAYMENT:
        return N_("Payment")
    if order.state is OrderState.CANCELLING:
        return N_("Release of the money")
    if order.return_status is ReturnState.REQUESTED:
        return N_("Decision on a return")
    if _waits_for_capture(order):
        return N_("Capture of the money")
    if _to_ship(order):
        return N_("Shipment or cancellation") if order.refunded >= order.captured > 0 else N_("Shipment")
    if order.return_status in _WAITS_FOR_GOODS:
        return N_("Returned goods")
    if any(line.shipped > line.delivered for line in order.lines):
        return N_("Delivery")
    return N_("Payment") if _waits_for_cash(order) else ""


def in_full(view: OrderView, reader: Reader) -> list[Wait]:
    """Return all that the order waits for."""
    return [Wait(party, reader.text(message, **values)) for party, message, values in _waits(view, reader)]


def _waits(view: OrderView, reader: Reader) -> Iterator[tuple[Party, str, dict[str, object]]]:
    order, payment, to_ship = view.order, view.payment, _to_ship(view.order)
    until: dict[str, object] = {"time": reader.deadline(order.expires_at) if order.expires_at else ""}
    if payment is not None and payment.state is PaymentState.UNKNOWN:
        yield "provider", N_("The payment provider has not answered. We keep asking, and never charge twice."), {}
    elif payment is not None and payment.state is PaymentState.VOIDING:
        yield "provider", N_("The payment provider is releasing the money that it holds."), {}
    elif view.is_paying:
        yield "provider", N_("The payment provider is working on the payment. This usually takes a moment."), {}
    elif order.expires_at and payment is not None and payment.instructions and payment.flow is PaymentFlow.TRANSFER:
        yield "customer", N_("The bank transfer has not arrived yet. The goods are reserved until %(time)s."), until
    elif order.expires_at and view.waiting_flow is PaymentFlow.TOKEN:
        yield "customer", N_("The bank needs a confirmation. The goods are reserved until %(time)s."), until
    elif order.expires_at:
        yield "customer", N_("The order is not paid yet. The goods are reserved until %(time)s."), until
    elif _waits_for_capture(order) and order.captured:
        yield "shop", N_("The order is paid only in part. The shop has to settle that before it ships."), {}
    elif _waits_for_capture(order):
        yield "shop", N_("The bank holds the money. The shop has to capture it before it ships."), {}
    elif to_ship and view.ship_to is None:
        yield "customer", N_("The order needs a delivery address before it can be shipped."), {}
    elif to_ship and view.shipping_hold is ShippingHold.HELD:
        yield "shop", N_("The order is on hold. Release it, or cancel it."), {}
    elif to_ship and view.shipping_hold is ShippingHold.DISPUTED:
        yield "shop", N_("The payment was disputed at the bank, so the goods are not shipped."), {}
    elif to_ship and view.shipping_hold is ShippingHold.REFUNDED:
        yield "shop", N_("Refunded goods cannot be shipped. The shop has to cancel them."), {}
    elif to_ship and any(one.missing or one.state is ShipmentState.LOST for one in view.shipments):
        count: dict[str, object] = {"count": to_ship}
        yield "shop", N_("Pieces to ship: %(count)s. If a lost piece is out of stock, the shop cancels it."), count
    elif to_ship:
        yield "shop", N_("The goods have to be packed and shipped."), {}
    if _waits_for_cash(order):  # staff need the amount before they ship, and the customer before the parcel comes
        cash: dict[str, object] = {"amount": reader.money(owed(order), order.currency)}
        yield "carrier", N_("The carrier collects %(amount)s on delivery, and hands it to the shop."), cash
    if view.disputes and view.disputes.open:
        disputed: dict[str, object] = {"amount": reader.money(view.disputes.open, order.currency)}
        yield "provider", N_("The bank has not decided the dispute about %(amount)s yet."), disputed
    for shipment in view.shipments:
        if shipment.state is ShipmentState.SHIPPED:
            values: dict[str, object] = {"carrier": shipment.carrier, "tracking": shipment.tracking}
            yield "carrier", _ON_ITS_WAY[bool(shipment.carrier), bool(shipment.tracking)], values
    for one in view.returns:
        if one.state is ReturnState.REQUESTED:
            yield "shop", N_("The shop has to approve or reject a request (return %(number)s)."), {"number": one.number}
        elif one.state in _WAITS_FOR_GOODS:
            yield (
                "customer",
                N_("The goods have to be sent back to the shop (return %(number)s)."),
                {"number": one.number},
            )
    for refund in view.refunds:
        amount: dict[str, object] = {"amount": reader.money(refund.amount, refund.currency)}
        if refund.state is RefundState.PENDING and refund.number in view.owed_refunds:
            yield "shop", N_("The shop has to send %(amount)s back."), amount
        elif refund.state is RefundState.PENDING:
            yield "provider", N_("%(amount)s is being sent back through the payment provider."), amount
        elif refund.number in view.owed_refunds:
            yield "shop", N_("A refund of %(amount)s has failed. The shop has to pay it in another way."), amount
