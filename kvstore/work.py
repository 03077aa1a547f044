"""Counts the work of requests, and cuts long work into slices.

    slices = Slices()
    result = slices.start(lambda: machine.apply(index, term, kind, payload))
    while slices.is_paused:
        ...  # the loop serves heartbeats and other requests
        result = slices.resume()

Work is counted in microseconds of a usual machine. The code names these numbers, and no clock is asked. So all replicas
count the same, and refuse the same requests. `make verify NAME=costs` compares the numbers with the CPU time.

There are two ways to count:

- `Work.spend` counts for a request, and raises `TooMuchWork` at its limit. The numbers must be the same on all
  replicas. They are rules of the cluster's version (`versions.py`).
- `pace` never raises. It is for work that cannot be refused any more, and for work that differs between replicas.

Both pause a job of `Slices` when its slice is used up. The job has a stack of its own (a greenlet). So it can pause at
any depth, and the code in between need not know. There is no other thread: a job pauses only where it counts.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any, TypeVar

from greenlet import getcurrent, greenlet

T = TypeVar("T")

# The work of one request. Other writes wait for it, and many clients give up after 5 s.
WORK_US_MAX = 1_500_000
# A job pauses after this much work. Even if it takes ten times as long as counted, the loop is held for only 50 ms.
SLICE_US = 5_000
# The longest step that cannot pause, such as one call of a library.
AT_ONCE_US_MAX = 50_000
# `Work` looks at its limit and at the slice once in this time. So `spend` is mostly one addition and one comparison.
_LOOK_US = 500
# `paced` and `Work.each` count for this many items at once.
_ITEMS_AT_ONCE = 256
# Sorting this many items takes about 5 ms.
_SORTED_AT_ONCE = 8192
_NO_LIMIT = 1 << 62


class TooMuchWork(Exception):  # it says what has happened
    """A request has reached its limit. None of its changes may stay."""

    message = "this needs too much time or memory for one request, and nothing was changed; ask for less at a time"


class Work:
    """Counts the work of requests that run one after the other. `done_us` is the sum. At first there is no limit.

    These requests share one moment. `times_told` is how often they have asked for the time.
    """

    __slots__ = ("_end_us", "_look_at_us", "_paced_us", "done_us", "times_told")

    def __init__(self) -> None:
        self.done_us = self._paced_us = self._look_at_us = self.times_told = 0
        self._end_us = _NO_LIMIT

    def allow(self, limit_us: int) -> None:
        """Let the next request do this much work."""
        end_us = self._end_us = self.done_us + limit_us
        if end_us < self._look_at_us:
            self._look_at_us = end_us

    @property
    def has_limit(self) -> bool:
        return self._end_us != _NO_LIMIT

    def spend(self, cost_us: int) -> None:
        """Count work. May pause. Raises `TooMuchWork`."""
        done_us = self.done_us = self.done_us + cost_us
        if done_us > self._look_at_us:
            if done_us > self._end_us:
                self.done_us = self._end_us  # work is often counted before it is done, and this will not be done
                pace(self.done_us - self._paced_us)
                self._paced_us = self.done_us
                raise TooMuchWork
            self._look_at_us = min(done_us + _LOOK_US, self._end_us)
            pace(done_us - self._paced_us)
            self._paced_us = done_us

    def spend_at_once(self, cost_us: int) -> None:
        """Count a step that cannot pause. Raises `TooMuchWork`, also if the step alone is too long."""
        if cost_us > AT_ONCE_US_MAX and self.has_limit:
            raise TooMuchWork
        self.spend(cost_us)

    def each(self, items: Collection[T], cost_us: int) -> Iterable[T]:
        """Return the items for a loop that takes `cost_us` for each of them. The loop may pause, and raise
        `TooMuchWork`."""
        return _counted(items, cost_us, self.spend)

    def sorted(self, items: Iterable[T], key: Callable[[T], Any] | None = None, reverse: bool = False) -> list[T]:
        """Return what the built-in `sorted` returns. May pause. Raises `TooMuchWork`."""
        return _sorted(list(items), key, reverse, self.spend)


def pace(cost_us: int) -> None:
    """Count work for the slice of the current job, and pause if the slice is used up. Outside of a job, do nothing."""
    current = getcurrent()
    if type(current) is _Stack:
        current.used_us += cost_us
        if current.used_us >= SLICE_US:
            current.pause()


def pause() -> bool:
    """End the slice of the current job. Returns False, at once, if this is not a job."""
    pace(SLICE_US)
    return type(getcurrent()) is _Stack


def paced(items: Collection[T], cost_us: int) -> Iterable[T]:
    """Return the items for a loop that takes `cost_us` for each of them. The loop may pause."""
    return _counted(items, cost_us, pace)


def paced_sorted(items: Iterable[T], key: Callable[[T], Any] | None = None, reverse: bool = False) -> list[T]:
    """Return what the built-in `sorted` returns. May pause."""
    return _sorted(list(items), key, reverse, pace)


def _counted(items: Collection[T], cost_us: int, count: Callable[[int], None]) -> Iterable[T]:
    if len(items) * cost_us <= _LOOK_US:
        count(len(items) * cost_us)
        return items
    return chain.from_iterable(_parts(iter(items), cost_us, count))


def _parts(items: Iterator[T], cost_us: int, count: Callable[[int], None]) -> Iterator[list[T]]:
    size = max(1, min(_ITEMS_AT_ONCE, _LOOK_US // cost_us))
    while part := list(islice(items, size)):
        count(len(part) * cost_us)
        yield part


def _sorted(items: list[Any], key: Callable[[Any], Any] | None, reverse: bool, count: Callable[[int], None]) -> list[T]:
    if len(items) <= _SORTED_AT_ONCE:
        count(len(items) // 2)
        return sorted(items, key=key, reverse=reverse)
    runs = []
    for at in range(0, len(items), _SORTED_AT_ONCE):
        run = items[at : at + _SORTED_AT_ONCE]
        count(len(run) // 2)
        runs.append(sorted(run, key=key, reverse=reverse))
    return list(chain.from_iterable(_parts(iter(merge(*runs, key=key, reverse=reverse)), 2, count)))


# --- slices -----------------------------------------------------------------------------------------------------------

_PAUSED = object()


class _Stack(greenlet):  # type: ignore[misc]  # it has no stubs
    """Runs one job after the other. A new stack for each job would cost more than a short job does."""

    used_us = 0
    result: Any = None

    def pause(self) -> None:
        assert self.parent is not None
        self.parent.switch(_PAUSED)


def _run_jobs() -> None:
    # Between two jobs, this keeps nothing alive: the garbage collector cannot look into a stack that waits.
    while True:
        getcurrent().result = getcurrent().parent.switch()()


class Slices:
    """Runs one job at a time, in slices. All calls must come from the same thread."""

    __slots__ = ("_stack", "is_paused")

    def __init__(self) -> None:
        self._stack: _Stack | None = None
        self.is_paused = False

    def start(self, job: Callable[[], Any]) -> Any:
        """Run the first slice of a job. Returns its result, unless `is_paused` is true then. Raises what it raises."""
        assert not self.is_paused, "the job before has not ended"
        if self._stack is None or self._stack.dead:  # an exception ends the stack
            self._stack = _Stack(_run_jobs)
            self._stack.switch()
        return self._run(job)

    def resume(self) -> Any:
        """Run the next slice of the paused job. Returns and raises as `start` does."""
        assert self.is_paused, "no job is paused"
        return self._run(None)

    def cancel(self) -> None:
        """Cancel the paused job, if there is one. Its `finally` blocks run."""
        if self.is_paused and self._stack is not None:
            self.is_paused = False
            self._stack.parent = getcurrent()
            self._stack.throw()

    def _run(self, job: Callable[[], Any] | None) -> Any:
        stack = self._stack
        assert stack is not None
        stack.used_us, stack.parent, self.is_paused = 0, getcurrent(), False
        self.is_paused = stack.switch(job) is _PAUSED
        result, stack.result = stack.result, None
        return result
