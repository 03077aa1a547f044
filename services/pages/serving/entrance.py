"""The middleware that answers most of a crowd's requests before they are traced, logged or given a session.

It serves the queue's files, the page of a product whose queue is closed, and new tickets. Tickets are only a shortcut:
a request that is unusual in any way continues to the router, where `waiting_room.py` makes the same decision.
"""

from __future__ import annotations

from typing import Final
from urllib.parse import parse_qsl

from aiohttp import web
from aiohttp.typedefs import Handler

from services.pages.serving.page_cache import CDN_HEADERS
from services.pages.serving.queue_page import STATUS_PATH, QueuePage, QueueView, QueueViewState
from services.pages.serving.waiting_room import WaitingRoom, item_fields
from services.pages.visitor.cookie import Cookies, Memory, needs_secure
from services.pages.visitor.localization import negotiate
from services.pages.visitor.visit import Site, safe_local_url
from services.shared.auth.tokens import Role
from services.shared.http.in_flight import STATE, read_body
from services.shared.http.responses import CONTEXT, RequestContext, add_headers, new_request_id, problem_response
from services.shared.problems import Problem
from services.shared.queue.member import QueueMember

_PRODUCTS: Final = "/products/"
_FORM_BYTES_MAX: Final = 1024  # "Add to cart" sends about 200


class Entrance:
    def __init__(self, site: Site, queue: QueueMember, page: QueuePage, room: WaitingRoom) -> None:
        self._site = site
        self._queue = queue
        self._page = page
        self._room = room
        self._cookies = Cookies(site.secret)

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        is_file = request.path in self._page.paths and request.method in ("GET", "HEAD")
        if not (is_file or (self._queue.is_queueing and request.path.startswith(_PRODUCTS))):
            return await handler(request)
        context = request[CONTEXT] = RequestContext(new_request_id())
        request.app[STATE].in_flight += 1
        try:
            response = await (self._serve_file(request) if is_file else self._serve_newcomer(request))
        except Problem as problem:
            response = problem_response(problem, request.path, context.request_id)
        finally:
            request.app[STATE].in_flight -= 1
        if response is None:
            return await handler(request)
        add_headers(response, request)
        return response

    async def _serve_file(self, request: web.Request) -> web.Response:
        if request.path == STATUS_PATH:
            with request.app[STATE].waiting(request):
                await self._queue.refresh()
            if not self._queue.is_known:
                raise Problem("store_unavailable", "The queue's status is not known yet; try again")
        return self._page.file_response(request.path, self._queue.status)

    async def _serve_newcomer(self, request: web.Request) -> web.Response | None:
        """Answer a request for a product's page, or return None to leave it to the router."""
        closed_sku = self._queue.status.closed_pages.get(request.path.removeprefix(_PRODUCTS))
        is_closed_page = request.method == "GET" and closed_sku is not None
        if not (is_closed_page or _is_small_own_form(request)) or self._room.valid_ticket(request):
            return None
        memory = self._read_memory(request)
        if memory is not None and _may_skip_queue(memory):
            return None
        accept_language = request.headers.get("Accept-Language", "")
        language, _ = negotiate(accept_language, memory.language if memory else "", self._site.overlay.languages)
        if is_closed_page:
            return self._closed_page(request, language, closed_sku or "")
        item = item_fields(dict(parse_qsl((await read_body(request)).decode(errors="replace"))))
        if self._room.is_before_start(item["sku"]) or self._queue.is_hoarding(request):
            return None
        return self._room.queue_response(request, language, self._room.take_ticket(request, item["sku"]), item)

    def _read_memory(self, request: web.Request) -> Memory | None:
        if "Cookie" not in request.headers:
            return None
        return self._cookies.read(request, is_secure=needs_secure(request, self._site.public_url))

    def _closed_page(self, request: web.Request, language: str, sku: str) -> web.Response:
        url = safe_local_url(request.rel_url.raw_path)
        is_waitlist = sku in self._queue.status.waitlists
        view = QueueView(state=QueueViewState.CLOSED, url=url, product=url, sku=sku, is_waitlist=is_waitlist)
        response = self._page.response(language, view)
        response.set_status(200)  # CDNs do not cache errors
        if "Cookie" not in request.headers:
            response.headers.update(CDN_HEADERS)
        return response


def _may_skip_queue(memory: Memory) -> bool:
    is_staff = memory.user is not None and memory.user.role is not Role.CUSTOMER
    return is_staff or (memory.checkout_pass is not None and memory.checkout_pass.is_valid)


def _is_small_own_form(request: web.Request) -> bool:
    is_own_form = request.method == "POST" and request.headers.get("Sec-Fetch-Site") == "same-origin"
    is_small = 0 < (request.content_length or 0) <= _FORM_BYTES_MAX and "Content-Encoding" not in request.headers
    return is_own_form and is_small
