"""Deterministic work accounting, and time slicing for long jobs.

    slices = Slices()
    result = slices.start(lambda: machine.apply(index, term, kind, payload))
    while slices.is_paused:
        ...  # the loop serves heartbeats and other requests
        result = slices.resume()

Work is counted in estimated microseconds on a typical machine. The estimates are constants rather than measurements, so
all replicas count alike and reject the same requests. `make verify NAME=costs` compares them with actual CPU time.

There are two ways to count work:

- `Work.spend` charges a request, and raises `TooMuchWork` at its limit. These costs must be identical on all replicas,
  so they are fixed by the cluster version (`versions.py`).
- `pace` never raises. Use it for work that can no longer be rejected, or that differs between replicas.

Both pause the current `Slices` job when its slice is exhausted. Jobs run in a greenlet, so they can pause at any call
depth. No threads are involved, and a job pauses only where it counts work.
"""

from __future__ import annotations

from asyncio import _get_running_loop
from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from operator import is_
from threading import get_ident
from typing import Any, TypeVar

from greenlet import getcurrent, greenlet

T = TypeVar("T")

# The limit per request. Other writes queue behind it, and many clients time out after 5 s.
WORK_US_MAX = 1_500_000
# A job pauses after this much work. Even if the estimate is ten times too low, the loop is blocked for only 50 ms.
SLICE_US = 5_000
# The limit for a step that cannot pause, such as a single library call.
ATOMIC_US_MAX = 50_000
# `Work` checks the limit and the slice only this often, so `spend` is usually one addition and one comparison.
_CHECK_INTERVAL_US = 500
# `paced` and `Work.each` charge for long collections in batches of at most this size.
_BATCH_ITEMS_MAX = 256
# Sorting this many items takes about 5 ms.
_SORT_RUN_ITEMS = 8192
_NO_LIMIT = 1 << 62


class TooMuchWork(Exception):
    """A request exceeded its work limit. All of its changes must be discarded."""

    message = "this needs too much time or memory for one request, and nothing was changed; ask for less at a time"


class Work:
    """Counts the work of consecutive requests. `done_us` is the total, and there is no limit until `allow` is called.

    The requests share one timestamp, and `clock_reads` counts how often they have read it.
    """

    __slots__ = ("_end_us", "_next_check_us", "_paced_us", "clock_reads", "done_us")

    def __init__(self) -> None:
        self.done_us = self._paced_us = self._next_check_us = self.clock_reads = 0
        self._end_us = _NO_LIMIT

    def allow(self, limit_us: int) -> None:
        """Set the work limit for the next request."""
        end_us = self._end_us = self.done_us + limit_us
        if end_us < self._next_check_us:
            self._next_check_us = end_us

    @property
    def has_limit(self) -> bool:
        return self._end_us != _NO_LIMIT

    def spend(self, cost_us: int) -> None:
        """Count work. May pause. Raises `TooMuchWork`."""
        done_us = self.done_us = self.done_us + cost_us
        if done_us > self._next_check_us:
            if done_us > self._end_us:
                self.done_us = self._end_us  # costs are often charged in advance, and this work will not run
                pace(self.done_us - self._paced_us)
                self._paced_us = self.done_us
                raise TooMuchWork
            self._next_check_us = min(done_us + _CHECK_INTERVAL_US, self._end_us)
            pace(done_us - self._paced_us)
            self._paced_us = done_us

    def spend_atomic(self, cost_us: int) -> None:
        """Count a step that cannot pause. Raises `TooMuchWork` if the total or the step alone exceeds its limit."""
        if cost_us > ATOMIC_US_MAX and self.has_limit:
            raise TooMuchWork
        self.spend(cost_us)

    def each(self, items: Collection[T], cost_us: int) -> Iterable[T]:
        """Iterate over `items`, charging `cost_us` for each. May pause or raise `TooMuchWork`."""
        return _iter_charged(items, cost_us, self.spend)

    def sorted(self, items: Iterable[T], key: Callable[[T], Any] | None = None, reverse: bool = False) -> list[T]:
        """Sort like the built-in `sorted`. May pause or raise `TooMuchWork`."""
        return _sorted(list(items), key, reverse, self.spend)


def pace(cost_us: int) -> None:
    """Count work towards the current slice, and pause if it is exhausted. Does nothing outside a job."""
    current = getcurrent()
    if type(current) is _JobGreenlet:
        current.used_us += cost_us
        if current.used_us >= SLICE_US:
            current.pause()


def pause() -> bool:
    """End the current job's slice. Returns False immediately if called outside a job."""
    pace(SLICE_US)
    return type(getcurrent()) is _JobGreenlet


def paced(items: Collection[T], cost_us: int) -> Iterable[T]:
    """Iterate over `items`, counting `cost_us` for each. May pause."""
    return _iter_charged(items, cost_us, pace)


def paced_sorted(items: Iterable[T], key: Callable[[T], Any] | None = None, reverse: bool = False) -> list[T]:
    """Sort like the built-in `sorted`. May pause."""
    return _sorted(list(items), key, reverse, pace)


def _iter_charged(items: Collection[T], cost_us: int, charge: Callable[[int], None]) -> Iterable[T]:
    if len(items) * cost_us <= _CHECK_INTERVAL_US:
        charge(len(items) * cost_us)
        return items
    return chain.from_iterable(_charged_batches(iter(items), cost_us, charge))


def _charged_batches(items: Iterator[T], cost_us: int, charge: Callable[[int], None]) -> Iterator[list[T]]:
    size = max(1, min(_BATCH_ITEMS_MAX, _CHECK_INTERVAL_US // cost_us))
    while batch := list(islice(items, size)):
        charge(len(batch) * cost_us)
        yield batch


def _sorted(
    items: list[Any], key: Callable[[Any], Any] | None, reverse: bool, charge: Callable[[int], None]
) -> list[T]:
    if len(items) <= _SORT_RUN_ITEMS:
        charge(len(items) // 2)
        return sorted(items, key=key, reverse=reverse)
    runs = []
    for start in range(0, len(items), _SORT_RUN_ITEMS):
        run = items[start : start + _SORT_RUN_ITEMS]
        charge(len(run) // 2)
        runs.append(sorted(run, key=key, reverse=reverse))
    # Items often arrive in order, such as the keys of a deleted range. Their runs need no merging.
    ends = [item for run in runs for item in (run[0], run[-1])]
    is_in_order = all(map(is_, ends, sorted(ends, key=key, reverse=reverse)))
    merged = chain.from_iterable(runs) if is_in_order else iter(merge(*runs, key=key, reverse=reverse))
    return list(chain.from_iterable(_charged_batches(merged, 2, charge)))


_PAUSED = object()
_paused_on: dict[Slices, object] = {}  # the event loop of each paused job


def has_paused_job(loop: object) -> bool:
    return loop in _paused_on.values()


class _JobGreenlet(greenlet):  # type: ignore[misc]  # greenlet has no type stubs
    """A greenlet that is reused across jobs, because creating one costs more than a short job."""

    used_us = 0
    thread_id = 0
    result: Any = None

    def pause(self) -> None:
        assert self.parent is not None
        self.parent.switch(_PAUSED)


def _run_jobs() -> None:
    # Hold no references between jobs, because the garbage collector cannot traverse a suspended greenlet.
    while True:
        getcurrent().result = getcurrent().parent.switch()()


class Slices:
    """Runs one job at a time, in slices. A job must be resumed or cancelled in the thread that started it."""

    __slots__ = ("_greenlet", "is_paused")

    def __init__(self) -> None:
        self._greenlet: _JobGreenlet | None = None
        self.is_paused = False

    def start(self, job: Callable[[], Any]) -> Any:
        """Run a job's first slice, propagating any exception. Returns its result, unless `is_paused` is now true."""
        assert not self.is_paused, "the previous job has not finished"
        # An exception kills the greenlet.
        if self._greenlet is None or self._greenlet.dead or self._greenlet.thread_id != get_ident():
            self._greenlet = _JobGreenlet(_run_jobs)
            self._greenlet.thread_id = get_ident()
            self._greenlet.switch()
        return self._run(job)

    def resume(self) -> Any:
        """Run the next slice of the paused job. Returns and raises as `start` does."""
        assert self.is_paused, "no job is paused"
        del _paused_on[self]
        return self._run(None)

    def cancel(self) -> None:
        """Cancel the paused job, if there is one. Its `finally` blocks run."""
        if self.is_paused and self._greenlet is not None:
            self.is_paused = False
            del _paused_on[self]
            self._greenlet.parent = getcurrent()
            self._greenlet.throw()

    def _run(self, job: Callable[[], Any] | None) -> Any:
        runner = self._greenlet
        assert runner is not None
        runner.used_us, runner.parent, self.is_paused = 0, getcurrent(), False
        self.is_paused = runner.switch(job) is _PAUSED
        if self.is_paused:
            _paused_on[self] = _get_running_loop()
        result, runner.result = runner.result, None
        return result
