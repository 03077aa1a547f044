"""The metrics of a worker for Prometheus: how many jobs it took, how they ended, and its lag.

The labels have a fixed set of values. If a job's kind or reason code is not in the lists that the worker was given,
its label is `(other)`.
"""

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
    """The metrics of one worker. `kinds` and `codes` are the kinds of jobs and the reason codes that get labels of
    their own."""

    def __init__(self, registry: CollectorRegistry, kinds: Iterable[str], codes: Iterable[str] = ()) -> None:
        self._kinds, self._codes = frozenset(kinds), frozenset(codes)
        taken = Counter("jobs_taken", "Attempts that began.", ("kind",), registry=registry)
        ended = Counter(
            "jobs_ended",
            "Attempts by outcome: finished, retried (after a backoff), parked (dead-lettered), dropped "
            "(another job does the same work), interrupted (the store was unavailable, or the job was lost).",
            ("kind", "outcome", "code"),
            registry=registry,
        )
        # To look up the labels costs more than to count. They have a fixed set of values, so the caches are small.
        self._taken, self._ended = functools.cache(taken.labels), functools.cache(ended.labels)
        self._running = Gauge("jobs_running", "Attempts under way.", registry=registry)
        self._lag = Gauge(
            "jobs_lag_seconds", "How late the oldest job that is due is; 0 if none is due.", registry=registry
        )
        self._lost = Counter(
            "worker_leases_lost",
            "How often the worker lost its lease, and so its share of the jobs.",
            registry=registry,
        )
        # Begin with zeros: an alert looks for an increase, and would not see the change from no value to 1.
        for kind in sorted({*self._kinds, _OTHER}):
            self._taken(kind)
            self._ended(kind, AttemptOutcome.FINISHED, "")
            for code in sorted({*self._codes, _OTHER}):
                self._ended(kind, AttemptOutcome.PARKED, code)

    def began(self, kind: str) -> None:
        self._running.inc()
        self._taken(self._kind(kind)).inc()

    def ended(self, kind: str, ending: AttemptOutcome, code: str) -> None:
        """Count the end of an attempt. `code` is the reason, or empty if the job is finished."""
        self._running.dec()
        known = code if not code or code in self._codes else _OTHER
        self._ended(self._kind(kind), ending, known).inc()

    def cut_off(self, kind: str) -> None:
        """Count an attempt whose outcome is not known, instead of calling `ended`."""
        self._running.dec()
        self._ended(self._kind(kind), _INTERRUPTED, "").inc()

    def lease_lost(self) -> None:
        self._lost.inc()

    def follow(self, worker: unstable.Worker) -> None:
        """Take the lag from this worker. It also grows while the worker cannot see its jobs."""

        def lag_s() -> float:
            due_ms = worker.oldest_due_ms
            return 0.0 if due_ms is None else max(0.0, time.time() - due_ms / 1000)

        self._lag.set_function(lag_s)

    def _kind(self, kind: str) -> str:
        return kind if kind in self._kinds else _OTHER
