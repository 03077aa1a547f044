"""Client-side rate limiting for provider calls (`Method.calls_per_s`).

Each worker gets a share of the rate equal to its share of the job queue, so no coordination is needed. For example,
with 100 calls a second and four workers, each makes at most 25. Calls wait inside their jobs, so waiting does not use
up a retry, and the number of waiters is bounded by the worker's concurrency.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

# The burst size, in seconds' worth of calls. It is small because providers measure the rate per second.
_BURST_WINDOW_S: Final = 0.2
# The queueing delay above which the limiter counts as congested. Customers would notice a longer one.
_CONGESTION_THRESHOLD_S: Final = 2.0
# Lets a worker finish its jobs after giving up its last partition. A queue has at most 100 partitions.
_SHARE_MIN: Final = 0.01


class RateLimiter:
    """Limits one worker's calls to one provider. `share` returns the worker's fraction of the queue, from 0 to 1."""

    def __init__(self, calls_per_s: float, share: Callable[[], float]) -> None:
        self._calls_per_s = calls_per_s
        self._share = share
        self._lock = asyncio.Lock()  # first come, first served
        self._waiter_count = 0
        self._next_call_at = float("-inf")

    @property
    def _interval_s(self) -> float:
        return 1 / (self._calls_per_s * max(self._share(), _SHARE_MIN))

    @property
    def is_congested(self) -> bool:
        """Whether the queue is so long that optional calls should be skipped."""
        return self._waiter_count > 0 and self._waiter_count * self._interval_s > _CONGESTION_THRESHOLD_S

    async def acquire(self) -> None:
        if not self._calls_per_s:
            return
        loop = asyncio.get_running_loop()
        self._waiter_count += 1
        try:
            async with self._lock:
                if self._next_call_at > loop.time():
                    await asyncio.sleep(self._next_call_at - loop.time())
                self._next_call_at = max(self._next_call_at, loop.time() - _BURST_WINDOW_S) + self._interval_s
        finally:
            self._waiter_count -= 1
