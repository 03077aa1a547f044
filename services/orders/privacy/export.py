"""Export of a customer's orders and carts.

Customers can export their own data. Admins can export anyone's, which is recorded in the audit log.

Guests are identified only by the encrypted email address on each order, so finding them requires a scan of all
addresses. This is slow, but complete and rarely needed. It is restricted to admins, because this service cannot verify
who owns an email address.
"""

from __future__ import annotations

from typing import Annotated, Final

from aiohttp import web
from msgspec import Meta, Raw, Struct
from msgspec.structs import asdict, replace

import kvstore
from services.contracts.carts import CartState
from services.contracts.email_addresses import normalise_email
from services.contracts.invoices import DocumentBody
from services.contracts.lost_orders import LostOrderBody
from services.contracts.orders import (
    ContactBody,
    EventBody,
    GrantBody,
    LineItem,
    OrderBody,
    PaymentBody,
    RefundBody,
    ReturnBody,
    ShipmentBody,
    WithdrawalBody,
    is_guest,
)
from services.contracts.privacy import RetainedOrderBody
from services.orders.checkout.carts import cart_key, decode_cart, user_carts_prefix
from services.orders.invoices.buyers import read_buyer
from services.orders.lost_period.contacts import find_by_account, find_by_contact, read_lost_buyer
from services.orders.lost_period.orders import read_lost_orders
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import decode_intact, report_damage
from services.orders.records.full_order import FullOrder
from services.orders.records.invoices import decode_document, documents_prefix
from services.orders.records.lost_period import lost_documents_prefix
from services.orders.records.orders import (
    ADDRESSES,
    Note,
    Order,
    ShipTo,
    address_key,
    decode_event,
    decode_order,
    first_events,
    notes_prefix,
    order_events_prefix,
    order_key,
    user_orders_prefix,
)
from services.orders.rules.bodies import build_order_body, contact_body, event_body, payment_body, withdrawal_body
from services.shared.api.endpoints import Access, Call, get
from services.shared.api.paging import Page, PageQuery, encode_cursor, key_after_cursor, read_page
from services.shared.auth.tokens import Role
from services.shared.http.responses import json_response
from services.shared.problems import Problem, parameter_problem
from services.shared.store.audit_log import AuditLog
from services.shared.store.ids import ID_MAX, Id, Timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import body_of, encode, read_values
from services.shared.store.sealing import DECODE_ERRORS

_ADDRESSES_PER_SCAN: Final = 2000  # addresses per page; roughly fills one store response
_PAGE_BYTES: Final = 1024 * 1024  # soft limit: the order that exceeds it is still included


class ExportQuery(PageQuery, frozen=True):
    user_id: Annotated[Id, Meta(description="Admins only: the account to export.")] | None = None


class OrderExportQuery(ExportQuery, frozen=True):
    guest_email: (
        Annotated[str, Meta(min_length=1, max_length=254, description="Admins only: a guest's email address.")] | None
    ) = None


class NoteExport(Struct, frozen=True):
    """A staff note, without its author."""

    text: str
    created_at: Timestamp


class OrderExport(Struct, frozen=True):
    """Everything stored about an order. `contact` is null if the address is missing or erased."""

    order: OrderBody
    contact: ContactBody | None
    payments: list[PaymentBody]
    grants: list[GrantBody]
    refunds: list[RefundBody]
    shipments: list[ShipmentBody]
    returns: list[ReturnBody]
    notes: list[NoteExport]
    documents: list[DocumentBody]
    events: list[EventBody]
    withdrawals: list[WithdrawalBody]


class CartExport(Struct, frozen=True):
    id: int
    state: CartState
    lines: list[LineItem]
    created_at: Timestamp
    updated_at: Timestamp


class ExportEndpoints:
    def __init__(self, store: kvstore.Client, orders: OrderStore) -> None:
        self._store = store
        self._orders = orders
        self._personal = personal_data(store, Service.ORDERS)
        self._audit = AuditLog(store, Service.ORDERS)

    @get("/v1/order-exports", {200: Page[OrderExport]}, access=Access.SIGNED_IN, problems=("forbidden",))
    async def export_orders(self, call: Call, query: OrderExportQuery) -> web.Response:
        """Export orders with all their data

        Returns your own orders with their addresses, payments, refunds, shipments, returns, staff notes, invoices and
        history. Admins may specify an account or a guest. A page may be short or even empty, so continue for as long as
        there is a `next_cursor`. The last page adds the copies of orders that a restore has lost.
        """
        prefix, page = await self._find_orders(call, query)
        exports: list[Raw] = []
        size = 0
        cursor = page.next_cursor
        guests = set()
        for record in page.data:
            snapshot = await self._orders.read(int(record.key.rpartition(b"/")[2]))
            if snapshot is None or (query.guest_email is not None and not is_guest(snapshot.order.user_id)):
                continue
            guests.add(snapshot.order.user_id)
            exports.append(Raw(encode(await self._export(snapshot))))
            size += len(exports[-1])
            if record is not page.data[-1] and (size > _PAGE_BYTES or len(exports) == query.limit):
                cursor = encode_cursor(record.key.removeprefix(prefix))
                break
        if cursor is None:
            for lost in await self._find_lost_orders(call, query):
                guests.add(lost.order.user_id)
                exports.append(Raw(encode(await self._export_lost(lost))))
        if query.guest_email is not None and (guests or query.starting_after is None):
            await self._audit.record_view(call.staff, *guests)
        return json_response(encode(Page(exports, cursor is not None, cursor)))

    @get("/v1/retained-orders", {200: Page[RetainedOrderBody]}, access=Access.SIGNED_IN, problems=("forbidden",))
    async def list_retained_orders(self, call: Call, query: OrderExportQuery) -> web.Response:
        """List the orders that remain after an erasure

        Selects orders like `GET /v1/order-exports`. Use it before an erasure to warn of open orders, or afterwards to
        see what is left. A guest's orders are found only while they have contact details.
        """
        _, page = await self._find_orders(call, query)
        records = await self._store.get_many(order_key(int(entry.key.rpartition(b"/")[2])) for entry in page.data)
        orders = await decode_intact(self._store, records, decode_order)
        lost_orders = await self._find_lost_orders(call, query) if page.next_cursor is None else []
        if query.guest_email is not None:
            orders = [order for order in orders if is_guest(order.user_id)]
            guests = {order.user_id for order in orders} | {lost.order.user_id for lost in lost_orders}
            if guests or query.starting_after is None:
                await self._audit.record_view(call.staff, *guests)
        bodies = [*map(_retained_body, orders), *map(_retained_lost_body, lost_orders)]
        return json_response(encode(page.with_items(bodies)))

    @get("/v1/cart-exports", {200: Page[CartExport]}, access=Access.SIGNED_IN, problems=("forbidden",))
    async def export_carts(self, call: Call, query: ExportQuery) -> web.Response:
        """Export carts with their lines

        Returns your own carts. Admins may specify an account.
        """
        page = await read_page(self._store, user_carts_prefix(await self._target_user_id(call, query)), query)
        keys = [cart_key(ID_MAX - int(record.key.rpartition(b"/")[2])) for record in page.data]
        carts = await read_values(self._store, keys, decode_cart)
        bodies = (body_of(CartExport, cart, lines=[body_of(LineItem, line) for line in cart.lines]) for cart in carts)
        return json_response(encode(page.with_items(bodies)))

    async def _find_orders(self, call: Call, query: OrderExportQuery) -> tuple[bytes, Page[kvstore.Record]]:
        """Return a page of records whose keys end in an order id, and the prefix of those keys."""
        if query.guest_email is None:
            prefix = user_orders_prefix(await self._target_user_id(call, query))
            return prefix, await read_page(self._store, prefix, query)
        _check_admin(call)
        if query.user_id is not None:
            raise parameter_problem("user_id", "not_combinable", "Specify user_id or guest_email, not both")
        return ADDRESSES, await self._find_addresses(query.guest_email, query)

    async def _find_lost_orders(self, call: Call, query: OrderExportQuery) -> list[LostOrderBody]:
        """Return the copies of the orders that a restore has lost. `_find_orders` must have authorised the query.

        An email address also finds those of accounts, because the restore may have lost the account too.
        """
        if query.guest_email is None:
            order_ids = await find_by_account(self._store, query.user_id or call.caller.user_id)
        else:
            email = normalise_email(query.guest_email)
            order_ids = await find_by_contact(self._store, lambda ship_to: normalise_email(ship_to.email) == email)
        return [lost for lost in await read_lost_orders(self._store, order_ids) if not lost.has_survived]

    async def _target_user_id(self, call: Call, query: ExportQuery) -> int:
        if query.user_id is None:
            return call.caller.user_id
        _check_admin(call)
        await self._audit.record_view(call.staff, query.user_id)
        return query.user_id

    async def _find_addresses(self, email: str, query: PageQuery) -> Page[kvstore.Record]:
        """Scan the next page of addresses and return those that match `email`. Report and skip damaged ones."""
        start = ADDRESSES + key_after_cursor(query.starting_after)
        page = await self._store.range(start, kvstore.prefix_end(ADDRESSES), limit=_ADDRESSES_PER_SCAN)
        normalised_email = normalise_email(email)
        records = []
        for record in page.records:
            try:
                contact = await self._personal.decode(ShipTo, record.value)
            except DECODE_ERRORS:
                await report_damage(self._store, record.key)
                continue
            if contact.email and normalise_email(contact.email) == normalised_email:
                records.append(record)
        cursor = encode_cursor(page.records[-1].key.removeprefix(ADDRESSES)) if page.more else None
        return Page(records, page.more, cursor)

    async def _export(self, snapshot: FullOrder) -> OrderExport:
        order = snapshot.order
        address = await self._store.get(address_key(order.id))
        buyers = [
            await read_buyer(self._store, order.id, edition) for edition in range(order.edition + 1) if order.documents
        ]
        notes = await self._personal.decode_all(Note, await self._values(notes_prefix(order.id)))
        documents = map(decode_document, await self._values(documents_prefix(order.id)) if order.documents else ())
        events = first_events(order)
        if len(events) < order.events:
            events += map(decode_event, await self._values(order_events_prefix(order.id)))
        return OrderExport(
            build_order_body(order),
            contact_body(order.id, await self._personal.decode(ShipTo, address.value)) if address else None,
            [payment_body(payment) for payment in snapshot.payments.values()],
            [body_of(GrantBody, grant) for grant in snapshot.grants.values()],
            [body_of(RefundBody, refund) for refund in snapshot.refunds.values() if refund.is_for_customer],
            [body_of(ShipmentBody, shipment) for shipment in snapshot.shipments.values()],
            [body_of(ReturnBody, return_) for return_ in snapshot.returns.values()],
            [body_of(NoteExport, note) for note in notes],
            [
                DocumentBody(**asdict(document), buyer=buyers[document.edition])
                for document in documents
                if document.summary.kind.is_for_customer
            ],
            [event_body(event) for event in events],
            [
                withdrawal_body(withdrawal, order, is_staff=withdrawal.state != "unconfirmed")
                for withdrawal in order.withdrawals
            ],
        )

    async def _export_lost(self, lost: LostOrderBody) -> OrderExport:
        changes = lost.changes
        documents = [
            DocumentBody(
                **asdict(document), buyer=(await read_lost_buyer(self._store, lost.order.id, document.edition))[1]
            )
            for document in map(decode_document, await self._values(lost_documents_prefix(lost.order.id)))
            if document.summary.kind.is_for_customer
        ]
        return OrderExport(
            lost.order,
            lost.contact,
            changes.payments,
            grants=[],
            refunds=changes.refunds,
            shipments=changes.shipments,
            returns=changes.returns,
            notes=[],
            documents=documents,
            events=[replace(event, actor=None) for event in changes.events],
            withdrawals=[],
        )

    async def _values(self, prefix: bytes) -> list[bytes]:
        return [record.value async for record in self._store.scan(prefix=prefix)]


def _retained_body(order: Order) -> RetainedOrderBody:
    return RetainedOrderBody(
        order.id,
        order.number,
        order.documents,
        is_open=order.is_in_progress or order.owes_refund,
        gets_emails=order.is_mailed and not (order.is_email_rejected or order.is_email_wrong),
    )


def _retained_lost_body(lost: LostOrderBody) -> RetainedOrderBody:
    return RetainedOrderBody(lost.order.id, lost.order.number, len(lost.documents), is_open=False, gets_emails=False)


def _check_admin(call: Call) -> None:
    if call.caller.role is not Role.ADMIN:
        raise Problem("forbidden", "Only an admin can export another person's data")
