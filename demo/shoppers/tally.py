"""Simulation statistics: latencies by endpoint, responses by code, visit outcomes and errors."""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from msgspec import Struct

# Buckets span 0.1 ms to 10 min and grow by 5 %, so percentiles are overestimated by at most 5 %.
_LOG_GROWTH_FACTOR: Final = math.log(1.05)
_LATENCY_MIN_MS: Final = 0.1
_BUCKET_COUNT: Final = 321
# Further errors are only counted.
ERROR_MESSAGES_MAX: Final = 100


class Histogram:
    """A fixed-size latency histogram with logarithmic buckets."""

    __slots__ = ("_buckets", "count", "longest_ms")

    def __init__(self) -> None:
        self._buckets = [0] * _BUCKET_COUNT
        self.count = 0
        self.longest_ms = 0.0

    def add(self, latency_ms: float) -> None:
        bucket = int(math.log(max(latency_ms, _LATENCY_MIN_MS) / _LATENCY_MIN_MS) / _LOG_GROWTH_FACTOR)
        self._buckets[min(bucket, _BUCKET_COUNT - 1)] += 1
        self.count += 1
        self.longest_ms = max(self.longest_ms, latency_ms)

    def percentile_ms(self, quantile: float) -> float:
        """Return the latency at `quantile` (0.99 for p99), or 0 if the histogram is empty."""
        rank = math.ceil(quantile * self.count)
        cumulative = 0
        for bucket, count in enumerate(self._buckets):
            cumulative += count
            if cumulative >= rank > 0:
                return min(_LATENCY_MIN_MS * math.exp((bucket + 1) * _LOG_GROWTH_FACTOR), self.longest_ms)
        return 0.0


class EndpointStatistics(Struct, frozen=True):
    """Statistics for one endpoint. `responses` is keyed by success status, problem code or network error."""

    endpoint: str
    requests: int
    p50_ms: float
    p99_ms: float
    longest_ms: float
    responses: dict[str, int]


class Tally:
    def __init__(self) -> None:
        self.outcomes: Counter[str] = Counter()
        self.error_messages: list[str] = []
        self.error_count = 0
        self._latencies: dict[str, Histogram] = {}
        self._responses: dict[str, Counter[str]] = {}

    @property
    def requests(self) -> int:
        return sum(histogram.count for histogram in self._latencies.values())

    def record(self, endpoint: str, outcome: str, latency_ms: float) -> None:
        """Record a request. `outcome` is its status, problem code or network error."""
        self._latencies.setdefault(endpoint, Histogram()).add(latency_ms)
        self._responses.setdefault(endpoint, Counter())[outcome] += 1

    def error(self, message: str) -> None:
        self.error_count += 1
        if len(self.error_messages) < ERROR_MESSAGES_MAX:
            self.error_messages.append(message)

    def problems(self) -> dict[str, int]:
        """Return the counts of problems and network errors across all endpoints."""
        total: Counter[str] = Counter()
        for responses in self._responses.values():
            total.update({outcome: count for outcome, count in responses.items() if not outcome.isdigit()})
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
