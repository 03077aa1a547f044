"""Keeps the calls to a provider below the rate that its adapter declares (`Method.calls_per_s`).

Each worker uses the part of the rate that is its part of the queue. So the rate holds for any number of workers, and no
call needs the store. A call waits for its turn inside its job. So waiting uses up no attempt, and the number of waiting
calls has the same bound as the worker's jobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

# After a quiet time, the calls of this many seconds go at once. Providers count by the second.
_BURST_S: Final = 0.2
# With a longer line, customers would notice the wait.
_CROWDED_S: Final = 2.0
# A worker that hands over its last partition still ends its jobs. A queue has at most a hundred partitions.
_SHARE_MIN: Final = 0.01


class Pace:
    """The turns of one worker at one provider. `share` returns the worker's part of the queue, from 0 to 1."""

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
        """Whether a call that is not necessary should be left out."""
        return self._waiting > 0 and self._waiting * self._interval_s > _CROWDED_S

    async def turn(self) -> None:
        """Return when the next call may begin."""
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
