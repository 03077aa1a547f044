"""An order's invoices and credit notes, as pages and as XML downloads."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from services.contracts.invoices import DocumentBody, DocumentKind, Summary, number_text
from services.pages.presentation.order_view import order_path
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who, redirect
from services.pages.shop.orders import ID
from services.pages.visitor.backend import Reply
from services.pages.visitor.visit import Visit

_DOCUMENT: Final = rf"/orders/{ID}/documents/{{number:[1-9][0-9]{{0,15}}}}"


async def show_document(visit: Visit) -> View:
    document = await visit.orders.get(order_path(visit, f"/documents/{visit.part('number')}"), DocumentBody)
    return View("invoice.html", document=document)


async def find_document(visit: Visit) -> web.Response:
    """Redirect an email link to the latest invoice or a refund's credit note, or to the order if there is none."""
    documents = await visit.orders.get(order_path(visit, "/documents"), list[Summary])
    refund = visit.parameter("refund")
    kind = DocumentKind.CREDIT_NOTE if refund else DocumentKind.INVOICE
    wanted = [one.number for one in documents if one.kind is kind and str(one.refund or "") == refund]
    order = f"/orders/{visit.part('id')}"
    return redirect(f"{order}/documents/{max(wanted)}" if wanted else order)


async def download_xml(visit: Visit) -> web.Response:
    reply = await visit.orders.send("GET", order_path(visit, f"/documents/{visit.part('number')}/xml"))
    return attachment(reply, "application/xml", f"{number_text(int(visit.part('number')))}.xml")


def attachment(reply: Reply, content_type: str, name: str) -> web.Response:
    headers = {"Content-Disposition": f'attachment; filename="{name}"'}
    return web.Response(body=reply.body, content_type=content_type, charset="utf-8", headers=headers)


PAGES: Final = [
    Page(f"/orders/{ID}/documents", find_document, Who.BUYER),
    Page(_DOCUMENT, show_document, Who.BUYER),
    Page(f"{_DOCUMENT}/xml", download_xml, Who.BUYER),
]
