"""Injects connection failures: timeouts, resets, 500 responses, and requests that run after the client has left."""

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

# Limit on held connections and, separately, on delayed requests. Beyond it, connections are not held and delayed
# requests are dropped. The process accepts about 12,000 connections, which leaves room for normal traffic.
HELD_REQUESTS_MAX: Final = 10_000


class ConnectionFaults:
    def __init__(self) -> None:
        self._is_closing = False
        self._waiters: set[asyncio.Future[None]] = set()
        self._delayed_tasks: set[asyncio.Task[None]] = set()

    async def fail(self, request: web.Request, failure: Failure, hold_ms: int) -> web.Response:
        """Fail the request with `failure`. A timeout holds the connection for `hold_ms`."""
        if failure in (Failure.ERROR_BEFORE, Failure.ERROR_AFTER):
            return json_response(Refusal(500, "internal", "Something went wrong").body, 500)
        if failure in (Failure.TIMEOUT_BEFORE, Failure.TIMEOUT_AFTER, Failure.ACTS_LATE):
            await self.pause(hold_ms)
        _reset(request)
        return web.Response()  # aiohttp requires a response even though the connection is closed

    async def pause(self, delay_ms: int) -> None:
        """Sleep for `delay_ms`, or until shutdown."""
        if len(self._waiters) >= HELD_REQUESTS_MAX or self._is_closing:
            return
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(delay_ms / 1000, _release, waiter)
        self._waiters.add(waiter)
        try:
            await waiter
        finally:
            timer.cancel()
            self._waiters.discard(waiter)

    def call_later(self, delay_ms: int, callback: Callable[[], object]) -> None:
        """Run `callback` after a delay, even if the client has disconnected. Rejections are ignored."""
        if len(self._delayed_tasks) >= HELD_REQUESTS_MAX:
            return
        task = asyncio.ensure_future(_run_delayed(delay_ms, callback))
        self._delayed_tasks.add(task)
        task.add_done_callback(self._delayed_tasks.discard)

    async def close(self, app: web.Application) -> None:
        """Release held connections and drop delayed requests."""
        self._is_closing = True
        for waiter in self._waiters:
            _release(waiter)
        for task in self._delayed_tasks:
            task.cancel()


def _release(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


async def _run_delayed(delay_ms: int, callback: Callable[[], object]) -> None:
    await asyncio.sleep(delay_ms / 1000)
    with contextlib.suppress(Refusal, OSError):
        callback()


def _reset(request: web.Request) -> None:
    transport = request.transport
    if transport is None:  # the client has disconnected
        return
    connection = transport.get_extra_info("socket")
    if connection is not None:
        # A linger time of 0 makes close() send a TCP reset.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    transport.abort()
