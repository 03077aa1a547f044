"""Measures the lag of the event loop: how long it pauses, and why.

A timer fires every `TICK_S`. If it fires late, the loop has not been idle since it was due. The system tells how long
the thread has computed since the last tick, and how long it has waited for a CPU. For the rest of the delay, it
was blocked: by the disk, or by another thread that held the GIL.

The time before the timer was due is not counted. So a pause counts as up to `TICK_S` shorter than it was.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from kvstore.system.env import Clock, Scheduler
from kvstore.system.timing.countdown import Countdown
from kvstore.system.timing.meters import Meter

# A tick takes some 50 us, so this costs a quarter of a percent of a core.
TICK_S = 0.02
# Long work is cut into slices of up to this length. So a shorter delay is usual on a busy node.
PAUSE_MIN_S = 0.01


class LoopPauses:
    """The pauses of the loop that calls `start`. `lengths` has each of them, and `by_cause_s` their sum in seconds."""

    def __init__(self, clock: Clock, scheduler: Scheduler, computed_s: Callable[[], float] = time.thread_time) -> None:
        self._clocks = clock.monotonic, computed_s, clock.cpu_wait_s
        self._countdown = Countdown(scheduler.call_later)
        self.lengths = Meter()
        self.by_cause_s = {"blocked": 0.0, "computing": 0.0, "waiting_for_cpu": 0.0}

    def start(self) -> None:
        self._countdown.start(TICK_S, self._tick, self._read())

    def stop(self) -> None:
        self._countdown.stop()

    def _read(self) -> list[float]:
        return [read() for read in self._clocks]

    def _tick(self, before: list[float]) -> None:
        now = self._read()
        self._countdown.start(TICK_S, self._tick, now)
        passed_s, computed_s, waited_s = (new - old for new, old in zip(now, before, strict=True))
        late_s = passed_s - TICK_S
        if late_s < PAUSE_MIN_S:
            return
        # The waiting time is 0 if the system cannot be asked, for example without a free descriptor.
        waited_s = min(max(waited_s, 0.0), passed_s)
        share = late_s / max(late_s, computed_s + waited_s)
        self.lengths.observe(late_s)
        self.by_cause_s["blocked"] += max(0.0, late_s - computed_s - waited_s)
        self.by_cause_s["computing"] += share * computed_s
        self.by_cause_s["waiting_for_cpu"] += share * waited_s
