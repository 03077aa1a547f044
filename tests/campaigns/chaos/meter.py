"""Measurements and statistics. Times are in seconds since the start of the campaign.

Unavailability is the longest gap between consecutive acknowledged writes by the prober. It covers everything a user
would wait for, including the election and the client's search for the new leader.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

import msgspec

from bench.common.results import percentile

THROUGHPUT_WINDOW_S = 0.1
# Latency percentiles need a few hundred samples, hence the longer window.
LATENCY_WINDOW_S = 1.0


class Meter:
    def __init__(self) -> None:
        self.acknowledged_at = array("d")
        self.latency_s = array("d")
        self.probe_started_at = array("d")
        self.probe_acknowledged_at = array("d")
        self.unknown = self.unavailable = self.refused = 0
        """Counts of calls whose outcome is unknown, that had no effect, or that were rejected (mostly conflicts)."""

    def record_operation(self, started_at: float, ended_at: float) -> None:
        self.acknowledged_at.append(ended_at)
        self.latency_s.append(ended_at - started_at)

    def record_probe(self, started_at: float, ended_at: float) -> None:
        self.probe_started_at.append(started_at)
        self.probe_acknowledged_at.append(ended_at)


class FaultSpan(msgspec.Struct, frozen=True):
    """The timeline of one fault: injected at `struck_at`, healed at `ended_at`, and fully recovered at `whole_at`.

    `slowest_s` is the highest latency of any operation acknowledged in that period.
    """

    number: int
    kind: str
    note: str
    struck_at: float
    ended_at: float
    whole_at: float
    unavailable_s: float
    slowest_s: float


class KindSummary(msgspec.Struct, frozen=True):
    name: str
    count: int
    median_s: float
    p95_s: float
    longest_s: float
    slowest_s: float


class Throughput(msgspec.Struct, frozen=True):
    """Operations per second in consecutive windows of `THROUGHPUT_WINDOW_S`."""

    per_second: list[float]


class Latency(msgspec.Struct, frozen=True):
    """Latency in windows of `LATENCY_WINDOW_S`, grouped by completion time. Empty windows are None."""

    p50_ms: list[float | None]
    p99_ms: list[float | None]


def longest_gap(acknowledged_at: Sequence[float], start: float, end: float) -> float:
    """Return the longest gap between consecutive acknowledgements that overlaps `[start, end]`.

    `acknowledged_at` must be sorted. If it has nothing before `start` or after `end`, the gap is measured from that
    bound.
    """
    if not acknowledged_at:
        return end - start
    first = max(0, bisect_right(acknowledged_at, start) - 1)
    last = min(len(acknowledged_at) - 1, bisect_left(acknowledged_at, end))
    timestamps = list(acknowledged_at[first : last + 1])
    if timestamps[0] > start:
        timestamps.insert(0, start)
    if timestamps[-1] < end:
        timestamps.append(end)
    return max((later - earlier for earlier, later in pairwise(timestamps)), default=0.0)


def summarise_by_kind(spans: Iterable[FaultSpan]) -> list[KindSummary]:
    by_name: dict[str, list[FaultSpan]] = {}
    for span in spans:
        by_name.setdefault(span.kind, []).append(span)
    summaries = []
    for name in sorted(by_name):
        gaps = sorted(span.unavailable_s for span in by_name[name])
        slowest_s = max(span.slowest_s for span in by_name[name])
        summaries.append(
            KindSummary(name, len(gaps), percentile(gaps, 0.5), percentile(gaps, 0.95), gaps[-1], slowest_s)
        )
    return summaries


def max_latency(acknowledged_at: Sequence[float], latency_s: Sequence[float], start: float, end: float) -> float:
    """Return the highest latency acknowledged in `[start, end]`, or 0. `acknowledged_at` must be sorted."""
    return max(latency_s[bisect_left(acknowledged_at, start) : bisect_right(acknowledged_at, end)], default=0.0)


def throughput(acknowledged_at: Iterable[float], duration_s: float) -> Throughput:
    counts = [0] * math.ceil(duration_s / THROUGHPUT_WINDOW_S)
    for timestamp in acknowledged_at:
        index = int(timestamp / THROUGHPUT_WINDOW_S)
        if 0 <= index < len(counts):
            counts[index] += 1
    return Throughput([count / THROUGHPUT_WINDOW_S for count in counts])


def latency(acknowledged_at: Sequence[float], latency_s: Sequence[float], duration_s: float) -> Latency:
    windows: list[list[float]] = [[] for _ in range(math.ceil(duration_s / LATENCY_WINDOW_S))]
    for timestamp, elapsed_s in zip(acknowledged_at, latency_s, strict=True):
        index = int(timestamp / LATENCY_WINDOW_S)
        if 0 <= index < len(windows):
            windows[index].append(elapsed_s)
    p50: list[float | None] = []
    p99: list[float | None] = []
    for window in windows:
        window.sort()
        p50.append(1000 * percentile(window, 0.5) if window else None)
        p99.append(1000 * percentile(window, 0.99) if window else None)
    return Latency(p50, p99)
