"""The shop's legal pages and its logo. The owner provides them in the back office (`staff/setup.py`)."""

from __future__ import annotations

from functools import partial
from typing import Final

from aiohttp import web

from services.contracts.shop import TextBody, TextName, logo_hash
from services.pages.rendering import IMAGE_CACHING, View
from services.pages.routing import Page
from services.pages.visitor.visit import Visit
from services.pages.wording import LEGAL_TEXTS


async def _show(name: TextName, visit: Visit) -> View:
    found = await visit.orders.find(f"/v1/shop/texts/{name}/{visit.reader.language}", TextBody)
    return View("shop/terms.html", canonical=f"/{name}", heading=visit.reader.text(LEGAL_TEXTS[name][0]), found=found)


async def read_logo(visit: Visit) -> web.Response:
    """Pass the logo on from the order service. Old emails have the hash of an old logo, and get the present one."""
    reply = await visit.orders.send("GET", "/v1/shop/logo")
    is_named = visit.parameter("v") == logo_hash(reply.body)
    headers = {"Cache-Control": IMAGE_CACHING if is_named else "no-cache"}
    return web.Response(body=reply.body, content_type="image/png", headers=headers)


PAGES: Final = [
    *(Page(f"/{name}", partial(_show, name), shared=()) for name in TextName),
    Page("/logo", read_logo, shared=("v",), is_file=True),
]
