"""The page of an invoice or a credit note, for customers and staff, and the back office's list with the export."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from typing import Any, Final

from aiohttp import web

from services.contracts.invoices import DocumentBody, DocumentKind, Invoicing, Summary, number_text
from services.pages.presentation.order_view import order_path
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who, redirect
from services.pages.shop.cart import read_countries
from services.pages.shop.orders import ID
from services.pages.visitor.backend import Refusal, Reply, wrong_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.time_zone import shop_zone

_SETTINGS: Final = "/v1/invoicing"
_SHOWN: Final = 50
_DOCUMENT: Final = rf"/orders/{ID}/documents/{{number:[1-9][0-9]{{0,15}}}}"


async def show_document(visit: Visit) -> View:
    document = await visit.orders.get(order_path(visit, f"/documents/{visit.part('number')}"), DocumentBody)
    return View("invoice.html", document=document)


async def find_document(visit: Visit) -> web.Response:
    """Lead from an email to the newest invoice, or to the document of a refund. Without one, lead to the order."""
    documents = await visit.orders.get(order_path(visit, "/documents"), list[Summary])
    refund = visit.parameter("refund")
    kind = DocumentKind.CREDIT_NOTE if refund else DocumentKind.INVOICE
    wanted = [one.number for one in documents if one.kind is kind and str(one.refund or "") == refund]
    order = f"/orders/{visit.part('id')}"
    return redirect(f"{order}/documents/{max(wanted)}" if wanted else order)


async def download_xml(visit: Visit) -> web.Response:
    reply = await visit.orders.send("GET", order_path(visit, f"/documents/{visit.part('number')}/xml"))
    return _file(reply, "application/xml", f"{number_text(int(visit.part('number')))}.xml")


async def show_documents(visit: Visit) -> View:
    after = visit.parameter("starting_after")
    page, (settings, etag), countries = await asyncio.gather(
        visit.orders.get("/v1/documents", paging.Page[Summary], limit=_SHOWN, starting_after=after),
        _settings(visit),
        read_countries(visit),
    )
    return View("staff/invoices.html", page=page, settings=settings, etag=etag, home=countries.home)


async def _settings(visit: Visit) -> tuple[Invoicing | None, str]:
    """Return the settings, if there are any, and their ETag."""
    try:
        reply = await visit.orders.send("GET", _SETTINGS)
    except Refusal as refusal:
        if refusal.code != "not_found":
            raise
        return None, '"0"'
    return reply.decoded(Invoicing), reply.headers["ETag"]


async def save_settings(visit: Visit) -> None:
    etag = visit.header_value("etag")
    body: dict[str, Any] = {
        "address": visit.address(),
        "vat_id": "".join(visit.text("vat_id").upper().split()) or None,
        "tax_number": visit.text("tax_number") or None,
        "exemption": visit.text("exemption") or None,
        "footer": visit.text("footer").replace("\r", "") or None,
        "is_on": "is_on" in visit.form,
        "time_zone": visit.text("time_zone"),
        "keep_years": visit.number("keep_years"),
    }
    await visit.orders.send(
        "PUT", _SETTINGS, body, headers={"If-None-Match": "*"} if etag == '"0"' else {"If-Match": etag}
    )
    visit.say(N_("Your changes have been saved."))


async def export(visit: Visit) -> web.Response:
    """Respond with the file of whole days. They are days in the time zone of the documents' dates."""
    first, last = _day(visit, "issued_from"), _day(visit, "issued_to")
    settings, _ = await _settings(visit)
    zone = shop_zone(settings.time_zone if settings else "UTC")
    begin, end = (datetime.combine(day, time.min, zone).astimezone(UTC) for day in (first, last + timedelta(days=1)))
    period = {"issued_from": begin.isoformat(), "issued_to": end.isoformat()}
    reply = await visit.orders.send("GET", "/v1/document-export", parameters=period)
    return _file(reply, "text/csv", f"documents-{first}-{last}.csv")


def _day(visit: Visit, name: str) -> date:
    with suppress(ValueError):
        if 1970 <= (day := date.fromisoformat(visit.text(name))).year < date.max.year:
            return day
    raise wrong_field(name, "invalid_value")


def _file(reply: Reply, content_type: str, name: str) -> web.Response:
    headers = {"Content-Disposition": f'attachment; filename="{name}"'}
    return web.Response(body=reply.body, content_type=content_type, charset="utf-8", headers=headers)


PAGES: Final = [
    Page(f"/orders/{ID}/documents", find_document, Who.BUYER),
    Page(_DOCUMENT, show_document, Who.BUYER),
    Page(f"{_DOCUMENT}/xml", download_xml, Who.BUYER),
    Page("/staff/invoices", show_documents, Who.STAFF, {"save": save_settings, "export": export}),
]
