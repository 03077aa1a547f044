"""Measures event loop pauses and attributes them to a cause.

A timer fires every `TICK_INTERVAL_S`, and measures how late it is. The operating system reports how long the thread has
run and how long it has waited for a CPU since the last tick. The remainder was spent blocked, on the disk or the GIL.

Time before the timer is due is not counted, so pauses are underestimated by up to `TICK_INTERVAL_S`.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from kvstore.system.env import Clock, Scheduler
from kvstore.system.timing.countdown import Countdown
from kvstore.system.timing.meters import Meter

# A tick takes about 50 us, so this costs 0.25 % of a core.
TICK_INTERVAL_S = 0.02
# Long tasks run in slices of up to this length, so shorter delays are normal on a busy node.
PAUSE_MIN_S = 0.01


class LoopPauses:
    """Monitors one event loop. `lengths` is a histogram of its pauses, and `by_cause_s` their total by cause."""

    def __init__(self, clock: Clock, scheduler: Scheduler, cpu_time_s: Callable[[], float] = time.thread_time) -> None:
        self._clocks = clock.monotonic, cpu_time_s, clock.cpu_wait_s
        self._countdown = Countdown(scheduler.call_later)
        self.lengths = Meter()
        self.by_cause_s = {"blocked": 0.0, "computing": 0.0, "waiting_for_cpu": 0.0}

    def start(self) -> None:
        self._countdown.start(TICK_INTERVAL_S, self._tick, self._read_clocks())

    def stop(self) -> None:
        self._countdown.stop()

    def _read_clocks(self) -> list[float]:
        return [read() for read in self._clocks]

    def _tick(self, previous: list[float]) -> None:
        now = self._read_clocks()
        self._countdown.start(TICK_INTERVAL_S, self._tick, now)
        elapsed_s, cpu_s, waited_s = (new - old for new, old in zip(now, previous, strict=True))
        late_s = elapsed_s - TICK_INTERVAL_S
        if late_s < PAUSE_MIN_S:
            return
        # Clamp the difference, because a reading is 0 when it fails, for example if no descriptor is free.
        waited_s = min(max(waited_s, 0.0), elapsed_s)
        scale = late_s / max(late_s, cpu_s + waited_s)
        self.lengths.observe(late_s)
        self.by_cause_s["blocked"] += max(0.0, late_s - cpu_s - waited_s)
        self.by_cause_s["computing"] += scale * cpu_s
        self.by_cause_s["waiting_for_cpu"] += scale * waited_s
