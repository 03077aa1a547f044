"""Endpoints of orders: place, read, find, count, cancel, follow their events, and attend to them."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web
from msgspec import UNSET, Meta
from msgspec.json import Decoder
from msgspec.structs import replace

import kvstore
from services.contracts.addresses import AddressInput, PostalAddress, checked_address
from services.contracts.carts import QuoteProblem
from services.contracts.orders import (
    LINES_MAX,
    EventBody,
    LineItem,
    OrderBody,
    OrderTotalBody,
    OverviewBody,
    StaffOrderBody,
    StatisticsBody,
)
from services.contracts.states import AT_THE_PROVIDER
from services.orders.actions import overview_of
from services.orders.checkout.placement import LineItemInput, OrderInput, OrderPlacement
from services.orders.event_stream import EventFeed
from services.orders.fulfilment import fulfilment_rules
from services.orders.order import cancellation_rules
from services.orders.order.bodies import event_of, order_body, order_of, paid_body
from services.orders.order.draft import Draft
from services.orders.order.order_store import OrderStore, may_see, no_order
from services.orders.order.records import (
    Order,
    Payment,
    ShipTo,
    address_key,
    decode_event,
    decode_order,
    event_key,
    events_of,
    first_events,
    order_key,
    part_key,
)
from services.orders.payments.api import WaitQuery
from services.orders.payments.results import PaymentResults
from services.orders.prices.pricing import Asker
from services.orders.staff.search import AttentionCode, OrderQuery, OrderSearch
from services.orders.staff.statistics import StatisticsQuery, read_statistics
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog
from services.shared.store.idempotency import Answer
from services.shared.store.ids import Id, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import body_of, encode, read_keys, revision_of
from services.shared.web.answers import json_response
from services.shared.web.bodies import RequestBody, Text
from services.shared.web.client_addresses import client_address
from services.shared.web.endpoints import Access, Call, EventStream, get, post
from services.shared.web.etags import tagged_response
from services.shared.web.paging import Page, PageQuery, page_of

LineItems = Annotated[tuple[LineItemInput, ...], Meta(min_length=1, max_length=LINES_MAX)]
_decode_body = Decoder(OrderBody).decode


class CancelInput(RequestBody, frozen=True):
    """Why the order is cancelled."""

    reason: Text


class CancelLinesInput(RequestBody, frozen=True):
    """The pieces to cancel, and why."""

    lines: LineItems
    reason: Text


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
    ) -> None:
        self._store = store
        self._personal = personal_data(store, Service.ORDERS)
        self._placement = placement
        self._orders = orders
        self._audit = AuditLog(store, Service.ORDERS)
        self._search = OrderSearch(store, self._audit)
        self._feed = feed
        self._results = results

    @post(
        "/v1/orders",
        {201: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        problems=(
            "unknown_product", "product_unavailable", "insufficient_stock", "mixed_currencies", "total_too_large",
            "total_changed", "product_changed", "too_many_pieces", "unpaid_limit", "not_found", "cart_ordered",
            "cart_changed", "cart_empty", "forbidden", "payment_method_unavailable", "amount_too_small", *QuoteProblem,
        ),
    )  # fmt: skip
    async def place_order(self, call: Call, body: OrderInput, query: WaitQuery) -> Answer:
        """Place an order

        If there is too little stock of one product, nothing is ordered. Pay the order before `expires_at`; after that
        it expires, and its goods are sold to others. An order that costs nothing is confirmed at once.

        With `payment`, the same request begins to pay the order. That is the payment with the attempt 1. An order that
        costs nothing gets no payment.

        With `payment` and `wait`, the answer comes when the payment has a result, and shows the order as it is then. A
        repeated request shows it as it is by that time. If the order is still `pending_payment`, read the payment: it
        has failed, needs the customer, or takes longer. The order stays, and can be paid with another card.
        """
        if body.payment is not UNSET:
            body.payment.check_allowed(call.caller)
            if query.wait:
                return await self._place_and_wait(call, body, query.wait)
        return await self._placement.place(call.command, _buyer(call, body), body)

    async def _place_and_wait(self, call: Call, body: OrderInput, wait_s: int) -> Answer:
        user_id = call.caller.user_id
        await self._results.begin()
        answer = await self._placement.place(call.command, _buyer(call, body), body)
        if answer.status != 201:
            return answer
        placed = _decode_body(answer.body)
        if not placed.total:
            return answer
        key = part_key("payment", placed.id, 1)
        is_new = not answer.is_repeated
        try:
            found = await self._results.wait(call.request, user_id, key, wait_s, _has_result, is_new=is_new)
            shown = paid_body(placed, found[0]) if found is not None and is_new else None
            shown = shown or order_body((await self._order(call, placed.id))[0])
        except kvstore.KvError:  # an error would tell the client that nothing has changed, and it might pay again
            return answer
        return replace(answer, body=shown)

    @get("/v1/orders", {200: Page[OrderBody]}, access=Access.SIGNED_IN, problems=("forbidden",))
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

        A period has at most 200 intervals, and each is in the answer, also an empty one. At most 20,000 orders are
        counted, the newest first. If the period has more, `is_complete` is false.
        """
        return json_response(encode(await read_statistics(self._store, query)))

    @get("/v1/orders/{id}", {200: OrderBody, 304: None}, access=Access.SIGNED_IN)
    async def read_order(self, call: Call, id: Id) -> web.Response:
        """Read an order

        Only its owner and staff can read it. Others get 404.
        """
        order, revision = await self._order(call, id)
        return tagged_response(call.request, order_body(order), revision)

    @get("/v1/orders/{id}/overview", {200: OverviewBody}, access=Access.SIGNED_IN)
    async def read_order_overview(self, call: Call, id: Id) -> web.Response:
        """Read an order with its parts, and the actions that it allows

        A client can offer exactly these actions, and need not know the rules. Customers get their own actions, and
        staff get all. If the order changes meanwhile, the command is still refused.
        """
        found = await self._orders.read_for(call.caller, id)
        return json_response(encode(overview_of(found, now_ms(), is_staff=call.caller.is_staff)))

    @get("/order/{id}", {200: OrderTotalBody, 304: None}, access=Access.SIGNED_IN)
    async def read_order_total(self, call: Call, id: Id) -> web.Response:
        """Read an order's total"""
        order, revision = await self._order(call, id)
        body = encode(OrderTotalBody(order.id, order.user_id, order.total))
        return tagged_response(call.request, body, revision)

    @get("/v1/orders/{id}/details", {200: StaffOrderBody, 304: None}, access=Access.STAFF)
    async def read_order_details(self, call: Call, id: Id) -> web.Response:
        """Read an order with its details for staff

        These are the delivery address, and the codes for which staff have to look at the order.
        """
        record, address = await read_keys(self._store, (order_key(id), address_key(id)))
        if record is None:
            raise no_order()
        order = decode_order(record.value)
        ship_to = await self._personal.decode(ShipTo, address.value) if address is not None else None
        codes = order.attention_codes
        body = encode(StaffOrderBody(order_of(order), codes[-1] if codes else None, codes, _shown(ship_to)))
        await self._audit.record_view(call.staff, order.user_id)
        # The address is a record of its own, so the ETag has both revisions.
        return tagged_response(call.request, body, record.mod_revision, revision_of(address))

    @post(
        "/v1/orders/{id}/cancel", {200: OrderBody}, access=Access.SIGNED_IN, idempotent=True, problems=("order_state",)
    )
    async def cancel_order(self, call: Call, id: Id, body: CancelInput) -> Answer:
        """Cancel an order

        This is possible until something is shipped. The payment is voided or refunded. Until that is done, the order is
        `cancelling`.
        """
        return await self._orders.change(call.command, call.caller, id, cancellation_rules.cancel, body.reason)

    @post(
        "/v1/orders/{id}/cancel-lines",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        problems=("order_state", "not_in_order", "too_many_refunds"),
    )
    async def cancel_lines(self, call: Call, id: Id, body: CancelLinesInput) -> Answer:
        """Cancel lines of an order, or parts of them

        For pieces of a confirmed order that cannot be shipped. Their price is refunded.
        """

        def cancel(draft: Draft) -> None:
            cancellation_rules.cancel_lines(draft, line_items(draft, body.lines), body.reason)

        return await self._orders.change(call.command, call.caller, id, cancel)

    @get("/v1/orders/{id}/ship-to", {200: PostalAddress, 304: None}, access=Access.SIGNED_IN)
    async def read_ship_to(self, call: Call, id: Id) -> web.Response:
        """Read the delivery address of an order"""
        order, _ = await self._order(call, id)
        record = await self._store.get(address_key(id))
        if record is None:
            raise Problem("not_found", "The order has no delivery address")
        if order.user_id != call.caller.user_id:
            await self._audit.record_view(call.staff, order.user_id)
        ship_to = await self._personal.decode(ShipTo, record.value)
        return tagged_response(call.request, encode(_shown(ship_to)), record.mod_revision)

    @post(
        "/v1/orders/{id}/ship-to",
        {200: PostalAddress},
        access=Access.SIGNED_IN,
        idempotent=True,
        problems=("order_state", "country_fixed"),
    )
    async def change_ship_to(self, call: Call, id: Id, body: AddressInput) -> Answer:
        """Set the delivery address of an order

        This is possible until something is shipped, and again if a parcel was lost or came back. If the order's quote
        has a country, the address must be in it: tax and shipping were calculated for it.
        """
        ship_to = body_of(ShipTo, checked_address(body))
        stored = await self._personal.encode(ship_to, SHOP)

        def change(draft: Draft) -> Answer:
            fulfilment_rules.change_address(draft, stored)
            if (country := draft.order.quote.country) not in ("", ship_to.country):
                detail = f"Tax and shipping are those for {country}. For another country, cancel and order again"
                raise field_problem("/country", "country_fixed", detail, problem="country_fixed")
            return Answer(200, encode(_shown(ship_to)), is_personal=True)

        return await self._orders.change(call.command, call.caller, id, change)

    @post("/v1/orders/{id}/attended", {200: OrderBody}, access=Access.STAFF, idempotent=True)
    async def attend_order(self, call: Call, id: Id) -> Answer:
        """Mark an order as attended

        This removes all codes for which staff have to look at the order, also a code that came a moment ago.
        """
        return await self._orders.change(call.command, call.caller, id, Draft.mark_attended)

    @post("/v1/orders/{id}/attended/{code}", {200: OrderBody}, access=Access.STAFF, idempotent=True)
    async def attend_order_code(self, call: Call, id: Id, code: AttentionCode) -> Answer:
        """Remove one code for which an order needs attention

        The other codes stay. If the order does not have this code, nothing changes.
        """
        return await self._orders.change(call.command, call.caller, id, Draft.mark_attended, code)

    @get("/v1/orders/{id}/events", {200: Page[EventBody]}, access=Access.SIGNED_IN)
    async def list_events(self, call: Call, id: Id, query: PageQuery) -> web.Response:
        """List the events of an order, the newest first"""
        order, _ = await self._order(call, id)
        page = await self._page_of_events(order, query)
        # A stored event means that the order has changed since it was read. Then it may tell more events itself.
        if order.is_first_paying and any(record.mod_revision for record in page.data):
            page = await self._page_of_events((await self._order(call, id))[0], query)
        events = [event_of(decode_event(record.value), for_staff=call.caller.is_staff) for record in page.data]
        return json_response(encode(page.showing(events)))

    @get(
        "/v1/orders/{id}/events/stream",
        {200: EventStream},
        access=Access.SIGNED_IN,
        problems=("malformed_request", "too_many_streams"),
    )
    async def stream_events(self, call: Call, id: Id) -> web.StreamResponse:
        """Follow the events of an order

        The answer is a stream of server-sent events. Each has its `seq` as the id, its type as the event, and an
        `EventBody` as the data. The stream begins with the first event. To continue an earlier stream, send the id of
        its last event as `Last-Event-ID`.

        The stream ends when the token expires or the session ends. Then open a new one with a new token.
        """
        order, _ = await self._order(call, id)
        return await self._feed.stream(call.request, call.caller, order)

    async def _page_of_events(self, order: Order, query: PageQuery) -> Page[kvstore.Record]:
        first = [kvstore.Record(event_key(order.id, one.seq), encode(one), 0, 0, 0) for one in first_events(order)]
        return await page_of(self._store, events_of(order.id), query, reverse=True, lowest=first)

    async def _order(self, call: Call, order_id: int) -> tuple[Order, int]:
        record = await self._store.get(order_key(order_id))
        order = decode_order(record.value) if record is not None else None
        # The answer must not tell whether another user has an order with this id.
        if record is None or order is None or not may_see(call.caller, order.user_id):
            raise no_order()
        return order, record.mod_revision


def _has_result(payment: Payment, _: int) -> bool:
    return payment.state not in AT_THE_PROVIDER


def _shown(ship_to: ShipTo | None) -> PostalAddress | None:
    return body_of(PostalAddress, ship_to) if ship_to is not None else None


def _buyer(call: Call, body: OrderInput) -> Asker:
    """Return who places the order. The network address costs time, and only a coupon needs it."""
    return Asker(call.caller.user_id, "" if body.coupon is UNSET else client_address(call.request))
