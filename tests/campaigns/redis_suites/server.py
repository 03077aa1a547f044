from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from tests.kvstore.redis.gateway.connections import gateway
from tests.support.stores import embedded_store

# Most tests write sequentially, and writes are ten times faster on a RAM disk.
_RAM_DISK: Final = Path("/dev/shm")


@asynccontextmanager
async def server(port: int) -> AsyncIterator[int]:
    """Yield the port of a gateway with an empty store, or the given port if it is not 0."""
    if port:
        yield port
        return
    with tempfile.TemporaryDirectory(prefix="kvstore-", dir=_RAM_DISK if _RAM_DISK.is_dir() else None) as directory:
        async with embedded_store(directory) as store, gateway(store) as redis_gateway:
            yield int(redis_gateway.address.rpartition(":")[2])
