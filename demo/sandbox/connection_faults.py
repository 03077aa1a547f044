"""Makes connections fail: no response, a reset, or status 500. It can also carry out a request after the client has
left."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable
from typing import Final

from aiohttp import web

from demo.sandbox.bodies import json_response
from demo.sandbox.failures import Failure
from demo.sandbox.rules import Refusal

# The most connections that are held without a response, and the most requests that are carried out late. Beyond this
# limit a slow response is sent at once, a connection is reset at once, and a late request is dropped. The process takes
# some 12,000 connections, so others are still served.
HELD_MAX: Final = 10_000


class ConnectionFaults:
    """Fails requests on purpose. Use it from one event loop only."""

    def __init__(self) -> None:
        self._is_closing = False
        self._held: set[asyncio.Future[None]] = set()
        self._late: set[asyncio.Task[None]] = set()

    async def fail(self, request: web.Request, failure: Failure, hold_ms: int) -> web.Response:
        """Fail the request in the way that `failure` says. A timeout holds the connection for `hold_ms`."""
        if failure in (Failure.ERROR_BEFORE, Failure.ERROR_AFTER):
            return json_response(Refusal(500, "internal", "Something went wrong").body, 500)
        if failure in (Failure.TIMEOUT_BEFORE, Failure.TIMEOUT_AFTER, Failure.ACTS_LATE):
            await self.pause(hold_ms)
        _reset(request)
        return web.Response()  # aiohttp wants a response, but the connection is closed

    async def pause(self, pause_ms: int) -> None:
        """Wait for `pause_ms`, or until the process stops."""
        if len(self._held) >= HELD_MAX or self._is_closing:
            return
        loop = asyncio.get_running_loop()
        over: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(pause_ms / 1000, _release, over)
        self._held.add(over)
        try:
            await over
        finally:
            timer.cancel()
            self._held.discard(over)

    def later(self, delay_ms: int, act: Callable[[], object]) -> None:
        """Call `act` after the delay, even if the client has left. If `act` refuses, nobody is told."""
        if len(self._late) >= HELD_MAX:
            return
        task = asyncio.ensure_future(_act_late(delay_ms, act))
        self._late.add(task)
        task.add_done_callback(self._late.discard)

    async def close(self, app: web.Application) -> None:
        """Release all connections, and drop late requests."""
        self._is_closing = True
        for over in self._held:
            _release(over)
        for task in self._late:
            task.cancel()


def _release(over: asyncio.Future[None]) -> None:
    if not over.done():
        over.set_result(None)


async def _act_late(delay_ms: int, act: Callable[[], object]) -> None:
    await asyncio.sleep(delay_ms / 1000)
    with contextlib.suppress(Refusal, OSError):
        act()


def _reset(request: web.Request) -> None:
    transport = request.transport
    if transport is None:  # the client has gone
        return
    connection = transport.get_extra_info("socket")
    if connection is not None:
        # With a linger time of 0, the system sends a reset when the socket is closed.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()
