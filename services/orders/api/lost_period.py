"""Endpoints that show what a restore has lost (`lost_period/`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, ClassVar, Final

from aiohttp import web
from msgspec import Meta

import kvstore
from services.contracts.invoices import LostDocumentBody
from services.contracts.lost_orders import DoneBody, LostOrderBody, LostPeriodBody
from services.contracts.order_inputs import LineItemInput
from services.contracts.orders import LINES_BYTES_MAX, LINES_MAX, LineItem
from services.orders.invoices.export import export_lost, export_lost_workbook
from services.orders.invoices.lost_documents import read_lost_documents
from services.orders.lost_period.contacts import find_by_contact
from services.orders.lost_period.copying import read_later_data_ms
from services.orders.lost_period.orders import prepare_closing, read_lost_order, read_lost_orders
from services.orders.records.lost_period import LOST_DOCUMENTS, OPEN_ORDERS
from services.orders.records.orders import ShipTo
from services.orders.records.restores import read_restore
from services.shared.api.endpoints import Access, Call, get, post
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.api.uploads import Media
from services.shared.http.bodies import RequestBody
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.search_terms import Terms, person_line
from services.shared.spreadsheets.writing import CSV, XLSX
from services.shared.store.audit_log import AuditLog
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import Id, IdGenerator, parse_order_number, timestamp
from services.shared.store.owners import Service
from services.shared.store.records import encode

_NO_COPY: Final = "There is no copy of this order from a lost period"


class DoneInput(RequestBody, frozen=True):
    """The units to take out of stock, because they have left with an order that the shop no longer has."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    deduct: Annotated[tuple[LineItemInput, ...], Meta(max_length=LINES_MAX)] = ()


class LostOrderQuery(PageQuery, frozen=True):
    q: Annotated[str, Meta(max_length=300, description="An order number, or a name or email address.")] | None = None


class LostPeriodEndpoints:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._audit = AuditLog(store, Service.ORDERS)
        self._ids = IdGenerator()

    @get("/v1/lost-period", {200: LostPeriodBody}, access=Access.STAFF)
    async def read_lost_period(self, call: Call) -> web.Response:
        """Read how much is known of the period that the last restore has lost"""
        lost = (await read_restore(self._store)).orders
        until_ms = await read_later_data_ms(self._store)
        is_known = until_ms > 0 and (lost is None or until_ms >= lost.from_ms)
        count = (await self._store.range(prefix=OPEN_ORDERS, count_only=True)).count
        return json_response(encode(LostPeriodBody(timestamp(until_ms) if is_known else None, count)))

    @get("/v1/lost-orders", {200: Page[LostOrderBody]}, access=Access.STAFF)
    async def list_lost_orders(self, call: Call, query: LostOrderQuery) -> web.Response:
        """List the orders that were placed or changed in a lost period, oldest first

        An order stays in the list until staff mark it as done. After that, only its number finds it. A search returns a
        single page.
        """
        if query.q:
            page = Page(await self._search(query.q, query.limit), False, None)
        else:
            index = await read_page(self._store, OPEN_ORDERS, query)
            page = index.with_items(int(record.key.removeprefix(OPEN_ORDERS)) for record in index.data)
        orders = await read_lost_orders(self._store, page.data)
        await self._record_view(call, orders)
        return json_response(encode(page.with_items(orders)))

    async def _search(self, text: str, limit: int) -> list[int]:
        if (order_id := parse_order_number(text)) is not None:
            return [order_id]
        terms = Terms(text)

        def matches(ship_to: ShipTo) -> bool:
            return bool(terms.matching_lines(f"{person_line(ship_to.name, ship_to.email)}\n".encode()))

        return await find_by_contact(self._store, matches, limit)

    @get("/v1/lost-orders/{id}", {200: LostOrderBody}, access=Access.STAFF)
    async def read_lost_order(self, call: Call, id: Id) -> web.Response:
        """Read what happened to an order in a lost period"""
        lost = await read_lost_order(self._store, id)
        if lost is None:
            raise Problem("not_found", _NO_COPY)
        await self._record_view(call, [lost])
        return json_response(encode(lost))

    @post(
        "/v1/lost-orders/{id}/done",
        {200: DoneBody},
        access=Access.STAFF,
        idempotent=True,
        problems=("order_state", "unusable_value"),
    )
    async def close_lost_order(self, call: Call, id: Id, body: DoneInput) -> Response:
        """Mark the lost changes of an order as done

        This deletes the copy of its contact. Its documents remain. If the order was paid and shipped, its unmatched
        payment is marked as done too.
        """
        deducted = [LineItem(line.sku, line.quantity) for line in body.deduct]

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            lost = await read_lost_order(self._store, id)
            if lost is None:
                raise Problem("not_found", _NO_COPY)
            return await prepare_closing(self._store, self._ids, lost, deducted, call.caller.user_id)

        return await call.command.run(self._store, prepare)

    @get("/v1/lost-documents", {200: Page[LostDocumentBody]}, access=Access.STAFF)
    async def list_lost_documents(self, call: Call, query: PageQuery) -> web.Response:
        """List the documents that were issued in a lost period, newest order first

        Read one with `GET /v1/orders/{id}/documents/{number}`.
        """
        page = await read_page(self._store, LOST_DOCUMENTS, query, reverse=True)
        positions = [tuple(map(int, record.key.split(b"/")[-2:])) for record in page.data]
        documents = {
            (order_id, lost.summary.number): lost
            for order_id in {order_id for order_id, _ in positions}
            for lost in await read_lost_documents(self._store, order_id)
        }
        return json_response(encode(page.with_items(documents[key] for key in positions if key in documents)))

    @get("/v1/lost-document-export", {200: Media(CSV)}, access=Access.STAFF)
    async def export_lost_documents(self, call: Call) -> web.Response:
        """Export the documents that were issued in a lost period as CSV

        It has the columns of `GET /v1/document-export`, which omits these documents. A document that was issued again
        is followed by rows that reverse it, under the number and date of its replacement.
        """
        return web.Response(body=await export_lost(self._store), content_type=CSV, charset="utf-8")

    @get("/v1/lost-document-export.xlsx", {200: Media(XLSX)}, access=Access.STAFF, problems=("workbook_too_large",))
    async def export_lost_documents_workbook(self, call: Call) -> web.Response:
        """Export the documents that were issued in a lost period as a workbook"""
        return web.Response(body=await export_lost_workbook(self._store), content_type=XLSX)

    async def _record_view(self, call: Call, orders: Sequence[LostOrderBody]) -> None:
        if customers := {lost.order.user_id for lost in orders if lost.contact}:
            await self._audit.record_view(call.staff, *customers)
