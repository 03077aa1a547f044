"""Render and cache the pages and files that are identical for all visitors (see `Page.shared`).

These pages are rendered without any visitor's data (`Visit.for_shared_page`). The handler and template see no cookie,
token or header, and only the declared query parameters, so nothing private can leak into the cache. Personal fragments
(`templates/personal.html`) are inserted into each response.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Sequence
from typing import Final, NamedTuple, TypeVar

from aiohttp import web
from multidict import CIMultiDict, CIMultiDictProxy

from services.pages.serving.rendering import SharedHtml, View
from services.pages.serving.waiting_room import MustWait, WaitingRoom
from services.pages.visitor.backend import Refusal
from services.pages.visitor.cache import Cache, Entry, Region
from services.pages.visitor.localization import negotiate
from services.pages.visitor.visit import SHARED_TTL_S, Backends, Site, Visit
from services.shared.http.admission import Stage
from services.shared.http.in_flight import release_slot
from services.shared.http.responses import CONTEXT

T = TypeVar("T")
PageHandler = Callable[[Visit], Awaitable[View | web.Response]]
Query = tuple[tuple[str, str], ...]

# Holds about 1,000 listing or product pages, plain and compressed, which is roughly what a process can render per TTL.
_PAGE_REGION_BYTES: Final = 32 * 2**20
_FILE_REGION_BYTES: Final = 128 * 2**20  # both image sizes for about 1,000 products
# A deleted image must disappear within five minutes, and the proxy's copy may outlive ours by `proxy_files.PERIOD_S`.
_FILE_TTL_S: Final = 180
_STALE_TTL_S: Final = 30  # allows several attempts to render an expired page again, even on an overloaded machine
# Browsers must not reuse the page, because the visitor may have a cart by the next request.
CDN_HEADERS: Final = {
    "Cache-Control": f"public, max-age=0, s-maxage={SHARED_TTL_S}",
    "Vary": "Cookie, Accept-Language, Accept-Encoding",
}


class _File(NamedTuple):
    body: bytes
    headers: CIMultiDictProxy[str]


class PageCache:
    """The cache of shared pages and files. Create one per process.

    `show` and `parameters` are `Page.show` and `Page.shared`. All methods raise `Refusal`, and may raise `MustWait` on
    a miss.
    """

    def __init__(self, site: Site, backends: Backends, room: WaitingRoom) -> None:
        self._room = room
        self._site = site
        self._backends = backends
        self._pages: Cache[SharedHtml] = backends.new_cache(
            "pages", backends.page_ttl_s, _PAGE_REGION_BYTES, _STALE_TTL_S
        )
        self._files: Cache[_File] = backends.new_cache("files", _FILE_TTL_S, _FILE_REGION_BYTES)

    async def anonymous_response(
        self, show: PageHandler, parameters: Sequence[str], request: web.Request
    ) -> web.Response:
        """Return the page for a visitor without a cookie. A CDN may cache it."""
        response = (await self._get_html(show, parameters, request, "")).response(request)
        if self._site.has_cache:
            response.headers.update(CDN_HEADERS)
        return response

    async def personal_response(self, show: PageHandler, parameters: Sequence[str], visit: Visit) -> web.Response:
        html = await self._get_html(show, parameters, visit.request, visit.memory.language)
        return html.response(visit.request, visit)

    async def file_response(self, show: PageHandler, parameters: Sequence[str], request: web.Request) -> web.Response:
        """Return a file, caching it only if its Cache-Control header is public."""
        query = _declared_query(request, parameters)

        async def load() -> Entry[_File]:
            response = await show(Visit.for_shared_page(request, self._site, self._backends, query, ""))
            assert isinstance(response, web.Response), "a file handler must return a Response"
            file = _File(
                response.body if isinstance(response.body, bytes) else b"",
                CIMultiDictProxy(CIMultiDict(response.headers)),
            )
            cache_control = response.headers.get("Cache-Control", "")
            is_cacheable = "public" in cache_control and (self._site.has_cache or "immutable" in cache_control)
            return Entry(file, len(file.body), Region.CANONICAL if is_cacheable else None)

        is_known_url = True
        try:
            file = await self._get(self._files, (request.path, query), load, request, Stage.FILE)
            is_known_url = "public" in file.headers.get("Cache-Control", "")
        except Refusal as refusal:
            is_known_url = refusal.status != 404
            raise
        finally:
            if not is_known_url:  # made-up URLs always miss the cache, so they count against the rate limit
                release_slot(request)
                await self._room.enter(request, None)
        return web.Response(body=file.body, headers=file.headers)

    async def _get_html(
        self, show: PageHandler, parameters: Sequence[str], request: web.Request, language: str
    ) -> SharedHtml:
        query = _declared_query(request, parameters)

        async def render() -> Entry[SharedHtml]:
            visit = Visit.for_shared_page(request, self._site, self._backends, query, language)
            view = await show(visit)
            assert isinstance(view, View), "a shared page must return a View; raise `Moved` to redirect"
            html = view.shared_html(visit)
            url = str(visit.request.rel_url)
            region = Region.CANONICAL if url == view.canonical else Region.OTHER
            size_bytes = html.size_bytes + 4 * len(url)  # the key takes up to four bytes per character
            return Entry(html, size_bytes, None if visit.unavailable else region)

        locale = negotiate(request.headers.get("Accept-Language", ""), language, self._site.overlay.languages)
        stage = Stage.SEARCH if query else Stage.PAGE
        return await self._get(self._pages, (request.rel_url.raw_path, query, locale), render, request, stage)

    async def _get(
        self,
        cache: Cache[T],
        key: Hashable,
        load: Callable[[], Awaitable[Entry[T]]],
        request: web.Request,
        stage: Stage,
    ) -> T:
        try:
            return await cache.get(key, load, lambda: self._room.enter(request, stage, request[CONTEXT].caller_id))
        except (MustWait, Refusal):
            if (stale := cache.find(key)) is None:
                raise
            return stale.value


def _declared_query(request: web.Request, names: Sequence[str]) -> Query:
    """Return the declared query parameters. Others, such as ad tracking parameters, are not part of the cache key."""
    if not (names and request.rel_url.raw_query_string):
        return ()
    return tuple((name, value) for name in names if (value := request.query.get(name, "").strip()))
