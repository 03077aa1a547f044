"""Count the sequential quorum round trips (the critical path) of in-process work, without using a clock.

Writes and linearizable reads are held until nothing else can run, and then released together as one round trip, so
concurrent requests count once. Only requests that the buyer waits for are counted: those that serve a browser with
`BUYER_AGENT`, and the worker's for payments. Work that follows a timer, such as the queue's reports, is left out.

This requires a selector event loop, which `pytest.mark.idle_clock` provides.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

from aiohttp import web

import kvstore
from kvstore.client.submitter import Submitter
from kvstore.protocol.codec import ReadLevel

BUYER_AGENT = "counted-buyer"  # the storefront forwards the User-Agent to the services
_is_serving_customer = ContextVar("is_serving_customer", default=False)


@dataclass
class StoreRequests:
    """The requests of each quorum round trip, and the reads that needed no quorum."""

    trips: list[list[object]] = field(default_factory=list)
    local_reads: list[object] = field(default_factory=list)


@asynccontextmanager
async def round_trips(clients: Collection[kvstore.Client]) -> AsyncIterator[StoreRequests]:
    """Collect the requests that `clients` make within the block."""
    loop: Any = asyncio.get_running_loop()
    requests = StoreRequests()
    submitters = [client._submitter for client in clients]
    handle_request = web.RequestHandler._handle_request
    held_requests: list[tuple[object, asyncio.Event]] = []
    in_flight = 0  # requests in flight from any client, including the sandbox provider

    async def mark_and_handle(connection: web.RequestHandler, request: web.BaseRequest, *arguments: Any) -> object:
        is_from_browser = request.headers.get("User-Agent") == BUYER_AGENT
        _is_serving_customer.set(is_from_browser)
        return await handle_request(connection, request, *arguments)

    def gated(send: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
        async def wait_and_send(submitter: Submitter, request: object, *arguments: object) -> object:
            nonlocal in_flight
            is_counted = submitter in submitters and (_is_serving_customer.get() or "/payment/" in repr(request))
            if is_counted and send.__name__ == "read" and arguments[0] == ReadLevel.LOCAL:
                requests.local_reads.append(request)
            elif is_counted:
                held_requests.append((request, released := asyncio.Event()))
                await released.wait()
            in_flight += 1
            try:
                return await send(submitter, request, *arguments)
            finally:
                in_flight -= 1

        return wait_and_send

    def release() -> None:
        while held_requests:
            held_requests.pop(0)[1].set()

    async def release_when_idle() -> None:
        while True:
            await asyncio.sleep(0.001 if in_flight or not held_requests else 0)
            if held_requests and not (in_flight or loop._ready or loop._selector.select(0)):
                requests.trips.append([request for request, _ in held_requests])
                release()

    with (
        patch.multiple(Submitter, read=gated(Submitter.read), write=gated(Submitter.write)),
        patch.object(web.RequestHandler, "_handle_request", mark_and_handle),
    ):
        release_task = asyncio.create_task(release_when_idle())
        try:
            yield requests
        finally:
            release_task.cancel()
            release()
    await asyncio.wait([release_task])
