"""Restarts the nodes of a cluster, as the systemd unit does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from bench.rig.cluster import Cluster

FINAL_EXIT_CODES = (0, 1, 2, 5)
_POLL_INTERVAL_S = 0.5


@asynccontextmanager
async def supervised(cluster: Cluster) -> AsyncIterator[None]:

    async def supervise() -> None:
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            for name, node in cluster.nodes.items():
                if node.exit_code not in (None, *FINAL_EXIT_CODES):
                    cluster.start(name)

    task = asyncio.create_task(supervise())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
