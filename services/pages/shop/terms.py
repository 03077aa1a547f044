"""Legal pages, custom pages and the logo. Their editors are in `staff/setup.py`."""

from __future__ import annotations

from functools import lru_cache, partial
from typing import Final

from aiohttp import web
from markupsafe import Markup

from services.contracts.catalogue.descriptions import clean_html, with_line_breaks
from services.contracts.shop import PAGE_NAME_PATTERN, PAGES_MAX, TextBody, TextName
from services.pages.presentation.wording import LEGAL_TEXTS
from services.pages.serving.rendering import IMAGE_CACHE_CONTROL, View
from services.pages.serving.routing import Moved, Page
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit


async def _show_text(name: str, visit: Visit) -> View:
    body = await visit.orders.find(f"/v1/shop/texts/{name}/{visit.reader.language}", TextBody)
    if name in LEGAL_TEXTS:
        path = f"/{name}"
        heading = visit.reader.text(LEGAL_TEXTS[name][0])
    elif body is not None:
        path = f"/pages/{name}"
        heading = body.title
    else:
        raise Refusal("not_found", 404)
    html = _sanitise(body.text) if body and body.is_html else None
    return View("shop/terms.html", canonical=path, heading=heading, found=body, html=html)


@lru_cache(PAGES_MAX)  # the parser is slow for thousands of open tags
def _sanitise(text: str) -> Markup:
    """Sanitise HTML again, so that a compromised order service cannot inject a form."""
    return Markup(with_line_breaks(clean_html(text)))  # noqa: S704


async def show_page(visit: Visit) -> View:
    if (name := visit.path_param("name")) in LEGAL_TEXTS:
        raise Moved(f"/{name}")
    return await _show_text(name, visit)


async def serve_logo(background: str, visit: Visit) -> web.Response:
    """Proxy the logo from the order service. Old emails request an outdated hash, and receive the current logo."""
    reply = await visit.orders.send("GET", "/v1/shop/logo", parameters={"background": background})
    is_current_version = reply.headers.get("ETag") == f'"{visit.parameter("v")}"'
    headers = {"Cache-Control": IMAGE_CACHE_CONTROL if is_current_version else "no-cache"}
    return web.Response(body=reply.body, content_type="image/png", headers=headers)


PAGES: Final = [
    *(Page(f"/{name}", partial(_show_text, name), shared=()) for name in TextName),
    Page(f"/pages/{{name:{PAGE_NAME_PATTERN}}}", show_page, shared=()),
    Page("/logo", partial(serve_logo, "light"), shared=("v",), is_file=True),
    Page("/logo/dark", partial(serve_logo, "dark"), shared=("v",), is_file=True),
]
