"""Endpoints of shipments and returns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Final

from aiohttp import web
from msgspec import Meta, Struct

import kvstore
from services.contracts.order_inputs import LineItemInput
from services.contracts.orders import LINES_BYTES_MAX, LINES_MAX, LineItem, OrderBody, ReturnBody, ShipmentBody
from services.orders.api.orders import LineItems, line_items
from services.orders.api.payments import Number
from services.orders.fulfilment.blocked_customers import block, block_keys
from services.orders.order.contacts import read_ship_to
from services.orders.order.order_store import OrderStore
from services.orders.providers.provider import AMOUNT_MAX
from services.orders.records.orders import Return, Shipment
from services.orders.records.restores import read_restore
from services.orders.rules import fulfilment_rules
from services.orders.rules.actions import to_pack
from services.orders.rules.bodies import order_body, part_body, visible
from services.orders.rules.draft import Draft
from services.shared.api.endpoints import Access, Call, Condition, get, post
from services.shared.api.etags import etag_response
from services.shared.auth.tokens import Role, Scope
from services.shared.http.bodies import Name, RequestBody, Text
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.audit_log import Change
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import Id
from services.shared.store.records import encode, revision_of

_RESTORED: Final = "The shop was restored from a backup: an admin has to confirm that first"


class HandoverBody(Struct, frozen=True):
    """The units to pack."""

    lines: tuple[LineItem, ...]


class TrackingInput(RequestBody, frozen=True):
    """The carrier of a parcel, and the carrier's tracking number. Leave out what is not known."""

    carrier: Name | None = None
    tracking: Name | None = None


class ShipmentInput(TrackingInput, frozen=True):
    """The units in a parcel, its carrier, and the carrier's tracking number. Without `lines`, the parcel has all
    units that are still to be shipped. With `has_left`, an admin records a parcel that a restore has made the shop
    forget."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: LineItems | None = None
    has_left: bool = False


class ReplacementInput(TrackingInput, frozen=True, kw_only=True):
    """The delivered units to replace, the carrier, and the carrier's tracking number."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: LineItems


class ReturnInput(RequestBody, frozen=True):
    """The units that the customer wants to return, and why."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: LineItems
    reason: Text


class LossInput(RequestBody, frozen=True):
    """A loss. `lines` are the missing units. Without `lines`, the whole shipment is lost."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    reason: Text
    lines: LineItems | None = None


class TakeBackInput(RequestBody, frozen=True):
    """A shipment that came back. `restocked` are the units that can be sold again; the others are scrapped."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    reason: Text
    restocked: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()


class DecisionInput(RequestBody, frozen=True):
    """A note about the decision on a return."""

    note: Text


class ReceiptInput(RequestBody, frozen=True):
    """Returned goods that arrived. `received` are the units that arrived now; without it, all announced units
    arrived. The others can be received later. `restocked` are those of them that can be sold again; the others are
    scrapped. `refund_amount` is the amount to refund, or 0 for nothing. Without it, the price of the units is
    refunded. It is required if staff have refunded these products before. `to_credit` refunds to store credit."""

    bytes_max: ClassVar[int] = 2 * LINES_BYTES_MAX  # it names each line twice

    note: Text | None = None
    received: LineItems | None = None
    restocked: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()
    refund_amount: Annotated[int, Meta(ge=0, le=AMOUNT_MAX)] | None = None
    to_credit: bool = False


class FulfilmentEndpoints:
    def __init__(self, store: kvstore.Client, orders: OrderStore) -> None:
        self._store = store
        self._orders = orders

    @post(
        "/v1/orders/{id}/shipments",
        {201: ShipmentBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "not_in_order", "not_paid", "order_held", "no_delivery_address", "insufficient_stock"),
    )
    async def ship_order(self, call: Call, id: Id, body: ShipmentInput) -> Response:
        """Ship lines of an order, or parts of them

        The order needs a delivery address. Use this also to replace the goods of a lost parcel: the new units are
        taken from the stock on hand.
        """
        restore = await read_restore(self._store)

        def ship(draft: Draft) -> Shipment:
            if restore.is_open and not (body.has_left and call.caller.role is Role.ADMIN):
                raise Problem("order_held", _RESTORED)
            rest = tuple(LineItem(line.sku, line.open) for line in draft.order.lines if line.open)
            items = rest if body.lines is None else line_items(draft, body.lines)
            if not items:
                raise Problem("order_state", "Nothing of this order is left to ship")
            return fulfilment_rules.ship(draft, items, body.carrier or "", body.tracking or "", restore.is_open)

        return await self._orders.change(call.command, call.caller, id, ship)

    @post(
        "/v1/orders/{id}/hand-over",
        {200: HandoverBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def hand_over_order(self, call: Call, id: Id) -> Response:
        """Record that the warehouse has an order

        Call this before packing. Afterwards, a customer's cancellation or withdrawal waits for staff, because the
        parcel may have left. Packing slips and the shipping export record the same.
        """
        restore = await read_restore(self._store)

        def hand_over(draft: Draft) -> Response:
            if not (lines := to_pack(draft.before, draft.now_ms, restore)):
                raise Problem("order_state", "Nothing of this order can be shipped now: do not pack it")
            fulfilment_rules.hand_over(draft)
            return Response(200, encode(HandoverBody(lines)))

        return await self._orders.change(call.command, call.caller, id, hand_over)

    @post(
        "/v1/orders/{id}/replacements",
        {201: ShipmentBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "not_in_order", "order_held", "no_delivery_address", "insufficient_stock"),
    )
    async def send_replacement(self, call: Call, id: Id, body: ReplacementInput) -> Response:
        """Send a free replacement for delivered units

        It is taken from the stock on hand. The order's lines, money and invoice do not change.
        """
        restore = await read_restore(self._store)

        def send(draft: Draft) -> Shipment:
            if restore.is_open:
                raise Problem("order_held", _RESTORED)
            items = line_items(draft, body.lines)
            return fulfilment_rules.send_replacement(draft, items, body.carrier or "", body.tracking or "")

        return await self._orders.change(call.command, call.caller, id, send)

    @post(
        "/v1/orders/{id}/hold",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def hold_order(self, call: Call, id: Id) -> Response:
        """Put an order on hold

        It leaves the packing list, and cannot be shipped until it is released. The customer is not told.
        """
        return await self._orders.change(call.command, call.caller, id, fulfilment_rules.hold_by_hand)

    @post(
        "/v1/orders/{id}/release",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "insufficient_stock"),
    )
    async def release_order(self, call: Call, id: Id) -> Response:
        """Release an order that is on hold

        This ends the hold for all its reasons. Only admins may release their own order. Unreserved cash on delivery
        takes its goods now. If they are gone, nothing changes.
        """
        return await self._orders.change(call.command, call.caller, id, fulfilment_rules.release)

    @post(
        "/v1/orders/{id}/block-email", {200: OrderBody}, access=Access.ADMIN, idempotent=True, problems=("order_state",)
    )
    async def block_email(self, call: Call, id: Id) -> Response:
        """Block the email of an order

        This is how a guest is blocked. All open and future orders with this mailbox are put on hold.
        """
        return await self._change_block(call, id, is_blocked=True)

    @post(
        "/v1/orders/{id}/unblock-email",
        {200: OrderBody},
        access=Access.ADMIN,
        idempotent=True,
        problems=("order_state",),
    )
    async def unblock_email(self, call: Call, id: Id) -> Response:
        """Unblock the email of an order

        New orders with this mailbox are no longer put on hold, also if a blocked account has it. Holds stay.
        """
        return await self._change_block(call, id, is_blocked=False)

    async def _change_block(self, call: Call, order_id: int, *, is_blocked: bool) -> Response:
        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            order = (await self._orders.read_for(call.caller, order_id)).order
            keys = await block_keys(self._store, await read_ship_to(self._store, order_id))
            if not keys:
                raise Problem("order_state", "The order has no email")
            stored = await self._store.get(keys[0])
            writes: Sequence[kvstore.Operation] = block(keys[0], stored) if is_blocked else [kvstore.Delete(keys[0])]
            unchanged = kvstore.unchanged(keys[0], revision_of(stored))
            return Attempt(Response(200, order_body(order)), [unchanged], writes, change=Change((order.user_id,)))

        return await call.command.run(self._store, prepare)

    @post(
        "/v1/orders/{id}/shipments/{number}/tracking",
        {200: ShipmentBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("customer_erased",),
    )
    async def change_tracking(self, call: Call, id: Id, number: Number, body: TrackingInput) -> Response:
        """Set or correct the carrier and the tracking number of a shipment

        Both are replaced. If that changes a parcel that is on its way and has a number, the customer gets its email
        again.
        """
        rule = fulfilment_rules.change_tracking
        return await self._orders.change(
            call.command, call.caller, id, rule, number, body.carrier or "", body.tracking or ""
        )

    @get("/v1/orders/{id}/shipments", {200: list[ShipmentBody]}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def list_shipments(self, call: Call, id: Id) -> web.Response:
        """List an order's shipments, the oldest first"""
        found = await self._orders.read_for(call.caller, id)
        shown = (visible(one, is_staff=call.caller.is_staff) for one in found.shipments.values())
        return json_response(encode(list(map(part_body, shown))))

    @get(
        "/v1/orders/{id}/shipments/{number}",
        {200: ShipmentBody, 304: None},
        access=Access.SIGNED_IN,
        scope=Scope.READ_ORDERS,
    )
    async def read_shipment(self, call: Call, id: Id, number: Number) -> web.Response:
        """Read a shipment"""
        return etag_response(call.request, *await self._orders.read_part_for(call.caller, id, Shipment, number))

    @post(
        "/v1/orders/{id}/shipments/{number}/deliver",
        {200: ShipmentBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def deliver_shipment(self, call: Call, id: Id, number: Number) -> Response:
        """Mark a shipment as delivered"""
        return await self._orders.change(call.command, call.caller, id, fulfilment_rules.deliver, number)

    @post(
        "/v1/orders/{id}/shipments/{number}/lose",
        {200: ShipmentBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "not_in_order"),
    )
    async def lose_shipment(self, call: Call, id: Id, number: Number, body: LossInput) -> Response:
        """Mark a shipment as lost, or a part of it

        The lost goods are written off. Then ship the order's lines again, or cancel them to refund their price.
        """

        def lose(draft: Draft) -> Shipment:
            lost = None if body.lines is None else line_items(draft, body.lines)
            return fulfilment_rules.lose(draft, number, lost, body.reason)

        return await self._orders.change(call.command, call.caller, id, lose)

    @post(
        "/v1/orders/{id}/shipments/{number}/take-back",
        {200: ShipmentBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "not_in_order"),
    )
    async def take_back_shipment(self, call: Call, id: Id, number: Number, body: TakeBackInput) -> Response:
        """Receive a shipment that came back undelivered

        Then ship the order's lines again, perhaps to another address, or cancel them to refund their price.
        """

        def take_back(draft: Draft) -> Shipment:
            return fulfilment_rules.take_back(draft, number, line_items(draft, body.restocked), body.reason)

        return await self._orders.change(call.command, call.caller, id, take_back)

    @post(
        "/v1/orders/{id}/returns",
        {201: ReturnBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state", "not_in_order"),
    )
    async def request_return(self, call: Call, id: Id, body: ReturnInput) -> Response:
        """Request a return of shipped goods

        Their parcel need not be marked as delivered. That happens when the goods are received.
        """

        def request(draft: Draft) -> Return:
            return fulfilment_rules.request_return(draft, line_items(draft, body.lines), body.reason)

        return await self._orders.change(call.command, call.caller, id, request)

    @get("/v1/orders/{id}/returns", {200: list[ReturnBody]}, access=Access.SIGNED_IN)
    async def list_returns(self, call: Call, id: Id) -> web.Response:
        """List an order's returns, the oldest first"""
        found = await self._orders.read_for(call.caller, id)
        shown = (visible(one, is_staff=call.caller.is_staff) for one in found.returns.values())
        return json_response(encode(list(map(part_body, shown))))

    @get("/v1/orders/{id}/returns/{number}", {200: ReturnBody, 304: None}, access=Access.SIGNED_IN)
    async def read_return(self, call: Call, id: Id, number: Number) -> web.Response:
        """Read a return"""
        return etag_response(call.request, *await self._orders.read_part_for(call.caller, id, Return, number))

    @post(
        "/v1/orders/{id}/returns/{number}/approve",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def approve_return(self, call: Call, id: Id, number: Number, body: DecisionInput) -> Response:
        """Approve a return

        The customer may send the goods then.
        """
        return await self._orders.change(
            call.command, call.caller, id, fulfilment_rules.approve_return, number, body.note
        )

    @post(
        "/v1/orders/{id}/returns/{number}/reject",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def reject_return(self, call: Call, id: Id, number: Number, body: DecisionInput) -> Response:
        """Reject a return"""
        return await self._orders.change(
            call.command, call.caller, id, fulfilment_rules.reject_return, number, body.note
        )

    @post(
        "/v1/orders/{id}/returns/{number}/receive",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=(
            "order_state",
            "not_in_order",
            "amount_too_large",
            "too_many_refunds",
            "refund_amount_required",
            "customer_erased",
            "payment_method_unavailable",
        ),
    )
    async def receive_return(self, call: Call, id: Id, number: Number, body: ReceiptInput) -> Response:
        """Receive returned goods, and refund them

        If only some of the goods have arrived, the return stays open for the others.
        """

        def receive(draft: Draft) -> Return:
            arrived = None if body.received is None else line_items(draft, body.received)
            restocked = line_items(draft, body.restocked)
            return fulfilment_rules.receive_return(
                draft, number, arrived, restocked, body.refund_amount, body.note or "", to_credit=body.to_credit
            )

        return await self._orders.change(call.command, call.caller, id, receive)

    @post(
        "/v1/orders/{id}/returns/{number}/close",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def close_return(self, call: Call, id: Id, number: Number, body: DecisionInput) -> Response:
        """Close a return of which goods never arrived

        The missing units are not refunded. The customer may request another return of them.
        """
        return await self._orders.change(
            call.command, call.caller, id, fulfilment_rules.close_return, number, body.note
        )
