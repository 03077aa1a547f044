"""The page that people in the queue see, and the public files that it polls and reloads (`static/queue.js`).

A visitor first receives the page with their own values filled in, which is all that a browser without JavaScript needs.
"""

from __future__ import annotations

import html
import secrets
import time
from enum import StrEnum
from typing import Final

import msgspec
from aiohttp import web
from msgspec import Struct

from services.contracts.shop import ShopCache
from services.pages.serving.rendering import HTML_HEADERS, load_script, render_queue_page
from services.pages.visitor.visit import Site
from services.shared.queue.messages import QueueStatus

STATUS_PATH: Final = "/queue/now.json"
RECHECK_S: Final = 120  # for people without a chance, as in queue.js
_WORKER_PATH: Final = "/queue/reloads.js"
_WORKER_SCRIPT: Final = load_script("reloads.js").encode()
_STATIC_CACHING: Final = {"Cache-Control": "public, max-age=600"}  # keep in sync with the Caddyfile
_DELIMITER: Final = secrets.token_hex(16)  # cannot occur in the shop's name or in a translation
_SLOTS: Final = {
    name: f"{_DELIMITER}{name}{_DELIMITER}"
    for name in ("place", "url", "delay", "position", "scarce", "overload", "waitlist", "waiting", "closed", "sold_out")
}


class QueueViewState(StrEnum):
    WAITING = "waiting"
    CLOSED = "closed"
    SOLD_OUT = "sold-out"


class QueueView(Struct, frozen=True, kw_only=True, rename="camel"):
    """What the page knows about its visitor.

    - `url`: where to continue. `product` is the page that they came from.
    - `delay`: the seconds until the first check.
    - `number`: the ticket's number, or 0 if they have none.
    - `is_waitlist`: the units of a limited release are in other checkouts, and `number` is on its waitlist.
    """

    state: QueueViewState
    url: str
    product: str
    sku: str = ""
    delay: int = RECHECK_S
    number: int = 0
    position: int = 0
    is_scarce: bool = False
    is_waitlist: bool = False


class QueuePage:
    def __init__(self, site: Site, known_shop: ShopCache) -> None:
        self._overlay = site.overlay
        self._known_shop = known_shop
        self._languages = {_static_path(language): language for language in site.overlay.languages}
        self._shop = known_shop.shop
        self._chunks: dict[str, list[str]] = {}  # by language: HTML and the names of slots, alternating
        self.paths = frozenset({STATUS_PATH, _WORKER_PATH, *self._languages})

    def response(self, language: str, view: QueueView) -> web.Response:
        status = 409 if view.state is QueueViewState.SOLD_OUT else 503
        headers = {**HTML_HEADERS, "Retry-After": str(view.delay), "Shop-Queue": view.state.value}
        return web.Response(body=self._fill(language, view), status=status, headers=headers)

    def file_content(self, path: str, status: QueueStatus) -> bytes:
        """Return the content of one of `paths`."""
        if path == STATUS_PATH:
            return msgspec.json.encode(msgspec.structs.replace(status, starts={}))  # browsers do not need them
        return _WORKER_SCRIPT if path == _WORKER_PATH else self._fill(self._languages[path], None)

    def file_response(self, path: str, status: QueueStatus) -> web.Response:
        headers = HTML_HEADERS | _STATIC_CACHING
        if path == _WORKER_PATH:
            headers["Content-Type"] = "text/javascript; charset=utf-8"
        elif path == STATUS_PATH:
            headers = {
                "Content-Type": "application/json",
                "Cache-Control": "public, max-age=1",
                "X-Accel-Expires": f"@{int(time.time())}",  # nginx would round max-age=1 up to two seconds
            }
        return web.Response(body=self.file_content(path, status), headers=headers)

    def _fill(self, language: str, view: QueueView | None) -> bytes:
        """Return the page with a visitor's values, or the static page if `view` is None."""
        shown = view or QueueView(state=QueueViewState.WAITING, url="/", product="/", delay=0)
        values = {
            "place": html.escape(msgspec.json.encode(view).decode()) if view else "",
            "url": html.escape(shown.url),
            "delay": str(shown.delay),
            "position": str(shown.position),
            "scarce": "" if shown.is_scarce else " hidden",
            "overload": " hidden" if shown.is_waitlist else "",
            "waitlist": "" if shown.is_waitlist else " hidden",
            **{state.name.lower(): "" if state is shown.state else " hidden" for state in QueueViewState},
        }
        chunks = self._rendered_chunks(language).copy()
        chunks[1::2] = [values[name] for name in chunks[1::2]]
        return "".join(chunks).encode()

    def _rendered_chunks(self, language: str) -> list[str]:
        if self._known_shop.shop is not self._shop:
            self._shop = self._known_shop.shop
            self._chunks.clear()
        if language not in self._chunks:
            page = render_queue_page(self._overlay, self._shop, language, path=_static_path(language), slots=_SLOTS)
            self._chunks[language] = page.split(_DELIMITER)
        return self._chunks[language]


QUEUE_PAGE: Final = web.AppKey("queue page", QueuePage)


def _static_path(language: str) -> str:
    return f"/queue/wait.{language}.html"
