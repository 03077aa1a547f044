"""Limits the share of time that a background thread takes from the event loop and the disk."""

from __future__ import annotations

import time
from collections.abc import Callable

# The thread competes with the event loop for the GIL 10 % of the time, in bursts too short to notice.
_WORK_S = 0.001
_SLEEP_S = 0.009


class Throttle:
    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._resumed_at = monotonic()

    def pause(self) -> None:
        """Sleep if the calling thread has used up its share. Call it often, and never on the event loop."""
        if self._monotonic() - self._resumed_at > _WORK_S:
            time.sleep(_SLEEP_S)
            self._resumed_at = self._monotonic()
