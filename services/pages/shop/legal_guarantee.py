"""The legal guarantee notice required by Regulation (EU) 2025/1960. The owner uploads the image."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from services.pages.serving.rendering import View
from services.pages.serving.routing import Page
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.language import shop_language

NOTICES_PATH: Final = "/v1/shop/guarantee-notices"


async def show_guarantee(visit: Visit) -> View:
    if not visit.shop.is_in_eu:
        raise Refusal("not_found", 404)
    languages = await visit.orders.get(NOTICES_PATH, list[str])
    preferred = (visit.reader.language, shop_language(), "en", *languages)
    language = next((code for code in preferred if code in languages), "")
    return View("shop/legal_guarantee.html", canonical="/legal-guarantee", language=language)


async def serve_notice(visit: Visit) -> web.Response:
    reply = await visit.orders.send("GET", f"{NOTICES_PATH}/{visit.path_param('language')}")
    return web.Response(body=reply.body, content_type="image/webp", headers={"Cache-Control": "public, max-age=300"})


PAGES: Final = [
    Page("/legal-guarantee", show_guarantee, shared=()),
    Page("/legal-guarantee/{language:[a-z][a-z]}", serve_notice, shared=(), is_file=True),
]
