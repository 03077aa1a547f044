"""The timer that wakes a node when its next task is due."""

from __future__ import annotations

import math
from collections.abc import Callable

from kvstore.system.env import Environment, Timer

# The iteration that sets the timer has just handled everything that was overdue, so there is no need to wake sooner.
DELAY_MIN_S = 0.001


class ResettableTimer:
    __slots__ = ("_env", "_fires_at", "_timer", "_wake")

    def __init__(self, env: Environment, wake: Callable[[], None]) -> None:
        self._env = env
        self._wake = wake
        self._timer: Timer | None = None
        self._fires_at = 0.0

    def set(self, due: float) -> None:
        """Wake the node no later than `due`, in monotonic seconds. Infinity means that nothing is due.

        An earlier timer is left running, so the node may wake early and set it again. That is cheaper than rescheduling
        on every message, which is how often most deadlines move.
        """
        if self._timer is not None:
            if self._fires_at <= due:
                return
            self._timer.cancel()
            self._timer = None
        if due == math.inf:
            return
        now = self._env.clock.monotonic()
        self._fires_at = max(due, now + DELAY_MIN_S)
        self._timer = self._env.scheduler.call_later(self._fires_at - now, self._fire)

    def _fire(self) -> None:
        self._timer = None
        self._wake()

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
