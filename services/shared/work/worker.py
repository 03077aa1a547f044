"""Runs a service's background jobs: `unstable.Worker` with the services' traces, metrics and log.

A handler runs in the trace of the request that caused its job. Its log lines and new jobs carry this trace. It passes
`tracing.traceparent()` on to the systems that it calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import structlog
from prometheus_client import CollectorRegistry

import kvstore
from kvstore import unstable
from kvstore.unstable import AttemptOutcome, JobRun
from services.shared.serving.runner import GRACE_S
from services.shared.telemetry import tracing
from services.shared.work.metrics import WorkMetrics

PAUSE_S: Final = 1.0  # before background work begins again after an error

Handler = Callable[[JobRun], Awaitable[None]]
log = structlog.get_logger("services.work")


class Worker(unstable.Worker):
    """One worker of a queue of `jobs.queue_of`. `options` are those of `unstable.Worker`. At a stop, its jobs get as
    long as the requests of a service, unless `stop_s` is given."""

    def __init__(
        self,
        store: kvstore.Client,
        queue: unstable.Queue,
        handlers: Mapping[str, Handler],
        *,
        metrics: WorkMetrics | None = None,
        **options: Any,
    ) -> None:
        options.setdefault("stop_s", GRACE_S)
        super().__init__(store, queue, handlers, **options)
        tracing.trace_store(store)
        self._metrics = metrics or WorkMetrics(CollectorRegistry(), ())
        self._metrics.follow(self)

    @property
    def why_not_working(self) -> str:
        """Return why the worker takes no jobs now, or an empty string if it is working."""
        return (
            "" if self.is_working else "This worker has no lease, or cannot see its share of the jobs. Its log says why"
        )

    async def keep_running(self) -> None:
        """Run inside a service, and restart after an error. Otherwise the worker could stop unnoticed."""
        while True:
            try:
                await self.run()
            except Exception as error:
                log.error("worker failed", exc_info=error)
                await asyncio.sleep(PAUSE_S)

    async def attempt(self, run: JobRun) -> tuple[AttemptOutcome, str]:
        job = run.job
        tracing.resume(job.traceparent)  # jobs that run at the same time have tasks of their own
        with tracing.work(f"job {job.kind}", "CONSUMER", job.traceparent, {"job.attempt": job.attempt}):
            self._metrics.began(job.kind)
            try:
                ending, code = await super().attempt(run)
            except (unstable.JobLost, kvstore.KvError) as error:
                self._metrics.cut_off(job.kind)
                interruption = error
            except BaseException:  # the lease is lost, or the process stops
                self._metrics.cut_off(job.kind)
                raise
            else:
                self._metrics.ended(job.kind, ending, code)
                is_failure = ending is AttemptOutcome.PARKED or code == self.INTERNAL
                tracing.note("job.outcome", code or ending.value, is_failure=is_failure)
                return ending, code
        raise interruption  # outside of the span, because this is not a failure of the job

    def on_lease_lost(self) -> None:
        self._metrics.lease_lost()
        super().on_lease_lost()

    def describe(self, error: BaseException) -> str:
        return ""  # an exception may hold personal data, and a dead letter is not encrypted

    def log(self, level: int, text: str, error: BaseException | None = None, **fields: object) -> None:
        log.log(level, text, **fields, **({} if error is None else {"exc_info": error}))
