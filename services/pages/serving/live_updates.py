"""Live page updates over server-sent events. Each event carries the page's complete HTML.

The same template therefore works with and without JavaScript, and `static/live.js` only has to patch the DOM. No update
is lost between loading a page and opening its stream: the stream either resumes after the event in the `shown_event`
parameter or starts with the whole page.

A stream ends when the visitor's token expires, when a service fails, or after `STREAM_LIFETIME_S`. The script then
reconnects, and the visitor's permissions are checked again.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final

import structlog
from aiohttp import web

from services.pages.serving.rendering import View
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import SHOWN_EVENT_PARAMETER, Visit
from services.shared.http.client_addresses import client_bucket
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE, mark_streaming
from services.shared.http.responses import add_headers
from services.shared.http.streams import HEARTBEAT_INTERVAL_S, POLL_EVERY_S, is_disconnected, write_event

STREAM_LIFETIME_S: Final = 120.0  # bounds how long a user keeps receiving updates after losing a role
STREAMS_MAX: Final = 500  # per process; each uses one connection to the browser and one to the order service
STREAMS_PER_VISITOR_MAX: Final = 10  # only visible tabs keep a stream open

log = structlog.get_logger("services.pages")


class Streams:
    """Serves live update streams. Create one per process."""

    def __init__(self) -> None:
        self._open_counts: Counter[int | str] = Counter()  # by user id or IP address
        self._streams_max = min(STREAMS_MAX, connections_max() // 4)

    async def serve(
        self,
        visit: Visit,
        show: Callable[[Visit], Awaitable[View | web.Response]],
        changes: AsyncGenerator[None, None],
        set_cookies: Callable[[web.StreamResponse], None],
    ) -> web.StreamResponse:
        """Stream the page whenever `changes` yields, and at the start unless the browser already has it.

        Raises `Refusal` if the stream cannot be opened.
        """
        request = visit.request
        visit.is_stream = True
        visitor = visit.user.user_id if visit.user is not None else client_bucket(request)
        if self._open_counts.total() >= self._streams_max or self._open_counts[visitor] >= STREAMS_PER_VISITOR_MAX:
            raise Refusal("too_many_streams", 429)

        async def render_event() -> bytes:
            visit.unavailable.clear()
            view = await show(visit)
            if not isinstance(view, View):
                raise Refusal("not_found", 404)
            return b"data: %b\n\n" % b"\ndata: ".join(view.html(visit).splitlines())

        if re.fullmatch(r"[0-9]{1,6}", event_id := visit.parameter(SHOWN_EVENT_PARAMETER)):
            visit.shown_event = int(event_id)
        self._open_counts[visitor] += 1
        try:
            first_event = b":\n\n" if visit.shown_event else await render_event()
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
            response.force_close()  # announced now, so that no client reuses the connection after a failure
            add_headers(response, request)
            set_cookies(response)
            try:
                await response.prepare(request)
                mark_streaming(request)
                await write_event(response, first_event)
                await _stream_changes(request, response, render_event, changes)
            except (ConnectionError, TimeoutError, Refusal) as error:
                log.info("stream ended", path=request.path, reason=str(error) or type(error).__name__)
            return response
        finally:
            self._open_counts -= Counter([visitor])


async def _stream_changes(
    request: web.Request,
    response: web.StreamResponse,
    render_event: Callable[[], Awaitable[bytes]],
    changes: AsyncGenerator[None, None],
) -> None:
    started_at = last_sent_at = time.monotonic()
    async with aclosing(changes):
        next_change = asyncio.ensure_future(anext(changes, False))
        try:
            while not (
                request.app[STATE].stopping
                or is_disconnected(request)
                or time.monotonic() - started_at > STREAM_LIFETIME_S
            ):
                done, _ = await asyncio.wait((next_change,), timeout=POLL_EVERY_S)
                if done and next_change.result() is False:
                    return
                if done or time.monotonic() - last_sent_at > HEARTBEAT_INTERVAL_S:
                    await write_event(response, await render_event() if done else b":\n\n")
                    last_sent_at = time.monotonic()
                if done:
                    next_change = asyncio.ensure_future(anext(changes, False))
        finally:
            next_change.cancel()
            await asyncio.wait((next_change,))  # a running generator cannot be closed
