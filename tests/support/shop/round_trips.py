"""Count the sequential store round trips (the critical path) of in-process work, without using a clock.

Store requests are held until nothing else can run, and then released together as one round trip. Concurrent requests
therefore count once, and a worker's requests count if a customer is waiting for them.

This requires a selector event loop, which `pytest.mark.idle_clock` provides.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import kvstore


@asynccontextmanager
async def round_trips(clients: Collection[kvstore.Client]) -> AsyncIterator[list[list[object]]]:
    """Yield a list that collects the requests of each round trip that `clients` make within the block."""
    loop: Any = asyncio.get_running_loop()
    trips: list[list[object]] = []
    held_requests: list[tuple[object, asyncio.Event]] = []
    in_flight = 0  # requests in flight from any client, including the sandbox provider

    def gated(send: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
        async def wait_and_send(client: kvstore.Client, request: object, *arguments: object) -> object:
            nonlocal in_flight
            if client in clients:
                held_requests.append((request, released := asyncio.Event()))
                await released.wait()
            in_flight += 1
            try:
                return await send(client, request, *arguments)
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
                trips.append([request for request, _ in held_requests])
                release()

    with patch.multiple(kvstore.Client, _read=gated(kvstore.Client._read), _write=gated(kvstore.Client._write)):
        release_task = asyncio.create_task(release_when_idle())
        try:
            yield trips
        finally:
            release_task.cancel()
            release()
    await asyncio.wait([release_task])
