"""A deterministic virtual clock and scheduler.

Time passes only in `advance` and `run_until`. Callbacks run in time order, with ties broken by scheduling order.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import Any

# The heap is compacted once cancelled timers exceed both this number and half of its size.
CANCELLED_TIMERS_MAX = 256


class _Timer:
    __slots__ = ("args", "callback", "count", "heap_owner")

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], count: int, heap_owner: VirtualTime | None
    ) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.count = count
        self.heap_owner = heap_owner

    def cancel(self) -> None:
        if self.callback is not None:
            self.callback = None
            self.args = ()
            if self.heap_owner is not None:
                self.heap_owner.on_timer_cancelled()


class VirtualTime:
    """A `Clock` and `Scheduler`. `run_in_thread` runs its work immediately, and calls back after `thread_s`."""

    def __init__(self, wall_ms: int = 1_700_000_000_000, thread_s: float = 0.0) -> None:
        self.now_s = 0.0
        self.thread_s = thread_s
        self._wall_ms = wall_ms
        self._soon: deque[_Timer] = deque()  # callbacks that are due now
        self._later: list[tuple[float, int, _Timer]] = []  # a heap
        self._cancelled_count = 0  # number of cancelled timers in `_later`
        self._count = 0

    def monotonic(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return self._wall_ms + int(self.now_s * 1000)

    def cpu_wait_s(self) -> float:
        return 0.0

    def call_soon(self, callback: Callable[..., object], *args: Any) -> _Timer:
        self._count += 1
        timer = _Timer(callback, args, self._count, None)
        self._soon.append(timer)
        return timer

    def call_later(self, delay_s: float, callback: Callable[..., object], *args: Any) -> _Timer:
        self._count = count = self._count + 1
        if delay_s > 0.0:
            timer = _Timer(callback, args, count, self)
            heapq.heappush(self._later, (self.now_s + delay_s, count, timer))
        else:
            timer = _Timer(callback, args, count, None)
            self._soon.append(timer)
        return timer

    def call_at(self, at_s: float, callback: Callable[..., object], *args: Any) -> _Timer:
        """Schedule a callback for `at_s`, or as soon as possible if that time has passed."""
        self._count = count = self._count + 1
        if at_s > self.now_s:
            timer = _Timer(callback, args, count, self)
            heapq.heappush(self._later, (at_s, count, timer))
        else:
            timer = _Timer(callback, args, count, None)
            self._soon.append(timer)
        return timer

    def run_in_thread(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        try:
            result = work()
            error = None
        except Exception as raised:
            result = None
            error = raised
        self.call_later(self.thread_s, done, result, error)

    def on_timer_cancelled(self) -> None:
        """Count a cancelled timer, and compact the heap in amortised O(1) time, because long runs cancel many."""
        self._cancelled_count += 1
        if self._cancelled_count > CANCELLED_TIMERS_MAX and 2 * self._cancelled_count > len(self._later):
            # Change the list in place, because `_step` may be running.
            self._later[:] = [entry for entry in self._later if entry[2].callback is not None]
            heapq.heapify(self._later)
            self._cancelled_count = 0

    def _step(self, until_s: float) -> bool:
        """Run the next callback if it is due by `until_s`, and return whether there was one."""
        soon = self._soon
        later = self._later
        if soon and (not later or later[0][0] > self.now_s or later[0][1] > soon[0].count):
            if self.now_s > until_s:
                return False
            timer = soon.popleft()
        elif later and later[0][0] <= until_s:
            at_s, _, timer = heapq.heappop(later)
            if at_s > self.now_s:
                self.now_s = at_s
            if timer.callback is None:
                self._cancelled_count -= 1
                return True
        else:
            return False
        callback = timer.callback
        if callback is not None:
            timer.callback = None  # too late to cancel it now
            callback(*timer.args)
        return True

    def advance(self, delay_s: float) -> None:
        until_s = self.now_s + delay_s
        step = self._step
        while step(until_s):
            pass
        self.now_s = until_s

    def run_until(self, condition: Callable[[], object], within_s: float = 10.0) -> float:
        """Run callbacks until `condition` holds and return the elapsed seconds. Raise AssertionError on timeout."""
        started_at = self.now_s
        until_s = started_at + within_s
        step = self._step
        while not condition():
            assert step(until_s), f"the condition did not hold within {within_s} virtual seconds"
        return self.now_s - started_at
