"""Prometheus metrics for job attempts, outcomes and lag."""

from __future__ import annotations

import functools
import time
from collections.abc import Iterable
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge

from kvstore import unstable
from kvstore.unstable import AttemptOutcome

_OTHER: Final = "(other)"
_INTERRUPTED: Final = "interrupted"


class WorkMetrics:
    """A worker's metrics. To bound cardinality, labels not listed in `kinds` or `codes` become `(other)`."""

    def __init__(self, registry: CollectorRegistry, kinds: Iterable[str], codes: Iterable[str] = ()) -> None:
        self._kinds = frozenset(kinds)
        self._codes = frozenset(codes)
        start_counter = Counter("jobs_taken", "Job attempts started.", ("kind",), registry=registry)
        end_counter = Counter(
            "jobs_ended",
            "Job attempts by outcome: finished, retried (after a backoff), parked (dead-lettered), dropped "
            "(another job does the same work), interrupted (the store was unavailable, or the job was lost).",
            ("kind", "outcome", "code"),
            registry=registry,
        )
        # Label lookup costs more than the increment, so cache it. The set of labels is small and fixed.
        self._start_counter = functools.cache(start_counter.labels)
        self._end_counter = functools.cache(end_counter.labels)
        self._running = Gauge("jobs_running", "Job attempts in progress.", registry=registry)
        self._lag = Gauge(
            "jobs_lag_seconds", "Time since the oldest waiting job became due, or 0 if none is due.", registry=registry
        )
        self._lost_leases = Counter(
            "worker_leases_lost",
            "Number of times the worker lost its lease and its assigned jobs.",
            registry=registry,
        )
        # Initialise to 0, or alerts would miss the first increment.
        for kind in sorted({*self._kinds, _OTHER}):
            self._start_counter(kind)
            self._end_counter(kind, AttemptOutcome.FINISHED, "")
            for code in sorted({*self._codes, _OTHER}):
                self._end_counter(kind, AttemptOutcome.PARKED, code)

    def record_start(self, kind: str) -> None:
        self._running.inc()
        self._start_counter(self._kind_label(kind)).inc()

    def record_end(self, kind: str, outcome: AttemptOutcome, code: str) -> None:
        """Record an attempt's outcome. `code` is the failure reason, or empty on success."""
        self._running.dec()
        code_label = code if not code or code in self._codes else _OTHER
        self._end_counter(self._kind_label(kind), outcome, code_label).inc()

    def record_interruption(self, kind: str) -> None:
        """Record an attempt with an unknown outcome, instead of calling `record_end`."""
        self._running.dec()
        self._end_counter(self._kind_label(kind), _INTERRUPTED, "").inc()

    def lease_lost(self) -> None:
        self._lost_leases.inc()

    def track_lag(self, worker: unstable.Worker) -> None:
        """Report this worker's lag, which keeps growing while it cannot read its jobs."""

        def lag_s() -> float:
            due_ms = worker.oldest_due_ms
            return 0.0 if due_ms is None else max(0.0, time.time() - due_ms / 1000)

        self._lag.set_function(lag_s)

    def _kind_label(self, kind: str) -> str:
        return kind if kind in self._kinds else _OTHER
