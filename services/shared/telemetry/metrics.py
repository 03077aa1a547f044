"""Prometheus metrics for request counts, latency and concurrency.

Workers that share a port (`processes.py`) write their metrics to files in PROMETHEUS_MULTIPROC_DIR, and whichever one
is scraped aggregates them. Each file write takes several microseconds, so requests are counted in memory and published
once a second.
"""

from __future__ import annotations

import asyncio
import os
import time
from bisect import bisect_left
from collections import defaultdict
from typing import Final

from prometheus_client import CollectorRegistry, Gauge, Histogram
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.multiprocess import MultiProcessCollector

MULTIPROC_DIR_VARIABLE: Final = "PROMETHEUS_MULTIPROC_DIR"
CONTENT_TYPE: Final = CONTENT_TYPE_LATEST
# Covers fast reads, a sign-in queued behind two dozen others (0.5 s), and the store's timeout (5 s).
_BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
_UNMATCHED_PATH: Final = "(none)"
_PUBLISH_AFTER_S: Final = 1.0  # Prometheus scrapes every 15 s


class _Durations:
    __slots__ = ("counts", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(_BUCKETS_S) + 1)
        self.total_s = 0.0


class Metrics:
    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = registry or CollectorRegistry()
        self._latency = Histogram(
            "http_request_seconds",
            "Request latency, from receiving the headers to responding.",
            ("method", "path", "status"),
            registry=self.registry,
            buckets=_BUCKETS_S,
        )
        self._in_flight = Gauge(
            "http_requests_in_flight",
            "Requests in flight.",
            registry=self.registry,
            multiprocess_mode="livesum",
        )
        self._in_flight_count = 0
        self._pending_durations: dict[tuple[str, str, int], _Durations] = defaultdict(_Durations)  # by label values
        self._timer: asyncio.TimerHandle | None = None

    def record_start(self) -> None:
        self._in_flight_count += 1
        if self._timer is None:
            self._publish_later()

    def record_end(self, method: str, path: str | None, status: int, started_s: float) -> None:
        """Record a request. `path` is its route template, if any. `started_s` is from `time.perf_counter()`."""
        self._in_flight_count -= 1
        durations = self._pending_durations[method if path is not None else "", path or _UNMATCHED_PATH, status]
        duration_s = time.perf_counter() - started_s
        durations.counts[bisect_left(_BUCKETS_S, duration_s)] += 1
        durations.total_s += duration_s
        if self._timer is None:
            self._publish_later()

    def _publish_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_PUBLISH_AFTER_S, self.publish)

    def publish(self) -> None:
        """Flush the in-memory counts to the Prometheus metrics."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._in_flight.set(self._in_flight_count)
        while self._pending_durations:
            labels, durations = self._pending_durations.popitem()
            histogram = self._latency.labels(*labels)  # there is no public API for bulk observations
            histogram._sum.inc(durations.total_s)
            for bucket, count in zip(histogram._buckets, durations.counts, strict=True):
                bucket.inc(count)

    def text(self) -> bytes:
        """Render all metrics in Prometheus text format. Other processes' values may be a second old."""
        self.publish()
        if MULTIPROC_DIR_VARIABLE in os.environ:
            combined = CollectorRegistry()
            MultiProcessCollector(combined)  # type: ignore[no-untyped-call]
            return generate_latest(combined)
        return generate_latest(self.registry)
