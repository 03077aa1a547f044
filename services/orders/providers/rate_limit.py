"""Client-side rate limit: keeps the calls to a provider below the rate that its adapter declares
(`Method.calls_per_s`).

Each worker gets the fraction of the rate that equals its fair share of the queue. Example: with 100 calls a second and
four workers, each makes at most 25. This needs no coordination through the store. A call waits inside its job, so
waiting costs no attempt, and no more calls can wait than the worker has jobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

# The burst size, in seconds of calls. Providers count by the second.
_BURST_S: Final = 0.2
# With a longer queue, customers would notice the wait.
_CROWDED_S: Final = 2.0
# A worker that gives up its last partition still finishes its jobs. A queue has at most a hundred partitions.
_SHARE_MIN: Final = 0.01


class Pace:
    """The rate limiter of one worker for one provider. `share` returns the worker's fair share of the queue, from 0 to
    1."""

    def __init__(self, calls_per_s: float, share: Callable[[], float]) -> None:
        self._calls_per_s, self._share = calls_per_s, share
        self._line = asyncio.Lock()  # first come, first served
        self._waiting = 0
        self._next_s = float("-inf")

    @property
    def _interval_s(self) -> float:
        return 1 / (self._calls_per_s * max(self._share(), _SHARE_MIN))

    @property
    def is_crowded(self) -> bool:
        """Whether the queue is so long that optional calls should be skipped."""
        return self._waiting > 0 and self._waiting * self._interval_s > _CROWDED_S

    async def acquire(self) -> None:
        """Wait until the rate limit allows the next call."""
        if not self._calls_per_s:
            return
        loop = asyncio.get_running_loop()
        self._waiting += 1
        try:
            async with self._line:
                if self._next_s > loop.time():
                    await asyncio.sleep(self._next_s - loop.time())
                self._next_s = max(self._next_s, loop.time() - _BURST_S) + self._interval_s
        finally:
            self._waiting -= 1
