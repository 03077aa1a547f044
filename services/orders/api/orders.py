"""Endpoints of orders: place, read, search, count and cancel them, follow their events, and clear their attention
codes."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Annotated, ClassVar, Final

from aiohttp import web
from msgspec import UNSET, Meta
from msgspec.json import Decoder
from msgspec.structs import asdict, replace

import kvstore
from services.contracts.addresses import AddressInput, PostalAddress, checked_address
from services.contracts.carts import QuoteProblem
from services.contracts.email_addresses import EMAIL_SCHEMA, checked_email, inbox_of, mailbox_of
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
from services.contracts.states import AT_THE_PROVIDER, OrderState
from services.orders.api.event_stream import EventFeed
from services.orders.api.payments import WaitQuery
from services.orders.checkout.placement import GuestOrderInput, OrderInput, OrderPlacement
from services.orders.fulfilment.blocked_customers import block_keys
from services.orders.invoices.buyers import keep_buyer
from services.orders.invoices.issuing import summaries_of
from services.orders.order.contacts import guest_number, network_number, read_ship_to, signed_token
from services.orders.order.order_store import OrderStore, may_see, no_order
from services.orders.payments.waiting_requests import PaymentResults
from services.orders.prices.pricing import Shopper
from services.orders.privacy.erasure import forget_guest
from services.orders.privacy.erasure_reports import ErasureReports
from services.orders.providers.methods import PaymentMethods
from services.orders.providers.provider import AMOUNT_MAX
from services.orders.records.damage import readable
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
    events_of,
    first_events,
    order_key,
    part_key,
    proof_key,
    unreported_key,
)
from services.orders.records.products import decode_item, item_key
from services.orders.records.restores import Restore, read_restore
from services.orders.records.texts import decrypt_strings
from services.orders.rules import cancellation_rules, contact_rules, fulfilment_rules, withdrawal_rules
from services.orders.rules.actions import overview_of
from services.orders.rules.bodies import contact_body, event_of, order_body, order_of, paid_body
from services.orders.rules.draft import Draft, FullOrder
from services.orders.rules.payment_rules import attend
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
from services.shared.store.records import body_of, encode, revision_of

LineItems = Annotated[tuple[LineItemInput, ...], Meta(min_length=1, max_length=LINES_MAX)]
_decode_body = Decoder(OrderBody).decode
_OF_PLACING: Final = (
    "unknown_product", "product_unavailable", "insufficient_stock", "mixed_currencies", "total_too_large",
    "total_changed", "product_changed", "too_many_pieces", "unpaid_limit", "forbidden", "payment_method_unavailable",
    "amount_too_small", "too_many_declines", "payment_needs_account", "unusable_value",
    "email_not_verified", *QuoteProblem,
)  # fmt: skip


class CancelInput(RequestBody, frozen=True):
    """Why the order is cancelled. Its units can be sold again, except those that staff name in `written_off`. With
    `if_unpaid`, it is refused if the order was paid meanwhile, and staff need no `If-Match`."""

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
    """Why the cash will not come. The customer sees it."""

    reason: Text


class CancelLinesInput(RequestBody, frozen=True):
    """The units to cancel, and why. `restocked` are those of them that can be sold again; the others are written
    off. `refund_amount` replaces their price. After a lost parcel, it is required if staff have refunded the line."""

    bytes_max: ClassVar[int] = 2 * LINES_BYTES_MAX  # it names each line twice

    lines: LineItems
    reason: Text
    restocked: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()
    refund_amount: Annotated[int, Meta(ge=0, le=AMOUNT_MAX)] | None = None


def line_items(draft: Draft, lines: tuple[LineItemInput, ...]) -> tuple[LineItem, ...]:
    """Return the lines with their SKUs as the order has them. If the order does not have a SKU, it stays as it was
    typed."""
    found = ((draft.line(line.sku), line) for line in lines)
    return tuple(LineItem(line.sku if ordered is None else ordered.sku, line.quantity) for ordered, line in found)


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
        problems=(*_OF_PLACING, "not_found", "cart_ordered", "cart_changed", "cart_empty"),
    )
    async def place_order(self, call: Call, body: OrderInput, query: WaitQuery) -> Response:
        """Place an order

        If there is too little stock of one product, nothing is ordered. Pay the order before `expires_at`; after that
        it expires, and its goods are sold to others. An order that costs nothing is confirmed at once.

        With `payment`, the same request starts the payment, as attempt 1. An order that costs nothing gets no payment.

        With `payment` and `wait`, the response comes when the payment has a result, and shows the order as it is then.
        A retry shows the order's current state. If the order is still `pending_payment`, read the payment: it has
        failed, needs the customer, or takes longer. The order stays, and can be paid with another card.
        """
        return await self._place(call, call.caller.user_id, body, query.wait)

    @post("/v1/guest-orders", {201: GuestOrderBody}, reads_token=False, idempotent=True, problems=_OF_PLACING)
    async def place_guest_order(self, call: Call, body: GuestOrderInput, query: WaitQuery) -> Response:
        """Place an order without an account

        This works like `POST /v1/orders`. The `token` of the response is a bearer token for this one order. With it the
        guest can do all that a customer can do under `/v1/orders/{id}`, for two years. Keep it secret, and also the
        Idempotency-Key: it must have at least 16 random characters.

        All guests at one IP address share the limits of one customer. Guests cannot pay cash on delivery or with store
        credit, and cannot use a coupon that has a limit for each customer.
        """
        email = body.checked_contact().email
        user_id = await network_number(self._personal, client_address(call.request))
        # A loopback address may be that of a proxy. Then all guests of the shop would count as one.
        user_id = user_id or await guest_number(self._personal, mailbox_of(email))
        call.charge_write(user_id, Role.CUSTOMER)
        response = await self._place(call, user_id, body, query.wait)
        if response.status != 201:
            return response
        order = _decode_body(response.body)  # a retry may come from another IP address
        token = await signed_token(self._personal, order.id, order.user_id)
        return replace(response, body=encode(GuestOrderBody(order, token)))

    async def _place(self, call: Call, user_id: int, body: OrderInput, wait_s: int) -> Response:
        how = body.payment
        flow = None if how is UNSET else self._methods.flow_of(how.provider)
        has_card = flow is not None and flow.takes_cards
        # Parsing the IP address costs CPU time, so it is read only if a limit needs it.
        address = client_address(call.request) if has_card or body.coupon is not UNSET else ""
        buyer = Shopper(user_id, address, await network_number(self._personal, address) if has_card else 0)
        place = partial(self._placement.place, call.command, buyer, body, call.caller_if_any)
        if how is UNSET:
            return await place()
        how.check_allowed(call.caller_if_any)
        response = await (self._results.cards.send(user_id, buyer.network, place, _payment_of) if has_card else place())
        if not wait_s or response.status != 201:
            return response
        placed = _decode_body(response.body)
        if not placed.total:
            return response
        key = part_key("payment", placed.id, 1)
        try:
            found = await self._results.wait(call.request, user_id, key, wait_s, _has_result, response.revision)
            shown = paid_body(placed, found[0]) if found is not None and not response.is_repeated else None
            if shown is None and (record := await self._store.get(order_key(placed.id))) is not None:
                order = decode_order(record.value)
                shown = None if order.withdrawn_links else order_body(order)  # a replay must not bypass a revocation
        except kvstore.KvError:  # an error would tell the client that nothing has changed, and it might pay again
            return response
        return replace(response, body=shown or response.body)

    @get(
        "/v1/orders", {200: Page[OrderBody]}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS, problems=("forbidden",)
    )
    async def list_orders(self, call: Call, query: OrderQuery) -> web.Response:
        """List and search orders

        The newest comes first. Customers see their own orders, and staff see all. A page may have fewer orders than
        `limit`, or none, though more follow: the search reads a limited number of orders for each page. Continue while
        there is a `next_cursor`.
        """
        return json_response(encode(await self._search.page(call.caller, query, call.staff_if_any)))

    @get("/v1/order-statistics", {200: StatisticsBody}, access=Access.STAFF)
    async def read_order_statistics(self, call: Call, query: StatisticsQuery) -> web.Response:
        """Count the orders of a period, by intervals

        A period has at most 200 intervals, and each is in the response, also an empty one. At most 20,000 orders are
        counted, the newest first. If the period has more, `is_complete` is false.
        """
        return json_response(encode(await read_statistics(self._store, query)))

    @get("/v1/orders/{id}", {200: OrderBody, 304: None}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def read_order(self, call: Call, id: Id) -> web.Response:
        """Read an order

        Only its owner and staff can read it. Others get 404.
        """
        order, revision = await self._order(call, id)
        return etag_response(call.request, order_body(order), revision)

    @get("/v1/orders/{id}/overview", {200: OverviewBody}, access=Access.SIGNED_IN)
    async def read_order_overview(self, call: Call, id: Id) -> web.Response:
        """Read an order with its parts, and the actions that it allows

        A client can offer exactly these actions, and need not know the rules. Customers get their own actions, and
        staff get all. Send `version` as `If-Match` with the command. Then it is refused if somebody has changed the
        order meanwhile.
        """
        return json_response(encode(await self._overview(call, await self._orders.read_for(call.caller, id))))

    @get("/v1/orders/{id}/page", {200: OrderPageBody}, access=Access.SIGNED_IN)
    async def read_order_page(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """Read all that the page of an order shows

        This is the overview with the contact, documents and images, and with one page of the events.
        """
        found = await self._orders.read_for(call.caller, id)
        order = found.order
        # The order was read with a quorum, and a later `local` read never returns an older state.
        overview, events, summaries, records = await asyncio.gather(
            self._overview(call, found),
            self._events(call, order, query),
            summaries_of(self._store, [id] if order.documents else [], "local"),
            self._store.get_many((item_key(line.sku) for line in order.lines), level="local"),
        )
        items = await readable(self._store, records, decode_item)
        has_contact = found.address and order.user_id == call.caller.user_id  # a read by staff must be audited
        issued = summaries.get(id, [])
        body = OrderPageBody(
            **asdict(overview),
            contact=contact_body(id, await self._personal.decode(ShipTo, found.address)) if has_contact else None,
            events=events,
            documents=[one for one in issued if one.kind.is_for_customer or call.caller.is_staff],
            waiting_documents=max(0, order.documents - len(issued)),
            pictures={item.sku: item.picture for item in items if item.is_active and item.picture},
            last_event=order.events,  # `events` is read later, and may be ahead of the overview
        )
        return json_response(encode(body))

    async def _overview(self, call: Call, found: FullOrder) -> OverviewBody:
        needs_colleague = call.caller.role is Role.STAFF and await self._orders.is_own(call.caller, found)
        order, is_staff = found.order, call.caller.is_staff
        if order.withdrawals and order.user_id != call.caller.user_id:  # they have a name and an email
            await self._audit.record_view(call.staff, order.user_id)
        is_unpaid = order.state is OrderState.PENDING_PAYMENT and not order.is_first_paying
        restore = await read_restore(self._store) if is_staff or is_unpaid else Restore()  # a typical sale saves a read
        return overview_of(found, now_ms(), restore, is_staff=is_staff, needs_colleague=needs_colleague)

    @get("/order/{id}", {200: OrderTotalBody, 304: None}, access=Access.SIGNED_IN)
    async def read_order_total(self, call: Call, id: Id) -> web.Response:
        """Read an order's total"""
        order, revision = await self._order(call, id)
        body = encode(OrderTotalBody(order.id, order.user_id, order.total))
        return etag_response(call.request, body, revision)

    @get("/v1/orders/{id}/details", {200: StaffOrderBody, 304: None}, access=Access.STAFF)
    async def read_order_details(self, call: Call, id: Id) -> web.Response:
        """Read an order with its details for staff

        These are the addresses, the email, and the codes for which staff have to look at the order.
        """
        record, address = await self._store.get_many((order_key(id), address_key(id)))
        if record is None:
            raise no_order()
        order = decode_order(record.value)
        ship_to = await self._personal.decode(ShipTo, address.value) if address is not None else None
        codes = order.attention_codes
        contact = contact_body(id, ship_to) if ship_to is not None else None
        blocked = await self._store.get(keys[0]) if (keys := await block_keys(self._store, ship_to)) else None
        newest = codes[-1] if codes else None
        body = encode(StaffOrderBody(order_of(order), newest, codes, _shown(ship_to), contact, blocked is not None))
        await self._audit.record_view(call.staff, order.user_id)
        # The address and the block are records of their own, so the ETag has their revisions too.
        return etag_response(call.request, body, record.mod_revision, revision_of(address) + revision_of(blocked))

    @post(
        "/v1/orders/{id}/cancel",
        {200: OrderBody, 202: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state", "not_in_order", "forbidden", "precondition_required", "order_in_doubt"),
    )
    async def cancel_order(self, call: Call, id: Id, body: CancelInput) -> Response:
        """Cancel an order

        This is possible until something is shipped. The payment is voided or refunded. Until that is done, the order is
        `cancelling`. With unpaid cash on delivery, it is possible again after all shipped goods were returned.

        If the order `may_have_left`, a customer gets 202: the request is recorded as an open withdrawal, and staff
        check whether the parcel can be stopped.

        Staff have to send `If-Match` to cancel the order of somebody else. Then its coupon can be used again.
        """
        if body.written_off and not call.caller.is_staff:
            raise Problem("forbidden", "Only staff may write goods off")
        is_in_doubt = not call.caller.is_staff and (await read_restore(self._store)).doubts(id)

        def cancel(draft: Draft) -> Response | None:
            if is_in_doubt:  # the parcel may have left, and the customer would have both the goods and the money
                raise Problem("order_in_doubt", "Try again later, or ask the shop to cancel it")
            order = draft.order
            if body.if_unpaid and (not order.is_unpaid or order.waits_for_stock or order.may_have_left):
                raise Problem("order_state", "This order is paid or being packed: open it, and decide again")
            if draft.order.user_id != call.caller.user_id:
                if not body.if_unpaid:
                    require_match(call.request)
                draft.set(is_cancelled_by_shop=True)
            elif order.may_have_left and draft.allows(partial(cancellation_rules.cancel, reason="")):
                withdrawal_rules.declare(draft, "", (), needs_staff=True, reason=body.reason or "")
                return Response(202, order_body(draft.order))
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
        """Cancel lines of an order, or parts of them

        For units of a confirmed order that cannot be shipped. Their price is refunded.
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
        """Write off cash on delivery that will never come

        The order is cancelled, and the customer keeps the delivered goods. This cannot be undone.
        """
        return await self._orders.change(call.command, call.caller, id, cancellation_rules.write_off, body.reason)

    @post(
        "/v1/orders/{id}/withdraw-link",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def withdraw_link(self, call: Call, id: Id) -> Response:
        """Revoke the link to a guest's order

        All tokens of the order stop working. The guest gets a new link by email.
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

        This revokes the old link, and sends the confirmation and a new link to the new address, which is unverified.
        Holds stay. A blocked address cannot be corrected, and a blocked new address puts the order on hold.
        """
        email, (read, before) = checked_email(body.email), await self._read_contact(id)
        after = before and replace(before, email=email)
        stored = await self._personal.encode(after, SHOP) if after else b""
        keys = [await block_keys(self._store, contact) for contact in (before, after)]
        was_blocked, is_blocked = [any(await self._store.get_many(group)) for group in keys]
        is_own = any(contact and call.caller.has_mailbox(inbox_of(contact.email)) for contact in (before, after))

        def correct(draft: Draft) -> None:
            if is_own and call.caller.role is not Role.ADMIN:
                raise Problem("forbidden", "This is your own email address: ask an admin or a colleague to do this")
            if was_blocked:
                raise Problem("order_state", "This email address is blocked: an admin has to unblock it first")
            draft.check_contact(read)
            contact_rules.correct_email(draft, stored, is_blocked=is_blocked)

        return await self._orders.change(call.command, call.caller, id, correct)

    @post(
        "/v1/orders/{id}/metadata",
        {200: MetadataBody},
        access=Access.STAFF,
        scope=Scope.WRITE_METADATA,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("customer_erased",),
    )
    async def change_order_metadata(self, call: Call, id: Id, body: MetadataBody) -> Response:
        """Change the metadata of an order"""

        def change(draft: Draft) -> Response:
            draft.change_metadata(body.metadata)
            # The response is not the order, because an API key may lack `orders:read`.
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
        return etag_response(call.request, encode(_shown(ship_to)), record.mod_revision)

    @post(
        "/v1/orders/{id}/ship-to",
        {200: PostalAddress},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state", "country_fixed", "unusable_value"),
    )
    async def change_ship_to(self, call: Call, id: Id, body: AddressInput) -> Response:
        """Set the delivery address of an order

        This is possible until something is shipped, and again if a parcel was lost or came back. If the order's quote
        has a country, the address must be in it: tax and shipping were calculated for it.
        """
        address = asdict(checked_address(body))
        await self._keep_buyer(call, id)
        read, before = await self._read_contact(id)
        ship_to = ShipTo(**address) if before is None else replace(before, **address)
        stored, buyer = [await self._personal.encode(one, SHOP) for one in (ship_to, Buyer.of(ship_to))]

        def change(draft: Draft) -> Response:
            draft.check_contact(read)
            fulfilment_rules.change_address(draft, stored, is_staff=call.caller.is_staff)
            draft.change_buyer(buyer)
            if (country := draft.order.quote.country) not in ("", ship_to.country):
                detail = f"Tax and shipping are those for {country}. For another country, cancel and order again"
                raise field_problem("/country", "country_fixed", detail, problem="country_fixed")
            return Response(200, b"{}")  # a stored address would outlive an erasure. A retry sends it again

        response = await self._orders.change(call.command, call.caller, id, change)
        return replace(response, body=encode(_shown(ship_to))) if response.status == 200 else response

    @get("/v1/orders/{id}/contact", {200: ContactBody}, access=Access.SIGNED_IN, scope=Scope.READ_ORDERS)
    async def read_contact(self, call: Call, id: Id) -> web.Response:
        """Read the email and the addresses of an order

        This is all personal data that the customer gave with the order. If the order has none, or if it was erased,
        the response is 404.
        """
        order, _ = await self._order(call, id)
        found = await read_ship_to(self._store, id)
        if found is None:
            raise Problem("not_found", "The order has no address and no contact")
        if order.user_id != call.caller.user_id:
            await self._audit.record_view(call.staff, order.user_id)
        return json_response(encode(contact_body(id, found)))

    @post(
        "/v1/orders/{id}/erase-contact",
        {200: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def erase_contact(self, call: Call, id: Id) -> Response:
        """Erase the email and the addresses of a guest's order

        This is possible when the order is completed, cancelled or expired, and owes no refund. The notes of staff and
        all free texts go too, and it gets no more emails. The orders of an account are erased with the account.

        A paid order keeps a hidden proof until `proof_kept_until`. Invoices keep the buyer for as long as
        `GET /v1/invoicing` says. A restore does not undo the erasure.
        """
        await self._keep_buyer(call, id)
        response = await self._orders.change(call.command, call.caller, id, forget_guest)
        if response.status == 200:  # also for a retry, whose first attempt may have stopped here
            await forget_notes(self._store, [id])
            await self._reports.send([unreported_key(id)])
        return response

    async def _read_contact(self, order_id: int) -> tuple[bytes, ShipTo | None]:
        """Return an order's `ShipTo` as it is stored, and decrypted."""
        record = await self._store.get(address_key(order_id))
        return (record.value, await self._personal.decode(ShipTo, record.value)) if record else (b"", None)

    async def _keep_buyer(self, call: Call, order_id: int) -> None:
        if (await self._orders.read_for(call.caller, order_id)).order.is_invoiced:
            await keep_buyer(self._store, order_id)

    @get("/v1/orders/{id}/proof", {200: ProofBody}, access=Access.ADMIN)
    async def read_proof(self, call: Call, id: Id) -> web.Response:
        """Read the hidden proof of an erased customer's order

        Use it only to answer a dispute or another claim. The audit log records the read. If the order has no
        `proof_kept_until`, the response is 404.
        """
        found, record = await self._orders.read_for(call.caller, id), await self._store.get(proof_key(id))
        if record is None:
            raise Problem("not_found", "The order has no hidden proof")
        await self._audit.record_view(call.staff, found.order.user_id)
        proof = decode_proof(record.value)
        contact = contact_body(id, await self._personal.decode(ShipTo, proof.ship_to))
        shipments = [body_of(ShipmentBody, one) for one in found.shipments.values()]
        body = encode(ProofBody(order_of(found.order), contact, shipments))
        return json_response(await decrypt_strings(self._store, body, proof.text_key))

    @post(
        "/v1/orders/{id}/attended", {200: OrderBody}, access=Access.STAFF, idempotent=True, condition=Condition.OFFERED
    )
    async def attend_order(self, call: Call, id: Id) -> Response:
        """Mark an order as attended

        This clears all attention codes of the order, also one that was added a moment ago. A hold stays until the order
        is released, and `refund_by_hand` until the refund is marked as paid. `refund_incomplete` and
        `paid_without_stock` can only be cleared by name.
        """
        return await self._orders.change(call.command, call.caller, id, attend)

    @post(
        "/v1/orders/{id}/attended/{code}",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state",),
    )
    async def attend_order_code(self, call: Call, id: Id, code: AttentionCode) -> Response:
        """Remove one code for which an order needs attention

        The other codes stay. If the order does not have this code, nothing changes.
        """
        return await self._orders.change(call.command, call.caller, id, attend, code)

    @get("/v1/orders/{id}/events", {200: Page[EventBody]}, access=Access.SIGNED_IN)
    async def list_events(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """List the events of an order, the newest first"""
        order, _ = await self._order(call, id)
        return json_response(encode(await self._events(call, order, query)))

    async def _events(self, call: Call, order: Order, query: PageQuery) -> Page[EventBody]:
        page = await self._page_of_events(order, query)
        # A stored event means that the order has changed since it was read. Its record may then imply more events.
        if order.is_first_paying and any(record.mod_revision for record in page.data):
            page = await self._page_of_events((await self._order(call, order.id))[0], query)
        return page.with_items(
            event_of(decode_event(record.value), for_staff=call.caller.is_staff) for record in page.data
        )

    @get(
        "/v1/orders/{id}/events/stream",
        {200: EventStream},
        access=Access.SIGNED_IN,
        problems=("malformed_request", "too_many_streams"),
    )
    async def stream_events(self, call: Call, id: Id) -> web.StreamResponse:
        """Follow the events of an order

        The response is a stream of server-sent events. Each has its `seq` as the id, its type as the event, and an
        `EventBody` as the data. The stream begins with the first event. To continue an earlier stream, send the id of
        its last event as `Last-Event-ID`.

        The stream ends when the token expires or the session is revoked. Then open a new one with a new token.
        """
        order, _ = await self._order(call, id)
        return await self._feed.stream(call.request, call.caller, order)

    async def _page_of_events(self, order: Order, query: PageQuery) -> Page[kvstore.Record]:
        first = [kvstore.Record(event_key(order.id, one.seq), encode(one), 0, 0, 0) for one in first_events(order)]
        return await read_page(self._store, events_of(order.id), query, reverse=True, lowest=first, level="local")

    async def _order(self, call: Call, order_id: int) -> tuple[Order, int]:
        # `verify_guest` has read the order with a quorum during this request.
        level: kvstore.Level = "local" if is_guest(call.caller.user_id) else "linearizable"
        record = await self._store.get(order_key(order_id), level=level)
        order = decode_order(record.value) if record is not None else None
        # The response must not tell whether another user has an order with this id.
        if record is None or order is None or not may_see(call.caller, order):
            raise no_order()
        return order, record.mod_revision


def _payment_of(placed: Response) -> bytes:
    return part_key("payment", int(placed.location.rpartition("/")[2]), 1)


def _has_result(payment: Payment, _: int) -> bool:
    return payment.state not in AT_THE_PROVIDER


def _shown(ship_to: ShipTo | None) -> PostalAddress | None:
    return body_of(PostalAddress, ship_to) if ship_to is not None else None
