"""Legal pages, custom pages and the logo. Their editors are in `staff/setup.py`."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Final

from aiohttp import web
from markupsafe import Markup

from services.contracts.catalogue.descriptions import clean_html, with_line_breaks
from services.contracts.shop import PAGE_NAME, PAGES_MAX, TextBody, TextName
from services.pages.presentation.wording import LEGAL_TEXTS
from services.pages.serving.rendering import IMAGE_CACHING, View
from services.pages.serving.routing import Moved, Page
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit


async def _show(name: str, visit: Visit) -> View:
    found = await visit.orders.find(f"/v1/shop/texts/{name}/{visit.reader.language}", TextBody)
    if name in LEGAL_TEXTS:
        path, heading = f"/{name}", visit.reader.text(LEGAL_TEXTS[name][0])
    elif found is not None:
        path, heading = f"/pages/{name}", found.title
    else:
        raise Refusal("not_found", 404)
    html = _cleaned(found.text) if found and found.is_html else None
    return View("shop/terms.html", canonical=path, heading=heading, found=found, html=html)


@lru_cache(PAGES_MAX)  # the parser is slow for thousands of open tags
def _cleaned(text: str) -> Markup:
    """Sanitise HTML again, so that a compromised order service cannot inject a form."""
    return Markup(with_line_breaks(clean_html(text)))  # noqa: S704


async def show_page(visit: Visit) -> View:
    if (name := visit.part("name")) in LEGAL_TEXTS:
        raise Moved(f"/{name}")
    return await _show(name, visit)


async def read_logo(background: str, visit: Visit) -> web.Response:
    """Proxy the logo from the order service. Old emails request an outdated hash, and receive the current logo."""
    reply = await visit.orders.send("GET", "/v1/shop/logo", parameters={"background": background})
    is_named = reply.headers.get("ETag") == f'"{visit.parameter("v")}"'
    headers = {"Cache-Control": IMAGE_CACHING if is_named else "no-cache"}
    return web.Response(body=reply.body, content_type="image/png", headers=headers)


PAGES: Final = [
    *(Page(f"/{name}", partial(_show, name), shared=()) for name in TextName),
    Page(f"/pages/{{name:{PAGE_NAME}}}", show_page, shared=()),
    Page("/logo", partial(read_logo, "light"), shared=("v",), is_file=True),
    Page("/logo/dark", partial(read_logo, "dark"), shared=("v",), is_file=True),
]
