"""Streams of an order's events, live: server-sent events (WHATWG).

**Clients.** A browser's `EventSource` cannot read a stream, because it sends no Authorization header. (A token in the
address would end up in logs.) Clients use `fetch` and read the body as it comes (`response.body.getReader()`), or a
library that does this. When a stream ends, the client opens a new one. It sends the id of its last event as
`Last-Event-ID`, and a new token if the old one was refused.

**No event is lost or sent twice.** The events of an order are numbered, and the number is the event's id. A stream
first reads the events after `Last-Event-ID`, and then watches the store from the next revision. The server remembers
nothing about a client. If the order has no event with the given id, the request is refused.

**A stream ends** when its token expires, soon after the user's session ends, and if the client does not read for
`streams.STALLED_S`.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog
from aiohttp import web

import kvstore
from services.orders.order.bodies import event_of
from services.orders.order.records import EventRecord, Order, decode_event, event_key, events_of, first_event
from services.shared.problems import Problem
from services.shared.store.records import encode
from services.shared.web.answers import add_headers
from services.shared.web.connections import connections_max
from services.shared.web.in_flight import STATE, began_to_stream
from services.shared.web.streams import HEARTBEAT_S, POLL_EVERY_S, has_left, write_event
from services.shared.web.tokens import Caller, Tokens

STREAMS_MAX: Final = 2_000  # per process; each needs a connection, a watch and some 50 KB
STREAMS_EACH_MAX: Final = 10  # of one user, per process: a few windows on two devices
_RETRY_AFTER_S: Final = 10
RETRY_MS: Final = 1_000
_SEQ_DIGITS: Final = 6
_PAGE: Final = 500

log = structlog.get_logger("services.orders")


class EventFeed:
    """Serves the streams. One per process."""

    def __init__(self, store: kvstore.Client, tokens: Tokens) -> None:
        self._store = store
        self._tokens = tokens
        self._open: dict[int, list[web.Request]] = {}  # by user; a user without streams is not in it
        self._streams = 0
        # If the process may have few connections, half of them stay free for other requests.
        self._streams_max = min(STREAMS_MAX, connections_max() // 2)

    async def stream(self, request: web.Request, caller: Caller, order: Order) -> web.StreamResponse:
        """Serve a stream until the client leaves or may no longer read it, or until the process stops. Raises
        `Problem`: `overloaded`, `too_many_streams`, `malformed_request`."""
        after = _last_event_id(request)
        if self._streams >= self._streams_max:
            raise Problem("overloaded", f"This process has {self._streams_max} open streams: try again in a moment")
        theirs = self._open.get(caller.user_id, [])
        # Do not count streams whose client has left. They end within a second.
        if sum(not has_left(other) for other in theirs) >= STREAMS_EACH_MAX:
            detail = f"You have {STREAMS_EACH_MAX} open streams: close one first"
            raise Problem("too_many_streams", detail, headers={"Retry-After": str(_RETRY_AFTER_S)})
        self._streams += 1
        self._open[caller.user_id] = [*theirs, request]
        try:
            return await self._serve(request, caller, order, after)
        finally:
            self._streams -= 1
            others = [other for other in self._open[caller.user_id] if other is not request]
            if others:
                self._open[caller.user_id] = others
            else:
                del self._open[caller.user_id]

    async def _serve(self, request: web.Request, caller: Caller, order: Order, after: int) -> web.StreamResponse:
        order_id = order.id
        if after > order.events:
            raise Problem("malformed_request", f"The order has no event {after}, which Last-Event-ID names")
        # Read before the answer begins: if the store is away, the client still gets a 503.
        found = await self._read(order_id, after)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
        add_headers(response, request)
        try:
            await response.prepare(request)
            began_to_stream(request)
            await write_event(response, b"retry: %d\n\n" % RETRY_MS)
            if order.events and not after:
                await write_event(response, _frame(first_event(order)))
            while True:
                for record in found.records:
                    event = decode_event(record.value)
                    after = event.seq
                    await write_event(response, _frame(event))
                if not found.more:  # the length of a page does not tell: large events make it shorter
                    break
                found = await self._read(order_id, after)
            await self._follow(request, response, caller, order_id, found.revision + 1, after)
        except (ConnectionError, TimeoutError, kvstore.KvError) as error:
            # The client has left or does not read, or the store is away. The client comes again with its Last-Event-ID.
            log.info("stream ended", order_id=order_id, after=after, reason=type(error).__name__)
            response.force_close()
        return response

    async def _read(self, order_id: int, after: int) -> kvstore.RangeResult:
        return await self._store.range(
            event_key(order_id, after + 1), kvstore.prefix_end(events_of(order_id)), limit=_PAGE
        )

    async def _follow(
        self,
        request: web.Request,
        response: web.StreamResponse,
        caller: Caller,
        order_id: int,
        revision: int,
        after: int,
    ) -> None:
        """Send the events after the number `after`, as they are written from `revision` on."""
        state = request.app[STATE]
        silent_s = 0.0
        async with self._store.watch(prefix=events_of(order_id), from_revision=revision, deletes=False) as events:
            following = asyncio.ensure_future(anext(events))
            try:
                while not (state.stopping or has_left(request)) and await self._tokens.is_still_good(caller):
                    done, _ = await asyncio.wait((following,), timeout=POLL_EVERY_S)
                    if not done:
                        silent_s += POLL_EVERY_S
                        if silent_s >= HEARTBEAT_S:
                            silent_s = 0.0
                            await write_event(response, b":\n\n")
                        continue
                    record = following.result().record
                    assert record is not None  # deletes are not watched
                    event = decode_event(record.value)
                    following = asyncio.ensure_future(anext(events))
                    silent_s = 0.0
                    if event.seq > after:
                        after = event.seq
                        await write_event(response, _frame(event))
            finally:
                following.cancel()


def _frame(event: EventRecord) -> bytes:
    body = encode(event_of(event))  # a single line, because JSON escapes line feeds
    return b"id: %d\nevent: %b\ndata: %b\n\n" % (event.seq, event.type.encode(), body)


def _last_event_id(request: web.Request) -> int:
    text = request.headers.get("Last-Event-ID", "").strip()
    if not text:
        return 0
    if not (text.isascii() and text.isdigit() and len(text) <= _SEQ_DIGITS):
        raise Problem("malformed_request", "Last-Event-ID must be the id of an event of this order")
    return int(text)
