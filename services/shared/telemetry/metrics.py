"""Prometheus metrics for request counts, latency and concurrency.

Workers that share a port (`processes.py`) write their metrics to files in PROMETHEUS_MULTIPROC_DIR, and whichever one
is scraped aggregates them.
"""

from __future__ import annotations

import os
import time
from functools import cache
from typing import Final

from prometheus_client import CollectorRegistry, Gauge, Histogram
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.multiprocess import MultiProcessCollector

MULTIPROC_DIR_VARIABLE: Final = "PROMETHEUS_MULTIPROC_DIR"
CONTENT_TYPE: Final = CONTENT_TYPE_LATEST
# Covers fast reads, a sign-in queued behind two dozen others (0.5 s), and the store's timeout (5 s).
_BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
_UNMATCHED_PATH: Final = "(none)"


class Metrics:
    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        self.registry = registry or CollectorRegistry()
        latency = Histogram(
            "http_request_seconds",
            "Request latency, from receiving the headers to responding.",
            ("method", "path", "status"),
            registry=self.registry,
            buckets=_BUCKETS_S,
        )
        self._latency_for = cache(latency.labels)  # `labels` takes longer than an observation
        self._in_flight = Gauge(
            "http_requests_in_flight",
            "Requests in flight.",
            registry=self.registry,
            multiprocess_mode="livesum",
        )

    def record_start(self) -> None:
        self._in_flight.inc()

    def record_end(self, method: str, path: str | None, status: int, started_s: float) -> None:
        """Record a request. `path` is its route template, if any. `started_s` is from `time.perf_counter()`."""
        self._in_flight.dec()
        latency = self._latency_for(method if path is not None else "", path or _UNMATCHED_PATH, status)
        latency.observe(time.perf_counter() - started_s)

    def text(self) -> bytes:
        """Render all metrics in Prometheus text format."""
        if MULTIPROC_DIR_VARIABLE in os.environ:
            combined = CollectorRegistry()
            MultiProcessCollector(combined)  # type: ignore[no-untyped-call]
            return generate_latest(combined)
        return generate_latest(self.registry)
