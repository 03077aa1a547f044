"""The storefront's response to a request that `shared/http/time_shares.py` rejects.

Neither the body nor the cookies are read. The browser keeps the form and the ticket, and resends them when it reloads.
"""

from __future__ import annotations

from aiohttp import web

from services.contracts.shop import ShopCache
from services.pages.serving.rendering import HTML_HEADERS, render_throttled_page
from services.pages.visitor.localization import negotiate
from services.shared.http.time_shares import RETRY_AFTER_S
from services.shared.overlay import Overlay


def throttled_response(overlay: Overlay, known_shop: ShopCache, request: web.Request) -> web.Response:
    language, _ = negotiate(request.headers.get("Accept-Language", ""), "", overlay.languages)
    may_repeat = _may_repeat(request)
    headers = {**HTML_HEADERS, "Shop-Queue": "waiting"}
    if may_repeat and request.method == "GET":  # after a POST, this header would discard the form
        headers["Refresh"] = str(RETRY_AFTER_S)
    reloads = may_repeat and request.method == "POST"
    body = render_throttled_page(overlay, known_shop.shop.colour, language, reloads=reloads)
    return web.Response(body=body, status=429, headers=headers)


def _may_repeat(request: web.Request) -> bool:
    """Return whether the page may repeat the request, which then appears to come from the shop itself.

    Staff pages also depend on the referrer (`routing.is_deliberate`), which a repeat would replace.
    """
    return request.headers.get("Sec-Fetch-Site") in ("same-origin", "none") and not request.path.startswith("/staff")
