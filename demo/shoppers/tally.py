"""Counts what happens in a simulation: latencies by endpoint, responses by code, outcomes of visits, and errors."""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from msgspec import Struct

# Each bucket is 5 % wider than the previous one, so a percentile is at most 5 % too high. They reach from 0.1 ms to 10
# min.
_GROWTH: Final = math.log(1.05)
_LEAST_MS: Final = 0.1
_BUCKETS: Final = 321
# The descriptions of the first hundred errors are kept. All others are only counted.
STORIES_MAX: Final = 100


class Histogram:
    """Latencies in logarithmic buckets. It needs the same memory for any number of latencies."""

    __slots__ = ("_buckets", "count", "longest_ms")

    def __init__(self) -> None:
        self._buckets = [0] * _BUCKETS
        self.count = 0
        self.longest_ms = 0.0

    def add(self, latency_ms: float) -> None:
        bucket = int(math.log(max(latency_ms, _LEAST_MS) / _LEAST_MS) / _GROWTH)
        self._buckets[min(bucket, _BUCKETS - 1)] += 1
        self.count += 1
        self.longest_ms = max(self.longest_ms, latency_ms)

    def percentile_ms(self, share: float) -> float:
        """Return a percentile in milliseconds; `share` is 0.99 for the 99th. Returns 0 if there are no latencies."""
        rank = math.ceil(share * self.count)
        seen = 0
        for bucket, count in enumerate(self._buckets):
            seen += count
            if seen >= rank > 0:
                return min(_LEAST_MS * math.exp((bucket + 1) * _GROWTH), self.longest_ms)
        return 0.0


class EndpointStatistics(Struct, frozen=True):
    """The statistics of one endpoint. `responses` counts successful responses by status, problems by code, and missing
    responses by their reason."""

    endpoint: str
    requests: int
    p50_ms: float
    p99_ms: float
    longest_ms: float
    responses: dict[str, int]


class Tally:
    """All counts of a simulation."""

    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        self.stories: list[str] = []
        self.error_count = 0
        self._latencies: dict[str, Histogram] = {}
        self._responses: dict[str, Counter[str]] = {}

    @property
    def requests(self) -> int:
        return sum(histogram.count for histogram in self._latencies.values())

    def record(self, endpoint: str, what: str, latency_ms: float) -> None:
        """Count a response. `what` is its status or the problem's code, or the reason why there was no response."""
        self._latencies.setdefault(endpoint, Histogram()).add(latency_ms)
        self._responses.setdefault(endpoint, Counter())[what] += 1

    def error(self, story: str) -> None:
        """Count an error of the services. `story` describes it."""
        self.error_count += 1
        if len(self.stories) < STORIES_MAX:
            self.stories.append(story)

    def problems(self) -> dict[str, int]:
        """Return the counts of all problems and missing responses, over all endpoints."""
        total: Counter[str] = Counter()
        for responses in self._responses.values():
            total.update({what: count for what, count in responses.items() if not what.isdigit()})
        return dict(total.most_common())

    def endpoints(self) -> list[EndpointStatistics]:
        return [
            EndpointStatistics(
                endpoint,
                histogram.count,
                round(histogram.percentile_ms(0.5), 1),
                round(histogram.percentile_ms(0.99), 1),
                round(histogram.longest_ms, 1),
                dict(self._responses[endpoint].most_common()),
            )
            for endpoint, histogram in sorted(self._latencies.items())
        ]
