"""Back-office endpoints: order search, pick lists, packing slips, the shipping export and order notes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Annotated

from aiohttp import web
from msgspec import Meta
from msgspec.structs import replace

import kvstore
from services.contracts.orders import (
    SLIPS_MAX,
    ExportStatus,
    LineItem,
    NoteBody,
    OrderListBody,
    PackingSlipBody,
    WaitsFor,
)
from services.contracts.shipping import EXPORT_ORDERS_MAX, EXPORT_SELECTION_MAX, NEXT_CURSOR_HEADER, PickListBody
from services.orders.order.contacts import read_contacts
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import report_damage
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import order_key
from services.orders.records.restores import Restore, read_restore
from services.orders.rules import fulfilment_rules
from services.orders.rules.actions import build_packing_slip, lines_to_pack
from services.orders.rules.draft import Draft
from services.orders.staff.notes import OrderNotes
from services.orders.staff.pick_list import build_pick_list, find_orders_to_pick
from services.orders.staff.search import OrderSearch, StaffQuery
from services.orders.staff.shipping_export import csv_file, export_status, exportable_lines, parcel_rows, workbook_file
from services.shared.api.endpoints import Access, Call, Query, get, post
from services.shared.api.paging import Cursor
from services.shared.api.uploads import Media
from services.shared.auth.tokens import Scope
from services.shared.http.bodies import LongText, RequestBody
from services.shared.http.responses import json_response
from services.shared.problems import Problem, parameter_problem
from services.shared.spreadsheets.writing import CSV, XLSX
from services.shared.store.audit_log import AuditLog
from services.shared.store.idempotency import Response
from services.shared.store.ids import ID_MAX, Id, now_ms
from services.shared.store.records import encode
from services.shared.store.sealing import DECODE_ERRORS

_FileEncoder = Callable[[Sequence[Sequence[str]]], Awaitable[bytes]]


class NoteInput(RequestBody, frozen=True):
    """The text of a note. Line feeds are the only control characters allowed."""

    text: LongText


def _order_ids(count_max: int) -> Meta:
    return Meta(
        max_length=17 * count_max,
        pattern=rf"\A[0-9]{{1,16}}(,[0-9]{{1,16}}){{0,{count_max - 1}}}\Z",
        description=f"A comma-separated list of at most {count_max} order ids.",
        examples=["1,2"],
    )


def _parse_ids(text: str) -> list[int]:
    """Return the distinct ids in a comma-separated list, skipping numbers that no order can have."""
    return [number for number in dict.fromkeys(map(int, text.split(","))) if 0 < number <= ID_MAX]


class SlipQuery(Query, frozen=True):
    orders: Annotated[str, _order_ids(SLIPS_MAX)]
    shipment: Annotated[int, Meta(ge=1, le=fulfilment_rules.SHIPMENTS_MAX)] | None = None


class SelectionQuery(Query, frozen=True):
    starting_after: Cursor | None = None
    orders: Annotated[str, _order_ids(EXPORT_SELECTION_MAX)] | None = None

    def check(self) -> None:
        if self.orders is not None and self.starting_after is not None:
            raise parameter_problem("starting_after", "not_combinable", "Send either orders or starting_after")


class ShippingExportQuery(SelectionQuery, frozen=True):
    only_new: bool = False


class BackOfficeEndpoints:
    def __init__(self, store: kvstore.Client, orders: OrderStore, search: OrderSearch, audit: AuditLog) -> None:
        self._store = store
        self._orders = orders
        self._search = search
        self._audit = audit

    @get("/v1/staff-orders", {200: OrderListBody}, access=Access.STAFF, scope=Scope.READ_ORDERS)
    async def search_orders(self, call: Call, query: StaffQuery) -> web.Response:
        """Search orders, with customer details and counts of pending work

        This works like `GET /v1/orders`, but also matches details that a customer might give over the phone. For the
        packing list, send `waits_for=shipment` and `oldest_first=true`. The audit log records which customers were
        returned, but not `q`.
        """
        return json_response(encode(await self._search.with_contacts(query, call.staff)))

    @get("/v1/pick-list", {200: PickListBody}, access=Access.STAFF)
    async def read_pick_list(self, call: Call, query: SelectionQuery) -> web.Response:
        """Total the units to pack by product

        This covers the oldest 1,000 orders that wait for shipment, including pickups, or those in `orders`. If there
        are more, send `next_cursor` as `starting_after`. No order is handed over to the warehouse.
        """
        query.check()
        if query.orders is not None:
            ids, cursor = _parse_ids(query.orders), None
        else:
            ids, cursor = await find_orders_to_pick(self._search, call.caller, query.starting_after)
        return json_response(encode(await build_pick_list(self._store, self._orders, ids, cursor)))

    @get(
        "/v1/packing-slips",
        {200: list[PackingSlipBody]},
        access=Access.STAFF,
        scope=Scope.READ_ORDERS,
        extra_scope=Scope.SHIP_ORDERS,
    )
    async def list_packing_slips(self, call: Call, query: SlipQuery) -> web.Response:
        """Read the packing slips of several orders

        Slips are returned in the requested order, skipping unknown ids and damaged orders. Each order with units to
        pack is recorded as handed over to the warehouse, except by `HEAD`. For the slip of an existing shipment, such
        as a free replacement, send its number as `shipment`, which hands nothing over.
        """
        if call.request.method == "HEAD":
            return web.Response(content_type="application/json")
        ids = _parse_ids(query.orders)
        restore = await read_restore(self._store)
        select_units = lines_to_pack if query.shipment is None else lambda *_: ()
        orders = await self._hand_over(ids, select_units, restore, is_export=False)
        contacts = await read_contacts(self._store, ids)
        await self._audit.record_view(call.staff, *{full_order.order.user_id for full_order in orders})
        slips = [
            build_packing_slip(full_order, contacts.get(full_order.order.id), now_ms(), restore, query.shipment)
            for full_order in orders
        ]
        return json_response(encode(slips))

    @get(
        "/v1/shipping-export",
        {200: Media(CSV)},
        access=Access.STAFF,
        scope=Scope.READ_ORDERS,
        extra_scope=Scope.SHIP_ORDERS,
    )
    async def export_orders_to_ship(self, call: Call, query: ShippingExportQuery) -> web.Response:
        """Export the orders to ship as CSV, with their addresses

        Oldest first. The file excludes pickups, partly shipped cash-on-delivery orders, and orders that are on hold,
        need attention or cannot currently be shipped. It covers at most 1,000 orders. If there are more, send the
        `Next-Cursor` response header as `starting_after`.

        Orders are exported again until they ship. To avoid duplicate labels, send `only_new`, which skips an order
        unless its `export_status` is `new`, even if two exports run concurrently. `orders` selects orders by id.

        Exported orders are recorded as handed over to the warehouse, and their customers are listed in the audit log.
        `HEAD` records nothing.
        """
        return await self._export(call, query, csv_file, f"{CSV}; charset=utf-8")

    @get(
        "/v1/shipping-export.xlsx",
        {200: Media(XLSX)},
        access=Access.STAFF,
        scope=Scope.READ_ORDERS,
        extra_scope=Scope.SHIP_ORDERS,
        problems=("workbook_too_large",),
    )
    async def export_orders_to_ship_as_workbook(self, call: Call, query: ShippingExportQuery) -> web.Response:
        """Export the orders to ship as a workbook, with their addresses

        This works like `GET /v1/shipping-export`, and records the same. Weights and amounts are numbers, and all other
        cells are text. An additional, empty column `tracking_number` keeps every digit that is typed into it.
        """
        return await self._export(call, query, workbook_file, XLSX)

    async def _export(
        self, call: Call, query: ShippingExportQuery, encode_file: _FileEncoder, content_type: str
    ) -> web.Response:
        query.check()
        headers = {"Content-Type": content_type}
        if call.request.method == "HEAD":
            return web.Response(headers=headers)
        if query.orders is not None:
            ids = _parse_ids(query.orders)
        else:
            ids, cursor = await self._find_orders_to_ship(call, query.starting_after)
            headers |= {NEXT_CURSOR_HEADER: cursor} if cursor else {}
        restore = await read_restore(self._store)
        rows: list[list[str]] = []
        for offset in range(0, len(ids), SLIPS_MAX):
            orders = await self._record_export(ids[offset : offset + SLIPS_MAX], restore, only_new=query.only_new)
            if query.orders is not None:  # the search audits the others
                await self._audit.record_view(call.staff, *{full_order.order.user_id for full_order in orders})
            rows += await parcel_rows(self._store, orders, restore)
        return web.Response(body=await encode_file(rows), headers=headers)

    async def _find_orders_to_ship(self, call: Call, cursor: str | None) -> tuple[list[int], str | None]:
        """Return the ids of the oldest orders that wait for shipment, and the cursor for any further ones."""
        ids: list[int] = []
        for _ in range(EXPORT_ORDERS_MAX // SLIPS_MAX):
            query = StaffQuery(waits_for=WaitsFor.SHIPMENT, oldest_first=True, limit=SLIPS_MAX, starting_after=cursor)
            page = await self._search.with_contacts(query, call.staff)
            if not page.is_complete:
                raise Problem("store_unavailable", "The order index is being built. Try again in a minute")
            ids += [entry.order.id for entry in page.data]
            if (cursor := page.next_cursor) is None:
                break
        return ids, cursor

    async def _record_export(self, ids: list[int], restore: Restore, *, only_new: bool) -> list[FullOrder]:
        """Hand over the orders for an export, and return them. Each status is checked within its transaction."""
        is_wanted: dict[int, bool] = {}

        def select_units(full_order: FullOrder, at_ms: int, restore: Restore) -> list[LineItem]:
            order = full_order.order
            is_wanted[order.id] = not only_new or export_status(order) is ExportStatus.NEW
            return exportable_lines(full_order, at_ms, restore) if is_wanted[order.id] else []

        orders = await self._hand_over(ids, select_units, restore, is_export=True)
        return [full_order for full_order in orders if is_wanted[full_order.order.id]]

    async def _hand_over(
        self,
        ids: Iterable[int],
        select_units: Callable[[FullOrder, int, Restore], object],
        restore: Restore,
        *,
        is_export: bool,
    ) -> list[FullOrder]:
        """Hand over each order for which `select_units` returns any units, and return all readable orders."""
        orders: dict[int, FullOrder | None] = dict.fromkeys(ids)

        def hand_over(draft: Draft) -> None:
            if select_units(draft.before, draft.now_ms, restore):
                fulfilment_rules.hand_over(draft, is_export=is_export)
            orders[draft.order.id] = replace(draft.before, order=draft.order)

        async def update_order(order_id: int) -> None:
            try:
                await self._orders.apply(order_id, hand_over)
            except kvstore.Again:
                raise Problem("contended", "Too many concurrent updates to an order: try again") from None
            except DECODE_ERRORS:
                orders[order_id] = None
                await report_damage(self._store, order_key(order_id))

        await asyncio.gather(*map(update_order, orders))
        return [order for order in orders.values() if order is not None]


class NoteEndpoints:
    def __init__(self, notes: OrderNotes) -> None:
        self._notes = notes

    @post(
        "/v1/orders/{id}/notes",
        {201: NoteBody},
        access=Access.STAFF,
        idempotent=True,
        problems=("too_many_notes", "customer_erased"),
    )
    async def add_note(self, call: Call, id: Id, body: NoteInput) -> Response:
        """Add a note to an order

        Customers see notes only in their data export. Notes cannot be edited, and are deleted when the customer's data
        is erased.
        """
        return await self._notes.add(call.command, call.caller.user_id, id, body.text)

    @get("/v1/orders/{id}/notes", {200: list[NoteBody]}, access=Access.STAFF)
    async def list_notes(self, call: Call, id: Id) -> web.Response:
        """List an order's notes, oldest first"""
        return json_response(encode(await self._notes.read(call.staff, id)))
