"""Counts the requests in flight, and sheds load above a limit. `admission.py` normally keeps them far below it.

A request is in flight while the service works on it. It does not count, and has no slot, while the service only waits:
- **Its body is still arriving** (`read_body`). Otherwise, strangers who announce bodies and send none could keep
  everybody else out.
- **It waits for its turn, or for a payment** (`State.waiting`).
- **Its response is a stream** (`began_to_stream`). It lasts until its client leaves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final

from aiohttp import web

from services.shared.http.connections import connections_max
from services.shared.http.responses import NOTES
from services.shared.http.slow_clients import SlowClients
from services.shared.problems import Problem

# 1,024 orders in flight fill four entries of the store's log. More would only wait longer, so they are refused early.
IN_FLIGHT_MAX: Final = 1024
# Each may hold 64 KiB, or 250 KiB if it is the order of a customer. So strangers can fill 64 MiB, and customers 250. An
# honest client needs one of these slots for one round trip.
ARRIVING_MAX: Final = 1024
BODY_TIMEOUT_S: Final = 10.0  # enough for 64 KiB on a bad connection


class State:
    """The state of the process: its requests in flight, its open streams, and whether it is stopping.

    `warmed_up` is for a process that must first read much. It is not ready until this event is set.
    `migrated` is not set while records have to be migrated. The API and background work wait for it."""

    __slots__ = ("arriving", "in_flight", "migrated", "stopping", "streams", "warmed_up")

    def __init__(self) -> None:
        self.in_flight = 0
        self.streams = 0
        self.stopping = False
        self.warmed_up: asyncio.Event | None = None
        self.migrated = asyncio.Event()
        self.migrated.set()
        # If the process may have few connections, most of them stay free for others.
        self.arriving = SlowClients(min(ARRIVING_MAX, connections_max() // 4), BODY_TIMEOUT_S)

    def check_room(self) -> None:
        """Raise `Problem` `overloaded` if too many requests are in flight, including the current one."""
        if self.in_flight > IN_FLIGHT_MAX:
            raise Problem("overloaded", f"{IN_FLIGHT_MAX} requests are in flight; try again in a moment")

    @contextmanager
    def waiting(self, request: web.Request) -> Iterator[None]:
        """Do not count a request during a block in which it only waits. It loses its slot, and finishes without one."""
        release_slot(request)
        self.in_flight -= 1
        try:
            yield
        finally:
            self.in_flight += 1


STATE: Final = web.AppKey("state", State)


def release_slot(request: web.Request) -> None:
    """Pass the request's slot on to the next one, if it has a slot."""
    notes = request[NOTES]
    release, notes.release_slot = notes.release_slot, None
    if release is not None:
        release()


def began_to_stream(request: web.Request) -> None:
    """Count `request` as an open stream, and no longer as a request in flight. A stream lasts until its client leaves,
    and mostly waits for events. So it must not keep other requests out. The caller has to limit the number of
    streams."""
    state = request.app[STATE]
    release_slot(request)
    request[NOTES].is_stream = True
    state.in_flight -= 1
    state.streams += 1


def has_whole_body(request: web.Request) -> bool:
    """Return whether the body can be read without waiting. If the client has left since, a read raises an error."""
    return request.content.is_eof() and request.content.exception() is None


async def read_body(request: web.Request) -> bytes:
    """Return the whole body. Raises `Problem`. If the body is too large, aiohttp raises its own 413."""
    if has_whole_body(request):
        return await request.read()
    state = request.app[STATE]
    try:
        with state.waiting(request):
            async with asyncio.timeout(None) as scope:
                state.arriving.begin(scope, partial(scope.reschedule, 0.0))
                try:
                    body = await request.read()
                finally:
                    state.arriving.end(scope)
    except TimeoutError:
        raise Problem("body_timeout", f"Send the whole body at once, within {BODY_TIMEOUT_S:g} s") from None
    except (ConnectionError, web.RequestPayloadError):
        raise Problem("malformed_request", "The body ended too early, or is not valid HTTP") from None
    state.check_room()
    return body
