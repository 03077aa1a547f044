"""An order with all its parts, as its page shows it, and the actions that its state allows.

The order service decides whether an action is allowed. The page asks the same tables of states, so that it offers no
button that cannot work.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator

from msgspec import Struct

from services.contracts.addresses import PostalAddress
from services.contracts.orders import (
    EventBody,
    LineItem,
    OrderBody,
    PaymentBody,
    RefundBody,
    RefundOrigin,
    ReturnBody,
    ShipmentBody,
    without,
)
from services.contracts.states import (
    IN_FLIGHT,
    ORDER,
    PAYMENT,
    REFUND,
    RETURN,
    SHIPMENT,
    OrderEvent,
    OrderState,
    PaymentEvent,
    PaymentState,
    RefundEvent,
    RefundState,
    ReturnEvent,
    ReturnState,
    ShipmentEvent,
    ShipmentState,
)
from services.orders.payments.reconciliation_rules import BLOCKS_SHIPPING
from services.pages.backend import ready
from services.pages.visit import Visit
from services.pages.wording import N_
from services.shared.web.paging import Page

_EVENTS_SHOWN = 50  # a usual order has a dozen. A link leads to older ones
_OPEN_RETURNS = (ReturnState.REQUESTED, ReturnState.APPROVED, ReturnState.PARTIALLY_RECEIVED)
Pieces = dict[str, int]  # by SKU


class OrderView(Struct, frozen=True):
    """`attention_codes` is empty for customers."""

    order: OrderBody
    ship_to: PostalAddress | None
    attention_codes: tuple[str, ...]
    payments: list[PaymentBody]
    shipments: list[ShipmentBody]
    returns: list[ReturnBody]
    refunds: list[RefundBody]
    events: Page[EventBody]

    def name_of(self, sku: str) -> str:
        return next((line.name for line in self.order.lines if line.sku == sku), sku)

    @property
    def payment(self) -> PaymentBody | None:
        """The newest attempt to pay."""
        return self.payments[-1] if self.payments else None

    @property
    def is_paying(self) -> bool:
        """Whether the provider works on a payment. A payment that waits for the customer does not count."""
        return self.payment is not None and self.payment.state in IN_FLIGHT - {PaymentState.REQUIRES_ACTION}

    @property
    def is_replacing_card(self) -> bool:
        """Whether the newest payment waits until the provider has ended an earlier one."""
        return any(one.state in IN_FLIGHT for one in self.payments[:-1])

    @property
    def progress(self) -> int:
        """How far the order is: 1 placed, 2 paid, 3 shipped, 4 delivered. 0 if it has ended early."""
        if self.order.state not in (OrderState.CONFIRMED, OrderState.COMPLETED):
            return int(self.order.state is OrderState.PENDING_PAYMENT)
        return {"shipped": 3, "delivered": 4}.get(self.order.fulfilment_status, 2)

    # --- pieces -------------------------------------------------------------------------------------------------------

    @property
    def to_ship(self) -> Pieces:
        return open_pieces(self.order)

    @property
    def returnable(self) -> Pieces:
        pieces = Counter({line.sku: line.delivered - line.returned for line in self.order.lines})
        for one in self.returns:
            pieces -= Counter(self.to_come(one))
        return dict(+pieces)

    @staticmethod
    def to_come(one: ReturnBody) -> Pieces:
        """Return the pieces of an open return that have not arrived."""
        return _pieces(without(one.lines, one.received)) if one.state in _OPEN_RETURNS else {}

    @staticmethod
    def goods(shipment: ShipmentBody) -> Pieces:
        """Return the pieces of a shipment, without the missing ones."""
        return _pieces(without(shipment.lines, shipment.missing))

    # --- actions ------------------------------------------------------------------------------------------------------

    @property
    def may_pay(self) -> bool:
        return ORDER.allows(self.order.state, OrderEvent.PAY) and not self.is_paying

    @property
    def may_cancel(self) -> bool:
        return ORDER.allows(self.order.state, OrderEvent.CANCEL) and not any(one.shipped for one in self.order.lines)

    @property
    def may_change_address(self) -> bool:
        if self.order.state is OrderState.PENDING_PAYMENT:
            return True
        has_failed = any(one.state in (ShipmentState.LOST, ShipmentState.RETURNED_TO_SENDER) for one in self.shipments)
        is_sent = self.ship_to is not None and any(line.shipped for line in self.order.lines)
        return bool(self.to_ship) and (has_failed or not is_sent)

    @property
    def is_blocked(self) -> bool:
        """Whether staff have to look at money that went back, before they may ship."""
        return not BLOCKS_SHIPPING.isdisjoint(self.attention_codes)

    @property
    def may_ship(self) -> bool:
        is_paid = not (self.uncaptured or self.is_blocked or self.is_refunded)
        return bool(self.to_ship) and is_paid and self.ship_to is not None

    @property
    def is_refunded(self) -> bool:
        """Whether all money went back, and not as goodwill. Then goods with a price cannot be shipped."""
        refunds = [one for one in self.refunds if one.state is not RefundState.FAILED]
        if self.refundable or not refunds or refunds[-1].is_goodwill:
            return False
        staying = sum((one.quantity - one.cancelled - one.returned) * one.unit_price for one in self.order.lines)
        has_price = any(line.unit_price for line in self.order.lines if line.sku in self.to_ship)
        return has_price and sum(one.amount for one in refunds if one.is_goodwill) < staying

    @property
    def may_cancel_lines(self) -> bool:
        return bool(self.to_ship) and sum(line.quantity - line.cancelled for line in self.order.lines) > 1

    @property
    def to_capture(self) -> PaymentBody | None:
        """The payment of which staff can capture money now."""
        able = (one for one in self.payments if PAYMENT.allows(one.state, PaymentEvent.CAPTURE))
        return next(able, None) if uncaptured(self.order) else None

    @property
    def uncaptured(self) -> int:
        return uncaptured(self.order)

    @property
    def refundable(self) -> int:
        """The most that can be refunded, in minor units."""
        pending = sum(one.amount for one in self.refunds if one.state is RefundState.PENDING)
        return max(self.order.captured - self.order.refunded - pending, 0)

    def allows(self, part: ShipmentBody | ReturnBody | RefundBody, event: str) -> bool:
        """Return whether the table of a part's states allows an event. `event` is its name there, such as `DELIVER`."""
        if isinstance(part, ShipmentBody):
            if part.state is ShipmentState.LOST and event == "DELIVER":  # unless its goods were replaced or cancelled
                return Counter(self.goods(part)) <= Counter(self.to_ship)
            return SHIPMENT.allows(part.state, ShipmentEvent[event])
        if isinstance(part, ReturnBody):
            return RETURN.allows(part.state, ReturnEvent[event])
        return part.origin is RefundOrigin.SHOP and REFUND.allows(part.state, RefundEvent[event])


def open_pieces(order: OrderBody) -> Pieces:
    """Return the pieces of a confirmed order that are still to be shipped."""
    pieces = {line.sku: line.quantity - line.cancelled - line.shipped for line in order.lines}
    return {sku: count for sku, count in pieces.items() if count and order.state is OrderState.CONFIRMED}


def uncaptured(order: OrderBody) -> int:
    """Return the money of a confirmed order that is still to be captured, in minor units."""
    owed = order.total - sum(line.cancelled * line.unit_price for line in order.lines)
    return max(owed - order.captured, 0) if order.state is OrderState.CONFIRMED else 0


def order_path(visit: Visit, rest: str = "") -> str:
    """Return the path of this page's order in the order service."""
    return f"/v1/orders/{visit.part('id')}{rest}"


async def read_parts(
    visit: Visit, order: OrderBody, ship_to: PostalAddress | None, attention_codes: tuple[str, ...] = ()
) -> OrderView:
    """Return the order with its parts. Parts that it cannot have are not asked for. Raises `Refusal`."""
    get, path = visit.orders.get, order_path(visit)
    older = visit.parameter("starting_after")
    can_have_shipments = order.state not in (OrderState.PENDING_PAYMENT, OrderState.EXPIRED)
    parts = await asyncio.gather(
        get(f"{path}/payments", list[PaymentBody]),
        get(f"{path}/shipments", list[ShipmentBody]) if can_have_shipments else ready([]),
        get(f"{path}/returns", list[ReturnBody]) if order.return_status else ready([]),
        get(f"{path}/refunds", list[RefundBody]) if order.captured else ready([]),
        get(f"{path}/events", Page[EventBody], limit=_EVENTS_SHOWN, starting_after=older),
    )
    return OrderView(order, ship_to, attention_codes, *parts)


def order_changes(visit: Visit) -> AsyncGenerator[None, None]:
    """Yield whenever this page's order has new events."""
    return visit.orders.changes(order_path(visit, "/events/stream"))


async def cancel_order(visit: Visit) -> None:
    await visit.command(order_path(visit, "/cancel"), {"reason": visit.text("reason")})
    visit.say(N_("The order is being cancelled."))


async def change_address(visit: Visit) -> None:
    await visit.command(order_path(visit, "/ship-to"), visit.address())
    visit.say(N_("The delivery address is changed."))


async def request_return(visit: Visit) -> None:
    await visit.command(order_path(visit, "/returns"), {"lines": visit.pieces(), "reason": visit.text("reason")})
    visit.say(N_("The return is requested."))


def _pieces(lines: tuple[LineItem, ...]) -> Pieces:
    return {line.sku: line.quantity for line in lines}
