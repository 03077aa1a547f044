"""Detects clock skew between this machine and the store's nodes.

Order expiry, job scheduling and token lifetimes all depend on the local clock. A worker running an hour fast would
expire new orders before they could be paid. Every process therefore logs significant skew, and workers do not start
until their clock is roughly right (`wait_for_correct_clock`).

The comparison uses the median across nodes, which tolerates one bad clock.

On a single machine, all clocks are wrong together. Recurring work therefore never waits for a stored time that a
correct clock cannot have written (`is_misdated`).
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

_CHECK_EVERY_S: Final = 60.0
_RETRY_DELAY_S: Final = 5.0
_STATUS_TIMEOUT_S: Final = 1.0  # a slower node is considered down
_SKEW_WARNING_MS: Final = 30_000  # well above response latency, but below what the services tolerate
# More than an unsynchronised clock drifts in years, but well within the 30-minute payment deadline.
_SKEW_MAX_MS: Final = 600_000
END_OF_TIME_MS: Final = 10**15  # later than any clock can be set

log = structlog.get_logger("services")


def is_misdated(stored_ms: int, now: int, delay_max_ms: int = 0) -> bool:
    """Return whether a time was stored by a clock that was ahead. All values are in milliseconds.

    `delay_max_ms` is the furthest ahead that the time is ever scheduled, or 0 if it records something that happened.
    """
    return stored_ms > latest_plausible_ms(now, delay_max_ms)


def latest_plausible_ms(now: int, delay_max_ms: int) -> int:
    return now + delay_max_ms + _SKEW_MAX_MS


@contextlib.asynccontextmanager
async def monitor_clock_skew(store: kvstore.Client) -> AsyncIterator[None]:

    async def check_periodically() -> None:
        while True:
            try:
                await compare_clocks(store)
            except kvstore.KvError:
                await asyncio.sleep(_RETRY_DELAY_S)
            else:
                await asyncio.sleep(_CHECK_EVERY_S)

    task = asyncio.create_task(check_periodically())
    try:
        yield
    finally:
        task.cancel()


async def wait_for_correct_clock(store: kvstore.Client) -> None:
    while True:
        with contextlib.suppress(kvstore.KvError):
            if abs(await compare_clocks(store)) < _SKEW_MAX_MS:
                return
        await asyncio.sleep(_RETRY_DELAY_S)


async def compare_clocks(store: kvstore.Client) -> int:
    """Return how many milliseconds this machine is ahead of the nodes, logging a large skew. Raises `KvError`."""
    differences = []
    for member in (await store.status()).members:
        with contextlib.suppress(kvstore.KvError):  # the node may be down
            clock_ms = (await store.status(member.client_address, timeout=_STATUS_TIMEOUT_S)).clock_ms
            differences.append(now_ms() - clock_ms)
    ahead_ms = statistics.median_low(differences) if differences else 0
    if abs(ahead_ms) > _SKEW_WARNING_MS:
        log.error(
            "clock skew detected: orders may expire early, and valid tokens may be rejected",
            ahead_of_nodes_s=ahead_ms // 1000,
            cure="run timedatectl on this machine and on the nodes",
        )
    return ahead_ms
