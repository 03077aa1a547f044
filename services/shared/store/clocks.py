"""Detects clock skew between this machine and the store's nodes.

Much depends on the clocks of the services: when an order expires, when a job is due, and how long a token is valid. So
with a worker whose clock is an hour ahead, all new orders would expire before anybody can pay them. Each process
therefore compares its clock with those of the nodes, and logs a large difference. A worker does not even begin to work
before its clock is about right (`until_clock_is_right`).

The median of the nodes' clocks is used, so a single node with a wrong clock does no harm.
"""

from __future__ import annotations

import asyncio
import contextlib
import statistics
from collections.abc import AsyncIterator
from typing import Final

import structlog

import kvstore
from services.shared.store.ids import now_ms

_EVERY_S: Final = 60.0
_AGAIN_S: Final = 5.0  # if the store cannot be reached, or until a worker may begin
_RESPONSE_S: Final = 1.0  # a node that needs longer is down
_DIFFER_MS: Final = 30_000  # far more than a slow response, and less than the services can bear
# Even clocks that nobody sets do not get this wrong in years. Customers have half an hour to pay.
_WRONG_MS: Final = 600_000

log = structlog.get_logger("services")


@contextlib.asynccontextmanager
async def clock_compared(store: kvstore.Client) -> AsyncIterator[None]:
    """Compare the clocks regularly within the `async with` block."""

    async def compare_again() -> None:
        while True:
            try:
                await compare_clocks(store)
            except kvstore.KvError:
                await asyncio.sleep(_AGAIN_S)
            else:
                await asyncio.sleep(_EVERY_S)

    comparing = asyncio.create_task(compare_again())
    try:
        yield
    finally:
        comparing.cancel()


async def until_clock_is_right(store: kvstore.Client) -> None:
    """Wait while the clock of this machine is wrong by more than ten minutes, or while the store cannot be reached."""
    while True:
        with contextlib.suppress(kvstore.KvError):
            if abs(await compare_clocks(store)) < _WRONG_MS:
                return
        await asyncio.sleep(_AGAIN_S)


async def compare_clocks(store: kvstore.Client) -> int:
    """Return by how many milliseconds the clock of this machine is ahead of those of the nodes. Log a large difference.
    Raises `KvError`."""
    differences = []
    for member in (await store.status()).members:
        with contextlib.suppress(kvstore.KvError):  # the node may be down
            clock_ms = (await store.status(member.client_address, timeout=_RESPONSE_S)).clock_ms
            differences.append(now_ms() - clock_ms)
    ahead_ms = statistics.median_low(differences) if differences else 0
    if abs(ahead_ms) > _DIFFER_MS:
        log.error(
            "a clock is wrong: orders may expire too early, and customers may be refused",
            ahead_of_nodes_s=ahead_ms // 1000,
            cure="compare the clocks of this machine and of the nodes: timedatectl",
        )
    return ahead_ms
