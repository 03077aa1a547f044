"""Streams an order's events as server-sent events (WHATWG).

**Clients.** The browser's `EventSource` cannot be used, because it sends no Authorization header, and a token in the
URL would end up in logs. Clients use `fetch` and read the body incrementally (`response.body.getReader()`). When a
stream ends, they reconnect with the last event's id as `Last-Event-ID`, and with a new token if the old one was
rejected.

**No event is lost or sent twice.** An event's id is its sequence number within the order. A stream reads the events
after `Last-Event-ID`, then watches the store from the next revision, so the server keeps no state between connections.
An unknown id is rejected.

**A stream ends** when its token expires or the order's link is revoked, and shortly after the user's session ends. See
`shared/http/streams.py` for other causes.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from aiohttp import web

import kvstore
from services.orders.records.orders import (
    EventRecord,
    Order,
    decode_event,
    decode_order,
    event_key,
    first_events,
    order_events_prefix,
    order_key,
)
from services.orders.records.texts import decrypt_strings
from services.orders.rules.bodies import event_body
from services.shared.auth.tokens import Caller, Tokens, token_problem
from services.shared.http.streams import Frames, Streams, event_frame
from services.shared.problems import Problem
from services.shared.store.records import encode

_SEQ_DIGITS_MAX: Final = 6
_PAGE_SIZE: Final = 500


class EventFeed:
    def __init__(self, store: kvstore.Client, tokens: Tokens, streams: Streams) -> None:
        self._store = store
        self._tokens = tokens
        self._streams = streams

    async def stream(self, request: web.Request, caller: Caller, order: Order) -> web.StreamResponse:
        """Stream events until the client disconnects or loses access, or the process stops.

        Raises `Problem`: `overloaded`, `too_many_streams`, `malformed_request`.
        """
        frames = self._frames(caller, order, _last_event_id(request))
        is_authorised = partial(self._tokens.is_still_valid, caller)
        return await self._streams.serve(request, f"users/{caller.user_id}", frames, is_authorised)

    async def _frames(self, caller: Caller, order: Order, after_seq: int) -> Frames:
        if after_seq > order.events:
            raise Problem("malformed_request", f"Invalid Last-Event-ID: the order has no event {after_seq}")
        initial_seq = order.events

        def checked_frame(event: EventRecord) -> bytes:
            if event.type == "order.link_revoked" and event.seq > initial_seq and not caller.is_staff:
                raise token_problem("invalid_token", "The shop has revoked this link")
            return _frame(event)

        if order.awaits_initial_payment:
            yield b"".join(map(_frame, first_events(order)[after_seq:]))
            after_seq, order = order.events, await self._wait_for_first_change(order.id)
        prefix = order_events_prefix(order.id)
        events = first_events(order)[after_seq:]
        while True:
            start = event_key(order.id, after_seq + 1)  # if the replica is behind, the watch delivers the rest
            page = await self._store.range(start, kvstore.prefix_end(prefix), limit=_PAGE_SIZE, level="local")
            events += [decode_event(record.value) for record in page.records]
            yield await decrypt_strings(self._store, b"".join(map(checked_frame, events)))
            if not page.more:  # a short page is not necessarily the last, because pages are also limited in bytes
                break
            after_seq = events[-1].seq
            events = []
        async with self._store.watch(
            prefix=prefix, from_revision=page.revision + 1, future=True, deletes=False
        ) as changes:
            async for change in changes:
                assert change.record is not None  # deletes are not watched
                yield await decrypt_strings(self._store, checked_frame(decode_event(change.record.value)))

    async def _wait_for_first_change(self, order_id: int) -> Order:
        """Wait until the order no longer awaits its initial payment, and return it.

        This watches the order itself, because its next events may be derived rather than stored (`first_events`).
        """
        async with self._store.watch(order_key(order_id), deletes=False) as changes:
            record = await self._store.get(order_key(order_id))
            while True:
                assert record is not None  # orders are never deleted
                if not (order := decode_order(record.value)).awaits_initial_payment:
                    return order
                record = (await anext(changes)).record


def _frame(event: EventRecord) -> bytes:
    return event_frame(event.seq, event.type, encode(event_body(event)))


def _last_event_id(request: web.Request) -> int:
    text = request.headers.get("Last-Event-ID", "").strip()
    if not text:
        return 0
    if not (text.isascii() and text.isdigit() and len(text) <= _SEQ_DIGITS_MAX):
        raise Problem("malformed_request", "Last-Event-ID must be the id of an event of this order")
    return int(text)
