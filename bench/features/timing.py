"""Times operations and checks their results."""

from __future__ import annotations

import os
import reprlib
import time
from collections.abc import Iterator
from statistics import median

from bench.common import machine
from bench.common.results import BenchError
from bench.features.store import Setup

_QUIET_S = 0.03
_QUIET_CORES = 0.15  # more than three idle nodes use
_SETTLE_TIMEOUT_S = 10.0


class Timer:
    """Repeats a loop for one window, at least once, and times the part of it that is in a `with timer:` block."""

    def __init__(self, setup: Setup, windows: int = 1) -> None:
        self._setup = setup
        self._window_s = windows * setup.sizes.window_s
        self._samples_s: list[float] = []

    def __iter__(self) -> Iterator[int]:
        settle(self._setup)
        deadline = time.perf_counter() + self._window_s
        while not self._samples_s or time.perf_counter() < deadline:
            yield len(self._samples_s)

    def __enter__(self) -> None:
        self._started_at = time.perf_counter()

    def __exit__(self, *error: object) -> None:
        self._samples_s.append(time.perf_counter() - self._started_at)

    @property
    def repetitions(self) -> int:
        return len(self._samples_s)

    @property
    def median_s(self) -> float:
        """The median duration. The first repetition is a warm-up, unless it took the whole window."""
        return median(self._samples_s[1:] or self._samples_s)


def settle(setup: Setup) -> None:
    """Wait until the servers and this process have finished their background work, such as a compaction."""

    def cpu_seconds() -> float:
        return sum(map(machine.precise_cpu_seconds, [os.getpid(), *setup.pids]))

    deadline = time.monotonic() + _SETTLE_TIMEOUT_S
    while time.monotonic() < deadline:
        before_s = cpu_seconds()
        time.sleep(_QUIET_S)
        if cpu_seconds() - before_s < _QUIET_CORES * _QUIET_S:
            return
    raise BenchError(f"the store is still busy {_SETTLE_TIMEOUT_S:.0f} s after its last request")


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise BenchError(f"expected {reprlib.repr(expected)}, but got {reprlib.repr(actual)}")
