"""Endpoints for shipments and returns."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Final, Literal

from aiohttp import web
from msgspec import Meta, Struct

import kvstore
from services.contracts.order_inputs import LineItemInput
from services.contracts.orders import (
    LINES_BYTES_MAX,
    LINES_MAX,
    HoldReason,
    LineItem,
    OrderBody,
    ReturnBody,
    ShipmentBody,
)
from services.contracts.states import OrderState
from services.orders.api.orders import LineItems, line_items
from services.orders.api.payments import Number
from services.orders.fulfilment.blocked_customers import block_keys, block_writes
from services.orders.order.contacts import read_ship_to
from services.orders.order.order_store import OrderStore
from services.orders.providers.methods import PaymentMethods
from services.orders.providers.offline import BankTransfer
from services.orders.providers.provider import AMOUNT_MAX
from services.orders.records.orders import Order, Return, Shipment
from services.orders.records.restores import Restore, read_restore
from services.orders.rules import fulfilment_rules, payment_rules
from services.orders.rules.actions import lines_to_pack
from services.orders.rules.bodies import encode_order_body, part_body, redact_part
from services.orders.rules.draft import Draft
from services.shared.api.endpoints import Access, Call, Condition, get, post
from services.shared.api.etags import etag_response
from services.shared.auth.tokens import Caller, Role, Scope
from services.shared.http.bodies import Name, RequestBody, Text
from services.shared.http.responses import json_response
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import Change
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import Id
from services.shared.store.records import encode, revision_of

_UNCONFIRMED_RESTORE_MESSAGE: Final = "Shipping is paused for a restore or a possible rollback: see /staff/restore"


class HandoverBody(Struct, frozen=True):
    """The units to pack."""

    lines: tuple[LineItem, ...]


class TrackingInput(RequestBody, frozen=True):
    """A parcel's carrier and tracking number. Both are optional."""

    carrier: Name | None = None
    tracking: Name | None = None


class ShipmentInput(TrackingInput, frozen=True):
    """A parcel's contents, carrier and tracking number. `lines` defaults to all unshipped units.

    `has_left` re-enters a shipment or a collected pickup whose record was lost in a restore. If its payment was
    lost too, `payment_reference` records that as a paid bank transfer.
    """

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: LineItems | None = None
    has_left: bool = False
    payment_reference: Text | None = None


class ReplacementInput(TrackingInput, frozen=True, kw_only=True):
    """The delivered units to replace, and the new parcel's carrier and tracking number."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: LineItems


class ReturnInput(RequestBody, frozen=True):
    """The units that the customer wants to return, and why."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    lines: LineItems
    reason: Text


class LossInput(RequestBody, frozen=True):
    """A lost shipment. `lines` lists the missing units, and defaults to the whole shipment."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    reason: Text
    lines: LineItems | None = None


class TakeBackInput(RequestBody, frozen=True):
    """A shipment returned to sender. `restocked` lists the units that can be resold; the rest are scrapped."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    reason: Text
    restocked: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()


class DecisionInput(RequestBody, frozen=True):
    """A note about the decision on a return."""

    note: Text


class ReceiptInput(RequestBody, frozen=True):
    """A receipt of returned goods.

    - `received`: the units that have just arrived, by default all that are expected. The rest can be received later.
    - `restocked`: the received units that can be resold. The rest are scrapped.
    - `refund_amount`: defaults to the price of the units, and may be 0. Required if staff have already issued a refund
      or a replacement for these products, or if shipping would be refunded while the customer may hold a replacement.
    - `to_credit`: refund as store credit.
    """

    bytes_max: ClassVar[int] = 2 * LINES_BYTES_MAX  # each line can appear twice

    note: Text | None = None
    received: LineItems | None = None
    restocked: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()
    refund_amount: Annotated[int, Meta(ge=0, le=AMOUNT_MAX)] | None = None
    to_credit: bool = False


def _may_reenter_shipment(caller: Caller, order: Order, restore: Restore) -> bool:
    """Return whether the caller may use `has_left`: an admin during the review, or staff who are asked about it."""
    if caller.api_key:
        return False
    is_unpaid = order.state is OrderState.PENDING_PAYMENT and restore.has_restored(order.id)
    return is_unpaid or HoldReason.MAY_HAVE_SHIPPED in order.holds or (restore.is_open and caller.role is Role.ADMIN)


class FulfilmentEndpoints:
    def __init__(self, store: kvstore.Client, orders: OrderStore, methods: PaymentMethods) -> None:
        self._store = store
        self._orders = orders
        self._methods = methods

    @post(
        "/v1/orders/{id}/shipments",
        {201: ShipmentBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=(
            "order_state",
            "not_in_order",
            "not_paid",
            "order_held",
            "order_in_doubt",
            "release_needs_online_payment",
            "no_delivery_address",
            "insufficient_stock",
        ),
    )
    async def ship_order(self, call: Call, id: Id, body: ShipmentInput) -> Response:
        """Ship all or part of an order

        The order must have a delivery address. This can also reship the contents of a lost parcel, in which case the
        new units are taken from the stock on hand. Staff can reship a parcel that was returned to sender, which ends
        its hold. An API key must wait until they have released the order.

        `order_in_doubt` means that the order may have shipped before a restore. Staff answer with `has_left`, or with
        `release/may_have_shipped`.
        """
        restore = await read_restore(self._store)

        def ship(draft: Draft) -> Shipment:
            has_left = body.has_left and _may_reenter_shipment(call.caller, draft.order, restore)
            if restore.is_open and not has_left:
                raise Problem("order_held", _UNCONFIRMED_RESTORE_MESSAGE)
            if body.payment_reference is not None:
                if not (has_left and draft.order.state is OrderState.PENDING_PAYMENT):
                    detail = "payment_reference requires has_left, and a restored order that awaits payment"
                    raise field_problem("/payment_reference", "not_combinable", detail)
                payment_rules.mark_lost_payment_paid(draft, BankTransfer("").method, body.payment_reference)
            if call.caller.api_key and HoldReason.UNDELIVERED in draft.order.holds:
                raise Problem("order_held", "The order is on hold: staff must review and release it first")
            unshipped = tuple(LineItem(line.sku, line.open) for line in draft.order.lines if line.open)
            items = unshipped if body.lines is None else line_items(draft, body.lines)
            if not items:
                raise Problem("order_state", "This order has nothing left to ship")
            return fulfilment_rules.ship(draft, items, body.carrier or "", body.tracking or "", has_left)

        return await self._orders.change(call.command, call.caller, id, ship)

    @post(
        "/v1/orders/{id}/hand-over",
        {200: HandoverBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def hand_over_order(self, call: Call, id: Id) -> Response:
        """Hand an order over to the warehouse

        Call this before packing. From then on, staff must review any cancellation or withdrawal by the customer,
        because the parcel may already have been dispatched. Fetching a packing slip or the shipping export has the same
        effect.
        """
        restore = await read_restore(self._store)

        def hand_over(draft: Draft) -> Response:
            if not (lines := lines_to_pack(draft.before, draft.now_ms, restore)):
                raise Problem("order_state", "This order cannot be shipped at the moment: do not pack it")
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

        The units are taken from the stock on hand. The order's lines, amounts and invoice are unchanged. Units that
        were refunded in full cannot be replaced.
        """
        restore = await read_restore(self._store)

        def send(draft: Draft) -> Shipment:
            if restore.is_open:
                raise Problem("order_held", _UNCONFIRMED_RESTORE_MESSAGE)
            items = line_items(draft, body.lines)
            return fulfilment_rules.send_replacement(draft, items, body.carrier or "", body.tracking or "")

        return await self._orders.change(call.command, call.caller, id, send)

    @post(
        "/v1/orders/{id}/hold",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def hold_order(self, call: Call, id: Id) -> Response:
        """Put an order on hold

        The order is removed from the packing list, and cannot be shipped or picked up until it is released. The
        customer is not notified.
        """
        return await self._orders.change(call.command, call.caller, id, fulfilment_rules.hold_manually)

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

        This clears every hold reason except `test_payment` and `may_have_shipped`. Only admins may release their own
        orders. An unreserved cash-on-delivery order is allocated its stock now, and the request fails if there is not
        enough.
        """
        return await self._orders.change(call.command, call.caller, id, fulfilment_rules.release)

    @post(
        "/v1/orders/{id}/release/{reason}",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "forbidden"),
    )
    async def release_order_by_reason(
        self, call: Call, id: Id, reason: Literal["may_have_shipped", "test_payment"]
    ) -> Response:
        """Release a hold by name

        `may_have_shipped` states that the order did not ship before a restore. `test_payment`, which requires an admin,
        lets a test order ship although no money was paid. It remains a test order.
        """
        hold = HoldReason(reason)
        if hold is HoldReason.TEST_PAYMENT and call.caller.role is not Role.ADMIN:
            raise Problem("forbidden", "Only an admin may let a test order ship")
        return await self._orders.change(call.command, call.caller, id, fulfilment_rules.release_named, hold)

    @post(
        "/v1/orders/{id}/block-email", {200: OrderBody}, access=Access.ADMIN, idempotent=True, problems=("order_state",)
    )
    async def block_email(self, call: Call, id: Id) -> Response:
        """Block an order's email address

        Use this to block a guest. All open and future orders from the same mailbox are put on hold.
        """
        return await self._set_blocked(call, id, is_blocked=True)

    @post(
        "/v1/orders/{id}/unblock-email",
        {200: OrderBody},
        access=Access.ADMIN,
        idempotent=True,
        problems=("order_state",),
    )
    async def unblock_email(self, call: Call, id: Id) -> Response:
        """Unblock an order's email address

        New orders from this mailbox are no longer put on hold, even if it belongs to a blocked account. Existing holds
        remain.
        """
        return await self._set_blocked(call, id, is_blocked=False)

    async def _set_blocked(self, call: Call, order_id: int, *, is_blocked: bool) -> Response:
        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            order = (await self._orders.read_for(call.caller, order_id)).order
            keys = await block_keys(self._store, await read_ship_to(self._store, order_id))
            if not keys:
                raise Problem("order_state", "The order has no email address")
            stored = await self._store.get(keys[0])
            writes: Sequence[kvstore.Operation] = (
                block_writes(keys[0], stored) if is_blocked else [kvstore.Delete(keys[0])]
            )
            unchanged = kvstore.unchanged(keys[0], revision_of(stored))
            return Attempt(
                Response(200, encode_order_body(order)), [unchanged], writes, change=Change((order.user_id,))
            )

        return await call.command.run(self._store, prepare)

    @post(
        "/v1/orders/{id}/shipments/{number}/tracking",
        {200: ShipmentBody},
        access=Access.STAFF,
        scope=Scope.SHIP_ORDERS,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("customer_erased",),
    )
    async def change_tracking(self, call: Call, id: Id, number: Number, body: TrackingInput) -> Response:
        """Set or correct a shipment's carrier and tracking number

        Both values are replaced. If they change for a parcel that is in transit and has a tracking number, the customer
        is emailed again.
        """
        rule = fulfilment_rules.change_tracking
        return await self._orders.change(
            call.command, call.caller, id, rule, number, body.carrier or "", body.tracking or ""
        )

    @get("/v1/orders/{id}/shipments", {200: list[ShipmentBody]}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def list_shipments(self, call: Call, id: Id) -> web.Response:
        """List an order's shipments, oldest first"""
        full_order = await self._orders.read_for(call.caller, id)
        shipments = (redact_part(shipment, is_staff=call.caller.is_staff) for shipment in full_order.shipments.values())
        return json_response(encode(list(map(part_body, shipments))))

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
        condition=Condition.OPTIONAL,
        problems=("order_state", "order_held"),
    )
    async def deliver_shipment(self, call: Call, id: Id, number: Number) -> Response:
        """Mark a shipment as delivered

        For a pickup, this records the handover, which fails while the order is on hold.
        """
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
        """Mark all or part of a shipment as lost

        The lost goods are written off. You can then reship the affected lines, or cancel them for a refund.
        """

        def lose(draft: Draft) -> Shipment:
            lost = None if body.lines is None else line_items(draft, body.lines)
            return fulfilment_rules.mark_lost(draft, number, lost, body.reason)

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
        """Receive a shipment that was returned to sender

        Use this for an uncollected pickup too. The order is on hold (`undelivered`) until you release it, reship the
        affected lines, possibly to another address, or cancel them for a refund.
        """

        def take_back(draft: Draft) -> Shipment:
            restocked = line_items(draft, body.restocked)
            return fulfilment_rules.take_back(draft, number, restocked, body.reason)

        return await self._orders.change(call.command, call.caller, id, take_back)

    @post(
        "/v1/orders/{id}/returns",
        {201: ReturnBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state", "not_in_order"),
    )
    async def request_return(self, call: Call, id: Id, body: ReturnInput) -> Response:
        """Request a return of shipped goods

        The shipment does not have to be marked as delivered first. Receiving the return does that automatically.
        """

        def request(draft: Draft) -> Return:
            return fulfilment_rules.request_return(draft, line_items(draft, body.lines), body.reason)

        return await self._orders.change(call.command, call.caller, id, request)

    @get("/v1/orders/{id}/returns", {200: list[ReturnBody]}, access=Access.SIGNED_IN)
    async def list_returns(self, call: Call, id: Id) -> web.Response:
        """List an order's returns, oldest first"""
        full_order = await self._orders.read_for(call.caller, id)
        returns = (redact_part(return_, is_staff=call.caller.is_staff) for return_ in full_order.returns.values())
        return json_response(encode(list(map(part_body, returns))))

    @get("/v1/orders/{id}/returns/{number}", {200: ReturnBody, 304: None}, access=Access.SIGNED_IN)
    async def read_return(self, call: Call, id: Id, number: Number) -> web.Response:
        """Read a return"""
        return etag_response(call.request, *await self._orders.read_part_for(call.caller, id, Return, number))

    @post(
        "/v1/orders/{id}/returns/{number}/approve",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def approve_return(self, call: Call, id: Id, number: Number, body: DecisionInput) -> Response:
        """Approve a return

        The customer can then send the goods back.
        """
        return await self._orders.change(
            call.command, call.caller, id, fulfilment_rules.approve_return, number, body.note
        )

    @post(
        "/v1/orders/{id}/returns/{number}/reject",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OPTIONAL,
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
        """Receive and refund returned goods

        If only some of the goods have arrived, the return stays open for the rest.
        """

        def receive(draft: Draft) -> Return:
            received = None if body.received is None else line_items(draft, body.received)
            restocked = line_items(draft, body.restocked)
            refunds_before = draft.order.refunds
            return_ = fulfilment_rules.receive_return(
                draft, number, received, restocked, body.refund_amount, body.note or "", to_credit=body.to_credit
            )
            self._methods.check_credit(is_needed=body.to_credit and draft.order.refunds > refunds_before)
            return return_

        return await self._orders.change(call.command, call.caller, id, receive)

    @post(
        "/v1/orders/{id}/returns/{number}/close",
        {200: ReturnBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def close_return(self, call: Call, id: Id, number: Number, body: DecisionInput) -> Response:
        """Close a return with goods still outstanding

        The missing units are not refunded. The customer may request a new return for them.
        """
        return await self._orders.change(
            call.command, call.caller, id, fulfilment_rules.close_return, number, body.note
        )
