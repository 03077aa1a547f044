"""Server-sent event streams, with limits and heartbeats.

A stream ends when the client disconnects, loses access or stops reading for `WRITE_TIMEOUT_S`, and when the process
stops or the store is unavailable. Clients resume with the `Last-Event-ID` header.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Final

import structlog
from aiohttp import web

import kvstore
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE, mark_streaming
from services.shared.http.responses import add_headers
from services.shared.problems import Problem

# Many proxies close a silent connection after a minute.
HEARTBEAT_INTERVAL_S: Final = 15.0
# How often a stream checks for shutdown and revoked access. Must be well within the ten-second shutdown grace period.
POLL_EVERY_S: Final = 1.0
WRITE_TIMEOUT_S: Final = 10.0
STREAMS_MAX: Final = 2_000  # per process; each needs a connection, a watch and about 50 KB
STREAMS_PER_CLIENT_MAX: Final = 10  # per process; enough for a user with several tabs open on two devices
_RETRY_AFTER_S: Final = 10
RECONNECT_DELAY_MS: Final = 1_000

Frames = AsyncGenerator[bytes, None]
AccessCheck = Callable[[], Awaitable[bool]]

log = structlog.get_logger("services")


class Streams:
    """Serves streams. One per process."""

    def __init__(self) -> None:
        self._requests_by_client: dict[str, list[web.Request]] = {}  # empty lists are removed
        self._stream_count = 0
        # With a low connection limit, leave half of the connections for other requests.
        self._streams_max = min(STREAMS_MAX, connections_max() // 2)

    async def serve(
        self, request: web.Request, client: str, frames: Frames, may_continue: AccessCheck
    ) -> web.StreamResponse:
        """Stream `frames`, an infinite generator. Raises `Problem`: `overloaded`, `too_many_streams`.

        The generator must yield its first frame, which may be empty, immediately. An error raised before then becomes a
        normal HTTP error response.
        """
        if self._stream_count >= self._streams_max:
            raise Problem("overloaded", f"This process has {self._streams_max} open streams: try again in a moment")
        client_streams = self._requests_by_client.get(client, [])
        # Ignore disconnected streams, which end within a second.
        if sum(not is_disconnected(other) for other in client_streams) >= STREAMS_PER_CLIENT_MAX:
            detail = f"You have {STREAMS_PER_CLIENT_MAX} open streams: close one first"
            raise Problem("too_many_streams", detail, headers={"Retry-After": str(_RETRY_AFTER_S)})
        self._stream_count += 1
        self._requests_by_client[client] = [*client_streams, request]
        try:
            async with aclosing(frames):
                return await _serve(request, frames, may_continue)
        finally:
            self._stream_count -= 1
            others = [other for other in self._requests_by_client[client] if other is not request]
            if others:
                self._requests_by_client[client] = others
            else:
                del self._requests_by_client[client]


async def _serve(request: web.Request, frames: Frames, may_continue: AccessCheck) -> web.StreamResponse:
    first_frame = await anext(frames)
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "X-Accel-Buffering": "no"})
    response.force_close()  # announced now, so that no client reuses the connection after a failure
    add_headers(response, request)
    try:
        await response.prepare(request)
        mark_streaming(request)
        await write_event(response, b"retry: %d\n\n%b" % (RECONNECT_DELAY_MS, first_frame))
        await _send_frames(request, response, frames, may_continue)
    except (ConnectionError, TimeoutError, kvstore.KvError, Problem) as error:
        # If the error persists, the client sees it when it reconnects.
        log.info("stream ended", path=request.path, reason=type(error).__name__)
    return response


async def _send_frames(
    request: web.Request, response: web.StreamResponse, frames: Frames, may_continue: AccessCheck
) -> None:
    state = request.app[STATE]
    idle_time_s = 0.0
    next_frame = asyncio.ensure_future(anext(frames))
    try:
        while not (state.stopping or is_disconnected(request)) and await may_continue():
            done, _ = await asyncio.wait((next_frame,), timeout=POLL_EVERY_S)
            if done:
                await write_event(response, next_frame.result())
                next_frame = asyncio.ensure_future(anext(frames))
                idle_time_s = 0.0
            elif (idle_time_s := idle_time_s + POLL_EVERY_S) >= HEARTBEAT_INTERVAL_S:
                idle_time_s = 0.0
                await write_event(response, b":\n\n")
    finally:
        next_frame.cancel()
        await asyncio.gather(next_frame, return_exceptions=True)  # a generator cannot be closed while it runs


def event_frame(event_id: int | str, type_: str, data: bytes) -> bytes:
    """Encode a server-sent event. `data` must not contain newlines."""
    return f"id: {event_id}\nevent: {type_}\ndata: ".encode() + data + b"\n\n"


def is_disconnected(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()


async def write_event(response: web.StreamResponse, data: bytes) -> None:
    """Send data. Raises ConnectionError, or TimeoutError if the client is not reading."""
    async with asyncio.timeout(WRITE_TIMEOUT_S):
        await response.write(data)
