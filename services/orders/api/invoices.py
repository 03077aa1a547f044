"""Endpoints for invoices and credit notes, including their settings and export."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Annotated, Any, ClassVar, Final

import msgspec
from aiohttp import web
from msgspec import Meta
from msgspec.structs import asdict, astuple

import kvstore
from services.contracts.addresses import COUNTRIES, AddressInput, PostalAddress, validate_address
from services.contracts.invoices import (
    DocumentBody,
    DocumentTotalsBody,
    Invoicing,
    Seller,
    SeriesBody,
    Summary,
    series_base,
)
from services.contracts.orders import OrderBody
from services.orders.invoices.buyers import read_buyer
from services.orders.invoices.e_invoice import render_xml
from services.orders.invoices.export import export, export_workbook
from services.orders.invoices.issuing import issue_all, read_summaries
from services.orders.invoices.lost_documents import find_replaced
from services.orders.invoices.totals import total_documents
from services.orders.invoices.vat_ids import check_vat_id
from services.orders.lost_period.contacts import read_lost_buyer
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import decode_intact
from services.orders.records.invoices import (
    COUNTER_KEY,
    SETTINGS_KEY,
    SUMMARIES,
    Buyer,
    Counter,
    StoredInvoicing,
    decode_counter,
    decode_document,
    decode_settings,
    decode_summary,
    document_key,
)
from services.orders.records.lost_period import lost_document_key
from services.orders.records.prices import BUMP_PRICE_VERSION
from services.orders.rules.draft import Draft
from services.shared.api.endpoints import Access, Call, Condition, Query, get, post, put
from services.shared.api.etags import check_match, etag, etag_response
from services.shared.api.paging import Page, PageQuery, parse_time_parameter, read_page
from services.shared.api.uploads import Media
from services.shared.http.bodies import LongText, Name, RequestBody, Text
from services.shared.http.responses import json_response
from services.shared.incidents.kinds import IncidentKind
from services.shared.incidents.records import incident_key
from services.shared.problems import Problem, field_problem, unusable_value
from services.shared.spreadsheets.writing import CSV, XLSX
from services.shared.store.audit_log import AuditLog, Change, diff_fields
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import ID_MAX, Id, TimestampInput, now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import body_of, encode, revision_of
from services.shared.time_zone import ZoneName, find_zone

_XML: Final = "application/xml"
_VAT_COUNTRIES: Final = COUNTRIES | {"EL", "XI"}  # the VAT prefixes of Greece and Northern Ireland
DocumentNumber = Annotated[int, Meta(ge=1, le=ID_MAX)]


class InvoicingInput(RequestBody, frozen=True):
    """The seller's details, and the other settings of `Invoicing`. Send a `vat_id`, a `tax_number`, or both."""

    schema_extra: ClassVar[dict[str, Any]] = {
        "anyOf": [{"required": [name], "properties": {name: {"type": "string"}}} for name in ("vat_id", "tax_number")]
    }

    address: AddressInput
    vat_id: Annotated[str, Meta(pattern=r"\A[A-Z]{2}[A-Z0-9+*.-]{2,20}\Z", examples=["DE123456789"])] | None = None
    tax_number: Name | None = None
    exemption: Text | None = None
    footer: LongText | None = None
    is_on: bool = True
    time_zone: ZoneName = "UTC"
    keep_years: Annotated[int, Meta(ge=1, le=50)] = 10


class PeriodQuery(Query, frozen=True):
    issued_from: Annotated[TimestampInput, Meta(description="Start of the period, inclusive. Encode + as %2B.")]
    issued_to: Annotated[TimestampInput, Meta(description="End of the period, exclusive.")]

    def bounds_ms(self) -> tuple[int, int]:
        return (
            parse_time_parameter("issued_from", self.issued_from) or 0,
            parse_time_parameter("issued_to", self.issued_to) or 0,
        )


class InvoiceApi:
    def __init__(self, store: kvstore.Client, orders: OrderStore) -> None:
        self._store = store
        self._orders = orders
        self._audit = AuditLog(store, Service.ORDERS)
        self._issue_lock = asyncio.Lock()

    @get("/v1/invoicing", {200: Invoicing, 304: None}, reads_token=False, problems=("not_found",))
    async def read_invoicing(self, call: Call) -> web.Response:
        """Read the invoicing settings

        Returns 404 if invoicing has never been configured.
        """
        record = await self._store.get(SETTINGS_KEY)
        if record is None:
            raise Problem("not_found", "Invoicing is not configured. An admin can enable it with PUT /v1/invoicing")
        return etag_response(call.request, _encode_settings(decode_settings(record.value)), record.mod_revision)

    @put(
        "/v1/invoicing",
        {200: Invoicing},
        access=Access.ADMIN,
        condition=Condition.OPTIONAL,
        problems=("unusable_value",),
    )
    async def put_invoicing(self, call: Call, body: InvoicingInput) -> web.Response:
        """Set the seller's details, and enable or disable invoicing

        `is_on` applies to orders placed after the response. Orders placed while invoicing was enabled still get all
        their documents. Existing documents never change.
        """
        settings = validate_invoicing(body)
        new = _flatten(settings)

        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_match(call.request, revision_of(old))
            stored = _flatten(decode_settings(old.value)) if old else None
            check_vat_id(new.vat_id, stored.vat_id if stored else "")
            before, after = diff_fields(stored, new, vars(new))
            change = Change(target="invoicing", before=before, after=after)
            return change, [kvstore.Put(SETTINGS_KEY, encode(settings)), BUMP_PRICE_VERSION]

        _, revision = await self._audit.update(call.staff, SETTINGS_KEY, plan)
        return json_response(_encode_settings(settings), headers={"ETag": etag(revision)})

    @post(
        "/v1/invoicing/start-series",
        {200: SeriesBody},
        access=Access.ADMIN,
        idempotent=True,
        problems=("series_not_ahead",),
    )
    async def start_invoice_series(self, call: Call) -> Response:
        """Start a new series of document numbers with the true date

        Dates never decrease within a series, so a clock that was once ahead affects all later documents. This is
        allowed only while the series is dated over a day ahead. Existing documents do not change.
        """

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            record = await self._store.get(COUNTER_KEY)
            old = decode_counter(record.value) if record else Counter()
            now = now_ms()
            if not old.is_dated_ahead(now):
                raise Problem(
                    "series_not_ahead", "If new documents have a wrong date, correct the server's clock first"
                )
            new = Counter(series_base(now, old.number), now)
            before, after = (
                {"next_number": counter.number + 1, "date": timestamp(counter.issued_ms)} for counter in (old, new)
            )
            return Attempt(
                Response(200, encode(SeriesBody(new.number + 1))),
                [kvstore.unchanged(COUNTER_KEY, revision_of(record))],
                [
                    kvstore.Put(COUNTER_KEY, encode(new)),
                    kvstore.Delete(incident_key(Service.ORDERS, IncidentKind.INVOICES_DATED_AHEAD, "")),
                ],
                change=Change(target="invoicing", before=before, after=after),
            )

        return await call.command.run(self._store, prepare)

    @get("/v1/documents", {200: Page[Summary]}, access=Access.STAFF)
    async def list_documents(self, call: Call, query: PageQuery) -> web.Response:
        """List all invoices and credit notes, newest first"""
        page = await read_page(self._store, SUMMARIES, query, reverse=True)
        summaries = await decode_intact(self._store, page.data, decode_summary)
        return json_response(encode(page.with_items(Summary(*astuple(summary)) for summary in summaries)))

    @get("/v1/document-totals", {200: DocumentTotalsBody}, access=Access.STAFF, problems=("documents_waiting",))
    async def read_document_totals(self, call: Call, query: PeriodQuery) -> web.Response:
        """Total a period's documents by currency, tax rate and kind

        The totals are the sums of the export's rows, and have the same limit of 100,000 documents.
        """
        return json_response(encode(await total_documents(self._store, *query.bounds_ms())))

    @get("/v1/document-export", {200: Media(CSV)}, access=Access.STAFF, problems=("documents_waiting",))
    async def export_documents(self, call: Call, query: PeriodQuery) -> web.Response:
        """Export a period's documents as CSV

        There is one row per document and tax rate, and credited amounts are negative. A file contains at most 100,000
        documents.
        """
        return web.Response(body=await export(self._store, *query.bounds_ms()), content_type=CSV, charset="utf-8")

    @get(
        "/v1/document-export.xlsx",
        {200: Media(XLSX)},
        access=Access.STAFF,
        problems=("documents_waiting", "workbook_too_large"),
    )
    async def export_documents_workbook(self, call: Call, query: PeriodQuery) -> web.Response:
        """Export a period's documents as a workbook

        It has the rows and columns of the CSV export. Amounts and rates are numbers, and dates and times are dates.
        """
        return web.Response(body=await export_workbook(self._store, *query.bounds_ms()), content_type=XLSX)

    @get("/v1/orders/{id}/documents", {200: list[Summary]}, access=Access.SIGNED_IN)
    async def list_order_documents(self, call: Call, id: Id) -> web.Response:
        """List an order's invoices and credit notes, oldest first"""
        order = (await self._orders.read_for(call.caller, id)).order
        summaries = (await read_summaries(self._store, [id]))[id]
        if len(summaries) < order.documents:  # the job that issues documents has not caught up yet
            async with self._issue_lock:
                summaries = (await read_summaries(self._store, [id]))[id]
                if len(summaries) < order.documents:
                    await issue_all(self._store)
                    summaries = (await read_summaries(self._store, [id]))[id]
        return json_response(
            encode([summary for summary in summaries if summary.kind.is_for_customer or call.caller.is_staff])
        )

    @post(
        "/v1/orders/{id}/reissue-invoice",
        {200: OrderBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "customer_erased", "too_many_reissues", "unusable_value"),
    )
    async def reissue_invoice(self, call: Call, id: Id, body: AddressInput) -> Response:
        """Cancel an order's invoice, and reissue it with a new name and address

        Its credit notes are reissued too. The new documents show the same amounts and the seller's current details.
        Payments and the order's own addresses are unaffected. An invoice can be reissued up to five times.
        """
        buyer = body_of(Buyer, validate_address(body, is_for_invoice=True), phone="")
        stored = await personal_data(self._store, Service.ORDERS).encode(buyer, SHOP)
        return await self._orders.change(call.command, call.caller, id, Draft.reissue_invoice, stored)

    @get("/v1/orders/{id}/documents/{number}", {200: DocumentBody}, access=Access.SIGNED_IN)
    async def read_document(self, call: Call, id: Id, number: DocumentNumber) -> web.Response:
        """Read an invoice or a credit note"""
        return json_response(encode(await self._document(call, id, number)))

    @get(
        "/v1/orders/{id}/documents/{number}/xml",
        {200: Media(_XML)},
        access=Access.SIGNED_IN,
        problems=("no_e_invoice",),
    )
    async def read_document_xml(self, call: Call, id: Id, number: DocumentNumber) -> web.Response:
        """Read an invoice or a credit note as XML (EN 16931)"""
        xml = await asyncio.to_thread(render_xml, await self._document(call, id, number))
        return web.Response(body=xml, content_type=_XML, charset="utf-8")

    async def _document(self, call: Call, order_id: int, number: int) -> DocumentBody:
        record, lost = await self._store.get_many([document_key(order_id, number), lost_document_key(order_id, number)])
        if record is None and lost is not None and call.caller.is_staff:  # the order may be lost too
            document = decode_document(lost.value)
            customer, buyer = await read_lost_buyer(self._store, order_id, document.edition)
        else:
            customer = (await self._orders.read_for(call.caller, order_id)).order.user_id
            if record is None:
                raise Problem("not_found", "The order has no such document")
            document = decode_document(record.value)
            if not (document.summary.kind.is_for_customer or call.caller.is_staff):
                raise Problem("not_found", "The order has no such document")
            buyer = await read_buyer(self._store, order_id, document.edition)
        if buyer is not None and call.caller.is_staff and customer != call.caller.user_id:
            await self._audit.record_view(call.staff, customer)
        replaced = await find_replaced(self._store, document.summary)
        return DocumentBody(**asdict(document), buyer=buyer, replaces=replaced)


def validate_invoicing(body: InvoicingInput) -> StoredInvoicing:
    if not (body.vat_id or body.tax_number):
        raise field_problem("/vat_id", "needs_tax_id", "An invoice needs the seller's VAT id or tax number")
    if body.vat_id and body.vat_id[:2] not in _VAT_COUNTRIES:
        raise unusable_value("/vat_id", "invalid_value", "A VAT id must start with a country code")
    if find_zone(body.time_zone) is None:
        raise unusable_value("/time_zone", "invalid_value", "Use a time zone such as Europe/Berlin")
    address = body_of(PostalAddress, validate_address(body.address, "/address", is_for_invoice=True))
    seller = Seller(address, body.vat_id or "", body.tax_number or "", body.exemption or "", body.footer or "")
    return StoredInvoicing(seller, body.is_on, body.time_zone, body.keep_years)


def _encode_settings(settings: StoredInvoicing) -> bytes:
    return encode(Invoicing(*astuple(settings)))


def _flatten(settings: Invoicing) -> SimpleNamespace:
    fields: dict[str, Any] = msgspec.to_builtins(settings)
    fields |= fields.pop("seller")
    fields |= fields.pop("address")
    return SimpleNamespace(**fields)
