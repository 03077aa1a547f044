"""Endpoints for placing, reading and managing orders."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Annotated, ClassVar, Final

from aiohttp import web
from msgspec import UNSET, Meta
from msgspec.json import Decoder
from msgspec.structs import asdict, replace

import kvstore
from kvstore.unstable import max_staleness
from services.contracts.addresses import AddressInput, PostalAddress, destination_country, validate_address
from services.contracts.carts import GUEST_CART_HEADER, QuoteProblem
from services.contracts.email_addresses import EMAIL_SCHEMA, base_address, clean_email, mailbox_key
from services.contracts.metadata import Metadata
from services.contracts.order_inputs import LineItemInput
from services.contracts.orders import (
    LINES_BYTES_MAX,
    LINES_MAX,
    ContactBody,
    EventBody,
    GuestOrderBody,
    LineItem,
    OrderBody,
    OrderPageBody,
    OrderTotalBody,
    OverviewBody,
    ProofBody,
    ShipmentBody,
    StaffOrderBody,
    StatisticsBody,
    is_guest,
)
from services.contracts.states import AWAITING_PROVIDER, OrderState
from services.orders.api.event_stream import EventFeed
from services.orders.api.payments import WaitQuery
from services.orders.api.queue import ticket_claim
from services.orders.checkout.guest_carts import GuestCart
from services.orders.checkout.placement import GuestOrderInput, OrderInput, OrderPlacement
from services.orders.fulfilment.blocked_customers import block_keys
from services.orders.invoices.buyers import preserve_buyer
from services.orders.invoices.issuing import read_summaries
from services.orders.limited_releases.eligibility import ELIGIBILITY_PROBLEMS
from services.orders.order.contacts import guest_id, guest_id_for_ip, read_ship_to, signed_token, token_version
from services.orders.order.order_store import OrderStore, may_see, order_not_found
from services.orders.payments.long_polling import PaymentResults
from services.orders.prices.pricing import Shopper
from services.orders.privacy.erasure import forget_guest
from services.orders.privacy.erasure_reports import ErasureReports
from services.orders.providers.methods import PaymentMethods
from services.orders.providers.provider import AMOUNT_MAX
from services.orders.records.damage import decode_intact
from services.orders.records.full_order import FullOrder
from services.orders.records.invoices import Buyer
from services.orders.records.orders import (
    Order,
    Payment,
    ShipTo,
    address_key,
    decode_event,
    decode_order,
    decode_proof,
    event_key,
    first_events,
    order_events_prefix,
    order_key,
    part_key,
    proof_key,
    unreported_key,
)
from services.orders.records.products import decode_item, item_key
from services.orders.records.restores import Restore, read_restore, read_seen_restore
from services.orders.records.texts import decrypt_strings
from services.orders.rules import cancellation_rules, contact_rules, fulfilment_rules, withdrawal_rules
from services.orders.rules.actions import build_overview
from services.orders.rules.bodies import build_order_body, contact_body, encode_order_body, event_body, paid_body
from services.orders.rules.draft import Draft
from services.orders.rules.payment_rules import dismiss_flags
from services.orders.rules.refund_rules import stuck_refunds
from services.orders.staff.notes import forget_notes
from services.orders.staff.search import AttentionCode, OrderQuery, OrderSearch
from services.orders.staff.statistics import StatisticsQuery, read_statistics
from services.shared.api.endpoints import Access, Call, Condition, EventStream, get, post
from services.shared.api.etags import etag_response, require_match
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.auth.tokens import Role, Scope
from services.shared.http.bodies import RequestBody, Text
from services.shared.http.client_addresses import client_address
from services.shared.http.responses import json_response
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog
from services.shared.store.idempotency import Response
from services.shared.store.ids import Id, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import STALENESS_MAX_S, body_of, encode, revision_of

LineItems = Annotated[tuple[LineItemInput, ...], Meta(min_length=1, max_length=LINES_MAX)]
_decode_body = Decoder(OrderBody).decode
_PLACEMENT_PROBLEMS: Final = (
    "ticket_used",
    "unknown_product", "product_unavailable", "insufficient_stock", "mixed_currencies", "total_too_large",
    "total_changed", "product_changed", "too_many_pieces", "unpaid_limit", "forbidden", "payment_method_unavailable",
    "amount_too_small", "too_many_declines", "payment_needs_account", "unusable_value",
    "email_not_verified", "not_reservable", "coupon_needs_online_payment", *QuoteProblem,
    "too_many_releases", "release_needs_account", "release_needs_online_payment", "release_waiting", "place_too_small",
    *ELIGIBILITY_PROBLEMS,
)  # fmt: skip


class CancelInput(RequestBody, frozen=True):
    """A cancellation. All units are restocked, except those that staff list in `written_off`. With `if_unpaid`, the
    request fails if the order has since been paid, and staff do not need to send `If-Match`."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    reason: Text | None = None
    written_off: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()
    if_unpaid: bool = False


class MetadataBody(RequestBody, frozen=True):
    metadata: Metadata


class OrderEmailInput(RequestBody, frozen=True):
    """The guest's correct email address."""

    email: Annotated[str, Meta(max_length=254, examples=["ada@example.com"], extra_json_schema=EMAIL_SCHEMA)]


class WriteOffInput(RequestBody, frozen=True):
    """The reason for the write-off, which is shown to the customer."""

    reason: Text


class CancelLinesInput(RequestBody, frozen=True):
    """The units to cancel, and why. `restocked` lists those that can be resold; the rest are written off.
    `refund_amount` defaults to their price, and is required after a lost parcel if staff have already refunded the
    line."""

    bytes_max: ClassVar[int] = 2 * LINES_BYTES_MAX  # each line can appear twice

    lines: LineItems
    reason: Text
    restocked: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()
    refund_amount: Annotated[int, Meta(ge=0, le=AMOUNT_MAX)] | None = None


def line_items(draft: Draft, lines: tuple[LineItemInput, ...]) -> tuple[LineItem, ...]:
    """Convert input lines to line items, using the order's spelling of each SKU. Unknown SKUs are left unchanged."""
    pairs = ((draft.line(line.sku), line) for line in lines)
    return tuple(LineItem(line.sku if ordered is None else ordered.sku, line.quantity) for ordered, line in pairs)


class OrderEndpoints:
    def __init__(
        self,
        store: kvstore.Client,
        placement: OrderPlacement,
        orders: OrderStore,
        feed: EventFeed,
        results: PaymentResults,
        methods: PaymentMethods,
        search: OrderSearch,
        reports: ErasureReports,
    ) -> None:
        self._reports = reports
        self._methods = methods
        self._store = store
        self._personal = personal_data(store, Service.ORDERS)
        self._placement = placement
        self._orders = orders
        self._audit = AuditLog(store, Service.ORDERS)
        self._search = search
        self._feed = feed
        self._results = results

    @post(
        "/v1/orders",
        {201: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        problems=(
            *_PLACEMENT_PROBLEMS, "not_found", "cart_ordered", "cart_changed", "cart_empty", "malformed_request",
            "too_many_lines",
        ),
    )  # fmt: skip
    async def place_order(self, call: Call, body: OrderInput, query: WaitQuery) -> Response:
        """Place an order

        If any product has insufficient stock, nothing is ordered. The order must be paid before `expires_at`, or it
        expires and its stock is released. A free order is confirmed immediately, without a payment.

        With `payment`, the request also starts payment attempt 1.

        If `wait` is set too, the response is delayed until the payment has a result, and shows the order at that point.
        A retry shows the order's current state. If that is still `pending_payment`, read the payment to see whether it
        has failed, requires customer action or is still processing. The order remains open, and can be paid with
        another card.

        If the customer began the checkout as a guest, send the same `Guest-Cart-Id` header. The request then gets
        `cart_ordered` if the guest's attempt succeeded.
        """
        return await self._place(call, call.caller.user_id, body, query.wait, self._guest_cart(call))

    @post(
        "/v1/guest-orders",
        {201: GuestOrderBody, 200: GuestOrderBody},
        reads_token=False,
        idempotent=True,
        problems=(*_PLACEMENT_PROBLEMS, "cart_ordered", "malformed_request"),
    )
    async def place_guest_order(self, call: Call, body: GuestOrderInput, query: WaitQuery) -> Response:
        """Place an order without an account

        This works like `POST /v1/orders`. The response includes a bearer `token`, which gives the guest a customer's
        access to `/v1/orders/{id}` for two years. Keep both the token and the Idempotency-Key secret. The key must
        contain at least 16 random characters.

        To order a cart only once, send a secret `Guest-Cart-Id` header of at least 22 random characters. For 24 hours,
        further requests with that id order nothing, and get 200 with the first order and its token, unless that order
        has expired or been cancelled. They get `cart_ordered` instead if their email address or postal code differs
        from the order's, or if its link was revoked.

        Guests at the same IP address share one customer's limits. Guests cannot use cash on delivery, store credit, or
        coupons with a per-customer limit.
        """
        email = body.require_contact().email
        user_id = await guest_id_for_ip(self._personal, client_address(call.request))
        # Fall back to the mailbox for a loopback address, which may be a proxy shared by all guests.
        user_id = user_id or await guest_id(self._personal, mailbox_key(email))
        call.charge_write(user_id, Role.CUSTOMER)
        # Read the key first, because an error after the commit would suggest that no order was placed.
        link_key = (await read_seen_restore(self._store)).link_key
        if (cart := self._guest_cart(call)) is None:
            response = await self._place(call, user_id, body, query.wait)
        else:
            response = await self._place_once(call, user_id, body, query.wait, cart)
        if response.status not in (200, 201):
            return response
        order = _decode_body(response.body)  # use the stored user id, since a retry may come from another IP address
        token = await signed_token(self._personal, order.id, order.user_id, version=0, link_key=link_key)
        return replace(response, body=encode(GuestOrderBody(order, token)))

    def _guest_cart(self, call: Call) -> GuestCart | None:
        cart_id = call.request.headers.get(GUEST_CART_HEADER)
        return None if cart_id is None else GuestCart(self._store, cart_id)

    async def _place_once(
        self, call: Call, user_id: int, body: GuestOrderInput, wait_s: int, cart: GuestCart
    ) -> Response:
        """Place an order, or return the cart's earlier one with status 200.

        That order replaces any rejection, which it may have caused by using up a coupon, a limit or a queue ticket.
        """
        email = body.require_contact().email
        address = None if body.ship_to is UNSET else body.ship_to
        try:
            response = await self._place(call, user_id, body, wait_s, cart)
        except Problem:
            if (order := await cart.read_order(email, address)) is None:
                raise
        else:  # a replayed rejection is returned instead of raised
            if response.status == 201 or (order := await cart.read_order(email, address)) is None:
                return response
        return Response(200, encode_order_body(order))

    async def _place(
        self, call: Call, user_id: int, body: OrderInput, wait_s: int, guest_cart: GuestCart | None = None
    ) -> Response:
        call.command.single_use = ticket_claim(call.request)
        payment = body.payment
        flow = None if payment is UNSET else self._methods.get_flow(payment.provider)
        has_card = flow is not None and flow.takes_cards
        # Parsing the IP address is expensive, so skip it unless a limit needs it.
        address = client_address(call.request) if has_card or body.coupon is not UNSET else ""
        buyer = Shopper(user_id, address, await guest_id_for_ip(self._personal, address) if has_card else 0)
        place = partial(self._placement.place, call.command, buyer, body, call.caller_if_any, guest_cart)
        if payment is UNSET:
            return await place()
        payment.check_allowed(call.caller_if_any)
        response = await (
            self._results.cards.send(user_id, buyer.network, place, _first_payment_key, flow) if has_card else place()
        )
        if not wait_s or response.status != 201:
            return response
        placed_order = _decode_body(response.body)
        if not placed_order.total:
            return response
        key = part_key("payment", placed_order.id, 1)
        try:
            result = await self._results.wait(call.request, user_id, key, wait_s, _has_result, response.revision)
            current_body = paid_body(placed_order, result[0]) if result is not None and not response.is_replay else None
            if current_body is None and (record := await self._store.get(order_key(placed_order.id))) is not None:
                order = decode_order(record.value)
                # If the guest's link was revoked, a replayed request must not reveal the order's current state.
                is_revoked = is_guest(order.user_id) and token_version(order, await read_seen_restore(self._store))
                current_body = None if is_revoked else encode_order_body(order)
        except kvstore.KvError:  # an error would suggest that no order was placed, and the client might pay twice
            return response
        return replace(response, body=current_body or response.body)

    @get(
        "/v1/orders", {200: Page[OrderBody]}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS, problems=("forbidden",)
    )
    async def list_orders(self, call: Call, query: OrderQuery) -> web.Response:
        """List and search orders

        Newest first. Customers see their own orders, and staff see all. Each request scans a limited number of orders,
        so a page may be short or empty even when there are more results. Continue until there is no `next_cursor`.
        """
        return json_response(encode(await self._search.page(call.caller, query, call.staff_if_any)))

    @get("/v1/order-statistics", {200: StatisticsBody}, access=Access.STAFF)
    async def read_order_statistics(self, call: Call, query: StatisticsQuery) -> web.Response:
        """Read order statistics for a period

        The period is divided into at most 200 intervals, and empty ones are included. Only the newest 20,000 orders are
        counted, or 100,000 with `calendar_unit`. If there are more, `is_complete` is false.
        """
        return json_response(encode(await read_statistics(self._store, query)))

    @get("/v1/orders/{id}", {200: OrderBody, 304: None}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def read_order(self, call: Call, id: Id) -> web.Response:
        """Read an order

        Only its owner and staff can read it. Others get 404.
        """
        order, revision = await self._order(call, id)
        return etag_response(call.request, encode_order_body(order), revision)

    @get("/v1/orders/{id}/overview", {200: OverviewBody}, access=Access.SIGNED_IN)
    async def read_order_overview(self, call: Call, id: Id) -> web.Response:
        """Read an order with its related records and available actions

        Clients can offer these actions without knowing the business rules. Customers get only their own actions, and
        staff get all. Send `version` as `If-Match` with an action, so that it fails if the order has since changed.
        """
        return json_response(encode(await self._overview(call, await self._orders.read_for(call.caller, id))))

    @get("/v1/orders/{id}/page", {200: OrderPageBody}, access=Access.SIGNED_IN)
    async def read_order_page(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """Read everything needed to render an order page

        Returns the overview, the contact details, documents, images and one page of events.
        """
        # For a guest, a replica is current: `verify_guest` has already read the order with a quorum.
        with max_staleness(STALENESS_MAX_S if is_guest(call.caller.user_id) else 0):
            full_order = await self._orders.read_for(call.caller, id)
        order = full_order.order
        # The order was read with a quorum, and a later `local` read never returns an older state.
        overview, events, summaries, records = await asyncio.gather(
            self._overview(call, full_order),
            self._events(call, order, query),
            read_summaries(self._store, [id] if order.documents else [], "local"),
            self._store.get_many((item_key(line.sku) for line in order.lines), level="local"),
        )
        items = await decode_intact(self._store, records, decode_item)
        include_contact = full_order.address and order.user_id == call.caller.user_id  # staff reads need auditing
        issued_documents = summaries.get(id, [])
        body = OrderPageBody(
            **asdict(overview),
            contact=contact_body(id, await self._personal.decode(ShipTo, full_order.address))
            if include_contact
            else None,
            events=events,
            documents=[summary for summary in issued_documents if summary.kind.is_for_customer or call.caller.is_staff],
            waiting_documents=max(0, order.documents - len(issued_documents)),
            pictures={item.sku: item.picture for item in items if item.is_active and item.picture},
            last_event=order.events,  # `events` is read later, and may be ahead of the overview
            strict_version=order.strict_version if call.caller.is_staff else None,
            stuck_refunds=stuck_refunds(full_order) if call.caller.role is Role.ADMIN else {},
        )
        return json_response(encode(body))

    async def _overview(self, call: Call, full_order: FullOrder) -> OverviewBody:
        needs_colleague = call.caller.role is Role.STAFF and await self._orders.is_own(call.caller, full_order)
        order = full_order.order
        is_staff = call.caller.is_staff
        if order.withdrawals and order.user_id != call.caller.user_id:  # withdrawals contain personal data
            await self._audit.record_view(call.staff, order.user_id)
        is_unpaid = order.state is OrderState.PENDING_PAYMENT and not order.awaits_initial_payment
        # Read the restore state only when it matters, which saves a read in a typical sale.
        restore = await read_restore(self._store) if is_staff or is_unpaid or order.outstanding else Restore()
        return build_overview(full_order, now_ms(), restore, is_staff=is_staff, needs_colleague=needs_colleague)

    @get("/order/{id}", {200: OrderTotalBody, 304: None}, access=Access.SIGNED_IN)
    async def read_order_total(self, call: Call, id: Id) -> web.Response:
        """Read an order's total"""
        order, revision = await self._order(call, id)
        body = encode(OrderTotalBody(order.id, order.user_id, order.total))
        return etag_response(call.request, body, revision)

    @get("/v1/orders/{id}/details", {200: StaffOrderBody, 304: None}, access=Access.STAFF)
    async def read_order_details(self, call: Call, id: Id) -> web.Response:
        """Read an order with staff-only details

        Includes the postal addresses, the email address and the attention codes.
        """
        record, address = await self._store.get_many((order_key(id), address_key(id)))
        if record is None:
            raise order_not_found()
        order = decode_order(record.value)
        ship_to = await self._personal.decode(ShipTo, address.value) if address is not None else None
        codes = order.attention_codes
        contact = contact_body(id, ship_to) if ship_to is not None else None
        block_marker = await self._store.get(keys[0]) if (keys := await block_keys(self._store, ship_to)) else None
        latest_code = codes[-1] if codes else None
        body = encode(
            StaffOrderBody(
                build_order_body(order),
                latest_code,
                codes,
                _postal_address(ship_to),
                contact,
                block_marker is not None,
                order.is_mailed,
            )
        )
        await self._audit.record_view(call.staff, order.user_id)
        # The address and the email block are separate records, so the ETag must cover their revisions too.
        return etag_response(call.request, body, record.mod_revision, revision_of(address) + revision_of(block_marker))

    @post(
        "/v1/orders/{id}/cancel",
        {200: OrderBody, 202: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state", "not_in_order", "forbidden", "precondition_required", "order_in_doubt"),
    )
    async def cancel_order(self, call: Call, id: Id, body: CancelInput) -> Response:
        """Cancel an order

        An order can be cancelled until something is shipped. It stays `cancelling` until the payment has been voided or
        refunded. An unpaid cash-on-delivery order can also be cancelled once all shipped goods have been returned.

        If `may_have_left` is true, a customer gets 202: the request is recorded as an open withdrawal, and staff check
        whether the parcel can be stopped.

        Staff must send `If-Match` to cancel someone else's order. Doing so also releases its coupon.
        """
        if body.written_off and not call.caller.is_staff:
            raise Problem("forbidden", "Only staff may write off goods")
        is_in_doubt = not call.caller.is_staff and (await read_restore(self._store)).is_in_doubt(id)

        def cancel(draft: Draft) -> Response | None:
            # If the parcel was already dispatched, the customer would keep both the goods and the money.
            if is_in_doubt:
                raise Problem("order_in_doubt", "Try again later, or ask the shop to cancel it")
            order = draft.order
            if body.if_unpaid and (not order.is_unpaid or order.waits_for_stock or order.may_have_left):
                raise Problem("order_state", "This order is already paid or being packed: review it before cancelling")
            if draft.order.user_id != call.caller.user_id:
                if not body.if_unpaid:
                    require_match(call.request)
                draft.set(is_cancelled_by_shop=True)
            elif order.may_have_left and draft.allows(partial(cancellation_rules.cancel, reason="")):
                withdrawal_rules.declare(draft, "", (), needs_staff=True, reason=body.reason or "")
                return Response(202, encode_order_body(draft.order))
            cancellation_rules.cancel(draft, body.reason or "", line_items(draft, body.written_off))
            return None

        return await self._orders.change(call.command, call.caller, id, cancel)

    @post(
        "/v1/orders/{id}/cancel-lines",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "not_in_order", "too_many_refunds", "refund_amount_required", "amount_too_large"),
    )
    async def cancel_lines(self, call: Call, id: Id, body: CancelLinesInput) -> Response:
        """Cancel part of an order

        Use this when some units of a confirmed order cannot be shipped. Their price is refunded.
        """

        def cancel(draft: Draft) -> None:
            restocked = line_items(draft, body.restocked)
            cancellation_rules.cancel_lines(
                draft, line_items(draft, body.lines), body.reason, restocked, body.refund_amount
            )

        return await self._orders.change(call.command, call.caller, id, cancel)

    @post(
        "/v1/orders/{id}/write-off",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state",),
    )
    async def write_off_order(self, call: Call, id: Id, body: WriteOffInput) -> Response:
        """Write off an uncollectable cash-on-delivery payment

        The order is cancelled, and the customer keeps the delivered goods. This cannot be undone.
        """
        return await self._orders.change(call.command, call.caller, id, cancellation_rules.write_off, body.reason)

    @post(
        "/v1/orders/{id}/withdraw-link",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def withdraw_link(self, call: Call, id: Id) -> Response:
        """Revoke the link to a guest's order

        All of the order's tokens stop working, and the guest is emailed a new link.
        """
        return await self._orders.change(call.command, call.caller, id, contact_rules.revoke_link)

    @post(
        "/v1/orders/{id}/email",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "unusable_value"),
    )
    async def correct_email(self, call: Call, id: Id, body: OrderEmailInput) -> Response:
        """Correct the email address of a guest's order

        This revokes the old link, and sends the confirmation and a new link to the new address, which starts out
        unverified. Existing holds remain. The request fails if the old address is blocked, and the order is put on hold
        if the new one is.
        """
        email, (old_value, before) = clean_email(body.email), await self._read_contact(id)
        after = before and replace(before, email=email)
        new_value = await self._personal.encode(after, SHOP) if after else b""
        keys = [await block_keys(self._store, contact) for contact in (before, after)]
        was_blocked, is_blocked = [any(await self._store.get_many(group)) for group in keys]
        is_own = any(contact and call.caller.has_mailbox(base_address(contact.email)) for contact in (before, after))

        def correct(draft: Draft) -> None:
            if is_own and call.caller.role is not Role.ADMIN:
                raise Problem("forbidden", "This is your own email address: ask an admin or a colleague to do this")
            if was_blocked:
                raise Problem("order_state", "This email address is blocked: an admin must unblock it first")
            draft.check_contact(old_value)
            contact_rules.correct_email(draft, new_value, is_blocked=is_blocked)

        response = await self._orders.change(call.command, call.caller, id, correct)
        await self._reports.send_pending(unreported_key(id) + b"/")
        return response

    @post(
        "/v1/orders/{id}/metadata",
        {200: MetadataBody},
        access=Access.STAFF,
        scope=Scope.WRITE_METADATA,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("customer_erased",),
    )
    async def change_order_metadata(self, call: Call, id: Id, body: MetadataBody) -> Response:
        """Change the metadata of an order"""

        def change(draft: Draft) -> Response:
            draft.change_metadata(body.metadata)
            # Return only the metadata, because an API key may lack `orders:read`.
            return Response(200, encode(MetadataBody(draft.order.metadata)))

        return await self._orders.change(call.command, call.caller, id, change)

    @get("/v1/orders/{id}/ship-to", {200: PostalAddress, 304: None}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def read_ship_to(self, call: Call, id: Id) -> web.Response:
        """Read the delivery address of an order"""
        order, _ = await self._order(call, id)
        record = await self._store.get(address_key(id))
        if record is None:
            raise Problem("not_found", "The order has no delivery address")
        if order.user_id != call.caller.user_id:
            await self._audit.record_view(call.staff, order.user_id)
        ship_to = await self._personal.decode(ShipTo, record.value)
        return etag_response(call.request, encode(_postal_address(ship_to)), record.mod_revision)

    @post(
        "/v1/orders/{id}/ship-to",
        {200: PostalAddress},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state", "country_fixed", "unusable_value", "order_in_doubt"),
    )
    async def change_ship_to(self, call: Call, id: Id, body: AddressInput) -> Response:
        """Set the delivery address of an order

        The address can be changed until something is shipped, or after a failed delivery. If `may_have_left` is true,
        only staff can change it. It must be in the country, if any, for which tax and shipping were quoted.
        """
        address = asdict(validate_address(body))
        is_in_doubt = not call.caller.is_staff and (await read_restore(self._store)).is_in_doubt(id)
        await self._retain_buyer(call, id)
        old_value, before = await self._read_contact(id)
        ship_to = ShipTo(**address) if before is None else replace(before, **address)
        # Orders from before 3.2.0 may have been quoted for US, for example, although their destination is PR.
        is_same_destination = before is not None and destination_country(before) == ship_to.country
        new_value, buyer = [
            await self._personal.encode(details, SHOP) for details in (ship_to, Buyer.from_ship_to(ship_to))
        ]

        def change(draft: Draft) -> Response:
            if is_in_doubt:  # the restore may have lost a handover or a hold
                raise Problem("order_in_doubt", "Ask the shop to change the address")
            draft.check_contact(old_value)
            fulfilment_rules.change_address(
                draft, new_value, is_staff=call.caller.is_staff, is_unchanged=ship_to == before
            )
            draft.change_buyer(buyer)
            if (country := draft.order.quote.country) not in ("", ship_to.country) and not is_same_destination:
                detail = f"Tax and shipping were calculated for {country}. To ship elsewhere, cancel and order again"
                raise field_problem("/country", "country_fixed", detail, problem="country_fixed")
            return Response(200, b"{}")  # responses are stored for replay, so an address here would survive erasure

        response = await self._orders.change(call.command, call.caller, id, change)
        return replace(response, body=encode(_postal_address(ship_to))) if response.status == 200 else response

    @get("/v1/orders/{id}/contact", {200: ContactBody}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def read_contact(self, call: Call, id: Id) -> web.Response:
        """Read an order's contact details

        Returns all personal data that the customer provided with the order, or 404 if there is none or it has been
        erased.
        """
        order, _ = await self._order(call, id)
        ship_to = await read_ship_to(self._store, id)
        if ship_to is None:
            raise Problem("not_found", "The order has no contact details")
        if order.user_id != call.caller.user_id:
            await self._audit.record_view(call.staff, order.user_id)
        return json_response(encode(contact_body(id, ship_to)))

    @post(
        "/v1/orders/{id}/erase-contact",
        {200: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def erase_contact(self, call: Call, id: Id) -> Response:
        """Erase the contact details of a guest's order

        The order must be completed, cancelled or expired, with no refund outstanding. Staff notes and all free text are
        erased too, and no further emails are sent. Orders that belong to an account are erased with the account.

        For a paid order, a hidden proof of purchase is retained until `proof_kept_until`. Invoices retain the buyer's
        details for the period given by `GET /v1/invoicing`. Restoring a backup does not undo the erasure.
        """
        await self._retain_buyer(call, id)
        response = await self._orders.change(call.command, call.caller, id, forget_guest)
        if response.status == 200:  # including on a retry, because the first attempt may have crashed here
            await forget_notes(self._store, [id])
            await self._reports.send([unreported_key(id)])
        return response

    async def _read_contact(self, order_id: int) -> tuple[bytes, ShipTo | None]:
        record = await self._store.get(address_key(order_id))
        return (record.value, await self._personal.decode(ShipTo, record.value)) if record else (b"", None)

    async def _retain_buyer(self, call: Call, order_id: int) -> None:
        if (await self._orders.read_for(call.caller, order_id)).order.is_invoiced:
            await preserve_buyer(self._store, order_id)

    @get("/v1/orders/{id}/proof", {200: ProofBody}, access=Access.ADMIN)
    async def read_proof(self, call: Call, id: Id) -> web.Response:
        """Read the retained proof of purchase for an erased customer's order

        Use it only to respond to a dispute or other claim. Access is recorded in the audit log. Returns 404 if the
        order has no `proof_kept_until`.
        """
        full_order = await self._orders.read_for(call.caller, id)
        record = await self._store.get(proof_key(id))
        if record is None:
            raise Problem("not_found", "No proof of purchase is retained for this order")
        await self._audit.record_view(call.staff, full_order.order.user_id)
        proof = decode_proof(record.value)
        contact = contact_body(id, await self._personal.decode(ShipTo, proof.ship_to))
        shipments = [body_of(ShipmentBody, shipment) for shipment in full_order.shipments.values()]
        body = encode(ProofBody(build_order_body(full_order.order), contact, shipments))
        return json_response(await decrypt_strings(self._store, body, proof.text_key))

    @post(
        "/v1/orders/{id}/attended", {200: OrderBody}, access=Access.STAFF, idempotent=True, condition=Condition.OPTIONAL
    )
    async def attend_order(self, call: Call, id: Id) -> Response:
        """Clear an order's attention codes

        This includes codes added since you read the order. A hold remains until the order is released, and a reminder
        about an open grant or withdrawal until that is resolved. `refund_incomplete` and `paid_without_stock` must be
        cleared individually.
        """
        return await self._orders.change(call.command, call.caller, id, dismiss_flags)

    @post(
        "/v1/orders/{id}/attended/{code}",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state",),
    )
    async def attend_order_code(self, call: Call, id: Id, code: AttentionCode) -> Response:
        """Clear one attention code

        This has no effect if the order does not have the code.
        """
        return await self._orders.change(call.command, call.caller, id, dismiss_flags, code)

    @get("/v1/orders/{id}/events", {200: Page[EventBody]}, access=Access.SIGNED_IN)
    async def list_events(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """List an order's events, newest first"""
        order, _ = await self._order(call, id)
        return json_response(encode(await self._events(call, order, query)))

    async def _events(self, call: Call, order: Order, query: PageQuery) -> Page[EventBody]:
        page = await self._read_event_page(order, query)
        # A stored event means that the order has changed since we read it, so it may have more derived events too.
        if order.awaits_initial_payment and any(record.mod_revision for record in page.data):
            page = await self._read_event_page((await self._order(call, order.id))[0], query)
        return page.with_items(
            event_body(decode_event(record.value), for_staff=call.caller.is_staff) for record in page.data
        )

    @get(
        "/v1/orders/{id}/events/stream",
        {200: EventStream},
        access=Access.SIGNED_IN,
        problems=("malformed_request", "too_many_streams"),
    )
    async def stream_events(self, call: Call, id: Id) -> web.StreamResponse:
        """Stream an order's events

        The response is a stream of server-sent events, each with its `seq` as the id, its type as the event name, and
        an `EventBody` as the data. It starts at the first event. To resume, send the last id that you received as
        `Last-Event-ID`.

        The stream ends when the token expires or the session is revoked. Reconnect with a new token.
        """
        order, _ = await self._order(call, id)
        return await self._feed.stream(call.request, call.caller, order)

    async def _read_event_page(self, order: Order, query: PageQuery) -> Page[kvstore.Record]:
        derived_events = [
            kvstore.Record(event_key(order.id, event.seq), encode(event), 0, 0, 0) for event in first_events(order)
        ]
        return await read_page(
            self._store, order_events_prefix(order.id), query, reverse=True, lowest=derived_events, level="local"
        )

    async def _order(self, call: Call, order_id: int) -> tuple[Order, int]:
        # For a guest, a local read is enough: `verify_guest` has already read the order with a quorum.
        level: kvstore.Level = "local" if is_guest(call.caller.user_id) else "linearizable"
        record = await self._store.get(order_key(order_id), level=level)
        order = decode_order(record.value) if record is not None else None
        # Do not reveal whether another user has an order with this id.
        if record is None or order is None or not may_see(call.caller, order):
            raise order_not_found()
        return order, record.mod_revision


def _first_payment_key(response: Response) -> bytes:
    return part_key("payment", int(response.location.rpartition("/")[2]), 1)


def _has_result(payment: Payment, _: int) -> bool:
    return payment.state not in AWAITING_PROVIDER


def _postal_address(ship_to: ShipTo | None) -> PostalAddress | None:
    return body_of(PostalAddress, ship_to) if ship_to is not None else None
