"""The answers about orders and their parts, as customers and staff see them."""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final

from msgspec import Struct

from services.orders.records import (
    CaptureMode,
    EventRecord,
    LineItem,
    Order,
    OrderLine,
    Part,
    Payment,
    Refund,
    RefundOrigin,
    Return,
    Shipment,
)
from services.orders.states import OrderState, PaymentState, RefundState, ReturnState, ShipmentState
from services.store.ids import Timestamp, timestamp
from services.store.records import body_of, encode
from services.users.addresses import PostalAddress


class PaymentStatus(StrEnum):
    """How far the order is paid. It follows from the authorised, captured and refunded amounts. An order that costs
    nothing is `paid` once it is confirmed."""

    NONE = "none"
    AUTHORISED = "authorised"
    PARTIALLY_PAID = "partially_paid"
    PAID = "paid"
    PARTIALLY_REFUNDED = "partially_refunded"
    REFUNDED = "refunded"


class FulfilmentStatus(StrEnum):
    """How far the order is shipped and delivered. It follows from the quantities of the lines."""

    NONE = "none"
    PARTIAL = "partial"
    SHIPPED = "shipped"
    DELIVERED = "delivered"


class OrderLineBody(Struct, frozen=True):
    """One product in an order. Name and price are those of the moment when the order was placed. `shipped`,
    `delivered`, `cancelled` and `returned` are numbers of pieces."""

    sku: str
    name: str
    quantity: int
    unit_price: int
    total: int
    shipped: int
    delivered: int
    cancelled: int
    returned: int


class OrderBody(Struct, frozen=True):
    """An order. Amounts are in minor units of `currency`. `refunded` does not include pending refunds. `return_status`
    is the state of the newest return."""

    id: int
    number: str
    user_id: int
    state: OrderState
    payment_status: PaymentStatus
    fulfilment_status: FulfilmentStatus
    return_status: ReturnState | None
    currency: str
    lines: tuple[OrderLineBody, ...]
    total: int
    authorised: int
    captured: int
    refunded: int
    created_at: Timestamp
    expires_at: Timestamp | None
    cancel_reason: str | None
    cart_id: int | None


class OrderTotalBody(Struct, frozen=True):
    """An order with only its owner and its total, in minor units."""

    id: int
    user_id: int
    total: int


class StaffOrderBody(Struct, frozen=True):
    """An order with details for staff. `attention_codes` says why staff have to look at it, the oldest reason first.
    `needs_attention` is the newest of these codes. `ship_to` is the delivery address."""

    order: OrderBody
    needs_attention: str | None
    attention_codes: tuple[str, ...]
    ship_to: PostalAddress | None


class PaymentBody(Struct, frozen=True):
    """An attempt to pay an order. In the state `requires_action` the customer has to open `action_url`. `failure` says
    why the attempt failed."""

    order_id: int
    attempt: int
    state: PaymentState
    amount: int
    currency: str
    capture: CaptureMode
    authorised: int
    captured: int
    refunded: int
    action_url: str | None
    failure: str | None
    created_at: Timestamp
    updated_at: Timestamp


class RefundBody(Struct, frozen=True, rename={"attempt": "payment", "is_goodwill": "goodwill"}):
    """Money that goes back to the customer. `payment` is the attempt that is refunded. `note` says how the money of a
    failed refund was given back by other means. `goodwill`: the refund was not for the goods. `origin` says who made
    it: the shop, somebody at the provider, or the customer's bank (a chargeback)."""

    order_id: int
    number: int
    state: RefundState
    amount: int
    currency: str
    reason: str
    attempt: int
    return_number: int | None
    failure: str | None
    note: str | None
    is_goodwill: bool
    origin: RefundOrigin
    created_at: Timestamp
    updated_at: Timestamp


class ShipmentBody(Struct, frozen=True):
    """A parcel. `lines` are the pieces that were sent, and `missing` those that got lost. `reason` says why goods did
    not arrive. `restocked` are the pieces that came back and can be sold again."""

    order_id: int
    number: int
    state: ShipmentState
    lines: tuple[LineItem, ...]
    carrier: str
    tracking: str
    reason: str | None
    missing: tuple[LineItem, ...]
    restocked: tuple[LineItem, ...]
    created_at: Timestamp
    updated_at: Timestamp


class ReturnBody(Struct, frozen=True, rename={"arrived": "received", "refund_number": "refund"}):
    """Goods that a customer sends back. `lines` are the pieces that the customer announced, and `received` those that
    arrived. `restocked` are those that can be sold again; the others were scrapped. `refund` is the number of the
    newest refund for the return."""

    order_id: int
    number: int
    state: ReturnState
    lines: tuple[LineItem, ...]
    reason: str
    note: str | None
    arrived: tuple[LineItem, ...]
    restocked: tuple[LineItem, ...]
    refund_number: int | None
    created_at: Timestamp
    updated_at: Timestamp


class NoteBody(Struct, frozen=True):
    """A note of staff on an order. `user_id` is its author."""

    number: int
    text: str
    user_id: int
    created_at: Timestamp


class EventBody(Struct, frozen=True):
    """Something that happened to an order. `type` names the thing and its new state: `payment.authorised`. `actor` is
    the user who gave the command. Only staff see it, in lists."""

    seq: int
    type: str
    at: Timestamp
    data: dict[str, Any]
    actor: int | None = None


def payment_status(order: Order) -> PaymentStatus:
    given_back = order.refunded - order.refunds_pending
    if not order.captured:
        if order.state in (OrderState.CONFIRMED, OrderState.COMPLETED) and order.owed == 0:
            return PaymentStatus.PAID  # it costs nothing, perhaps because lines were cancelled
        return PaymentStatus.AUTHORISED if order.authorised else PaymentStatus.NONE
    if given_back:
        return PaymentStatus.REFUNDED if given_back >= order.captured else PaymentStatus.PARTIALLY_REFUNDED
    return PaymentStatus.PAID if order.captured >= order.owed else PaymentStatus.PARTIALLY_PAID


def fulfilment_status(lines: tuple[OrderLine, ...]) -> FulfilmentStatus:
    shipped = sum(line.shipped for line in lines)
    if not shipped:
        return FulfilmentStatus.NONE
    if any(line.open for line in lines):
        return FulfilmentStatus.PARTIAL
    return FulfilmentStatus.DELIVERED if shipped == sum(line.delivered for line in lines) else FulfilmentStatus.SHIPPED


def order_of(order: Order) -> OrderBody:
    return OrderBody(
        id=order.id,
        number=order.number,
        user_id=order.user_id,
        state=order.state,
        payment_status=payment_status(order),
        fulfilment_status=fulfilment_status(order.lines),
        return_status=order.return_status,
        currency=order.currency,
        lines=tuple(
            OrderLineBody(
                line.sku,
                line.name,
                line.quantity,
                line.unit_price,
                line.total,
                line.shipped,
                line.delivered,
                line.cancelled,
                line.returned,
            )
            for line in order.lines
        ),
        total=order.total,
        authorised=order.authorised,
        captured=order.captured,
        refunded=order.refunded - order.refunds_pending,
        created_at=timestamp(order.created_ms),
        expires_at=timestamp(order.expires_ms) if order.state is OrderState.PENDING_PAYMENT else None,
        cancel_reason=order.cancel_reason or None,
        cart_id=order.cart_id or None,
    )


def order_body(order: Order) -> bytes:
    return encode(order_of(order))


def placed_body(order: Order, expires_ms: int) -> bytes:
    """Return the body that `order_body` returned when the order was placed, whatever has happened to it since.

    `expires_ms` is the time to pay that the order had then. The other fields that are used here never change."""
    lines = [
        OrderLineBody(one.sku, one.name, one.quantity, one.unit_price, one.total, 0, 0, 0, 0) for one in order.lines
    ]
    # With more than 15 named arguments, Python would first build a dict of them.
    body = OrderBody(
        order.id,
        order.number,
        order.user_id,
        order.first_state,
        payment_status=PaymentStatus.NONE if order.total else PaymentStatus.PAID,
        fulfilment_status=FulfilmentStatus.NONE,
        currency=order.currency,
        lines=tuple(lines),
        total=order.total,
        created_at=timestamp(order.created_ms),
        expires_at=timestamp(expires_ms) if order.total else None,
        cart_id=order.cart_id or None,
        return_status=None, authorised=0, captured=0, refunded=0, cancel_reason=None,
    )  # fmt: skip
    return encode(body)


_PARTS: Final[dict[type[Part], type[Struct]]] = {
    Payment: PaymentBody, Refund: RefundBody, Shipment: ShipmentBody, Return: ReturnBody,
}  # fmt: skip


def part_body(part: Part) -> Struct:
    return body_of(_PARTS[type(part)], part)


def event_of(event: EventRecord, *, for_staff: bool = False) -> EventBody:
    actor = event.actor or None if for_staff else None
    return EventBody(event.seq, event.type, timestamp(event.at_ms), event.data, actor)
