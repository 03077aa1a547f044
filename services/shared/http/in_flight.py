"""Counts in-flight requests and sheds load above a limit. `admission.py` normally keeps the count far below it.

A request is not counted, and holds no slot, while it is only waiting:
- for its body (`read_body`). Otherwise an attacker could lock everyone out by never sending one.
- for admission or a payment (`State.waiting`).
- for events to stream (`mark_streaming`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from aiohttp import web

from services.shared.http.connections import connections_max
from services.shared.http.responses import CONTEXT
from services.shared.http.slow_clients import SlowClients
from services.shared.metering import unpaused
from services.shared.problems import Problem

# Enough orders to fill the store's write pipeline. More would only add latency, so they are rejected early.
IN_FLIGHT_MAX: Final = 1024
# Partially received bodies. Most hold up to 64 KiB, but an order up to 500 KiB, so even guests can tie up 500 MiB.
# A legitimate client is counted here for just one round trip.
PARTIAL_BODIES_MAX: Final = 1024
BODY_TIMEOUT_S: Final = 10.0  # enough for 64 KiB on a bad connection


class State:
    """Process-wide serving state.

    If `warmed_up` is not None, the process is not ready until it is set. `migrated` is clear while migrations are
    pending, which blocks the API and background work.
    """

    __slots__ = ("arriving", "in_flight", "migrated", "stopping", "streams", "warmed_up")

    def __init__(self) -> None:
        self.in_flight = 0
        self.streams = 0
        self.stopping = False
        self.warmed_up: asyncio.Event | None = None
        self.migrated = asyncio.Event()
        self.migrated.set()
        # With a low connection limit, leave most connections for other requests.
        self.arriving = SlowClients(min(PARTIAL_BODIES_MAX, connections_max() // 4), BODY_TIMEOUT_S)

    def check_capacity(self) -> None:
        """Raise `Problem` `overloaded` if too many requests are in flight, including the current one."""
        if self.in_flight > IN_FLIGHT_MAX:
            raise Problem("overloaded", f"{IN_FLIGHT_MAX} requests are in flight; try again in a moment")

    @contextmanager
    def waiting(self, request: web.Request) -> Iterator[None]:
        """Exclude a request from the count while it waits. Its slot is released and not reacquired."""
        release_slot(request)
        self.in_flight -= 1
        try:
            yield
        finally:
            self.in_flight += 1


STATE: Final = web.AppKey("state", State)


def release_slot(request: web.Request) -> None:
    context = request[CONTEXT]
    release, context.release_slot = context.release_slot, None
    if release is not None:
        release()


def mark_streaming(request: web.Request) -> None:
    """Count a request as an open stream instead of in flight. The caller must limit the number of streams."""
    state = request.app[STATE]
    release_slot(request)
    request[CONTEXT].is_stream = True
    state.in_flight -= 1
    state.streams += 1


def has_whole_body(request: web.Request) -> bool:
    """Return whether the body is fully buffered, and not made unreadable by a disconnect."""
    return request.content.is_eof() and request.content.exception() is None


async def read_body(request: web.Request) -> bytes:
    """Return the whole body. Raises `Problem`. If the body is too large, aiohttp raises its own 413."""
    if has_whole_body(request):
        return await request.read()
    state = request.app[STATE]
    try:
        with state.waiting(request):
            async with unpaused(), asyncio.timeout(None) as scope:  # a pause must not count as a slow upload
                state.arriving.add(scope, partial(scope.reschedule, 0.0))
                try:
                    body = await request.read()
                finally:
                    state.arriving.discard(scope)
    except TimeoutError:
        raise Problem("body_timeout", f"Send the whole body within {BODY_TIMEOUT_S:g} s") from None
    except (ConnectionError, web.RequestPayloadError):
        raise Problem("malformed_request", "The request body is truncated or malformed") from None
    state.check_capacity()
    return body
