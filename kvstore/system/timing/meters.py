"""Duration histograms for metrics, cheap enough to update for every log entry."""

from __future__ import annotations

from bisect import bisect_left

# Bucket upper bounds in seconds, ranging from a fast sync to a noticeable outage.
BUCKET_BOUNDS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5)


class Meter:
    """A non-cumulative histogram. `counts[i]` ends at `BUCKET_BOUNDS_S[i]`, and the last bucket is unbounded."""

    __slots__ = ("counts", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKET_BOUNDS_S) + 1)
        self.total_s = 0.0

    def observe(self, duration_s: float) -> None:
        self.counts[bisect_left(BUCKET_BOUNDS_S, duration_s)] += 1
        self.total_s += duration_s
