"""The parts that all streams of server-sent events have in common."""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import web

# Many proxies close a silent connection after a minute.
HEARTBEAT_S: Final = 15.0
# How often a stream checks whether the process is stopping, and whether the client may still read. A stopping process
# has ten seconds.
POLL_EVERY_S: Final = 1.0
STALLED_S: Final = 10.0


def has_left(request: web.Request) -> bool:
    """Return whether the client has closed the connection. Without this, a stream would notice it only at its next
    heartbeat."""
    return request.transport is None or request.transport.is_closing()


async def write_event(response: web.StreamResponse, data: bytes) -> None:
    """Send data. Raises ConnectionError, and TimeoutError if the client does not read."""
    async with asyncio.timeout(STALLED_S):
        await response.write(data)
