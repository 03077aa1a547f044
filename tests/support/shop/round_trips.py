"""Counts the sequential round trips to the store (the critical path) of work in this process, without a clock.

Every request to the store is held until nothing else can run. Then all held requests are sent together, which is one
round trip. So concurrent requests count once, and those of a worker count if a customer waits for them.

It needs a selector event loop, which `pytest.mark.idle_clock` provides.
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
    held: list[tuple[object, asyncio.Event]] = []
    running = 0  # requests of any client, also the sandbox provider's. The store's threads work on them

    def gated(send: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[object]]:
        async def wait_and_send(client: kvstore.Client, request: object, *arguments: object) -> object:
            nonlocal running
            if client in clients:
                held.append((request, released := asyncio.Event()))
                await released.wait()
            running += 1
            try:
                return await send(client, request, *arguments)
            finally:
                running -= 1

        return wait_and_send

    def release() -> None:
        while held:
            held.pop(0)[1].set()

    async def release_when_idle() -> None:
        while True:
            await asyncio.sleep(0.001 if running or not held else 0)
            if held and not (running or loop._ready or loop._selector.select(0)):
                trips.append([request for request, _ in held])
                release()

    with patch.multiple(kvstore.Client, _read=gated(kvstore.Client._read), _write=gated(kvstore.Client._write)):
        releasing = asyncio.create_task(release_when_idle())
        try:
            yield trips
        finally:
            releasing.cancel()
            release()
    await asyncio.wait([releasing])
