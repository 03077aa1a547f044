"""Extends `unstable.Worker` with the services' tracing, metrics and logging.

A handler runs in the trace of the request that created its job. Its log lines and new jobs inherit that trace, and it
should forward `tracing.traceparent()` to external systems.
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
from services.shared.incidents.tracker import CURRENT_MEMBER
from services.shared.serving.runner import SHUTDOWN_GRACE_S
from services.shared.telemetry import tracing
from services.shared.work.metrics import WorkMetrics

RESTART_DELAY_S: Final = 1.0  # after an error in background work

Handler = Callable[[JobRun], Awaitable[None]]
log = structlog.get_logger("services.work")


class Worker(unstable.Worker):
    def __init__(
        self,
        store: kvstore.Client,
        queue: unstable.Queue,
        handlers: Mapping[str, Handler],
        *,
        metrics: WorkMetrics | None = None,
        **options: Any,
    ) -> None:
        options.setdefault("stop_s", SHUTDOWN_GRACE_S)
        super().__init__(store, queue, handlers, **options)
        tracing.trace_store(store)
        self._metrics = metrics or WorkMetrics(CollectorRegistry(), ())
        self._metrics.track_lag(self)

    @property
    def readiness_error(self) -> str:
        return "" if self.is_working else "This worker has no lease or cannot read its jobs. See its log for details"

    async def keep_running(self) -> None:
        """Run until cancelled, restarting after errors so that the worker never stops silently."""
        while True:
            try:
                await self.run()
            except Exception as error:
                log.error("worker failed", exc_info=error)
                await asyncio.sleep(RESTART_DELAY_S)

    async def attempt(self, run: JobRun) -> tuple[AttemptOutcome, str]:
        job = run.job
        tracing.resume(job.traceparent)  # safe, because concurrent jobs run in separate tasks
        CURRENT_MEMBER.set(self._member)
        with tracing.work_span(f"job {job.kind}", "CONSUMER", job.traceparent, {"job.attempt": job.attempt}):
            self._metrics.record_start(job.kind)
            try:
                outcome, code = await super().attempt(run)
            except (unstable.JobLost, kvstore.KvError) as error:
                self._metrics.record_interruption(job.kind)
                interruption = error
            except BaseException:  # lost lease or shutdown
                self._metrics.record_interruption(job.kind)
                raise
            else:
                self._metrics.record_end(job.kind, outcome, code)
                is_failure = outcome is AttemptOutcome.PARKED or code == self.INTERNAL
                tracing.set_attribute("job.outcome", code or outcome.value, is_failure=is_failure)
                return outcome, code
        raise interruption  # outside the span, because the job itself did not fail

    def on_lease_lost(self) -> None:
        self._metrics.lease_lost()
        super().on_lease_lost()

    def describe(self, error: BaseException) -> str:
        return ""  # exceptions may contain personal data, and dead letters are not encrypted

    def log(self, level: int, text: str, error: BaseException | None = None, **fields: object) -> None:
        log.log(level, text, **fields, **({} if error is None else {"exc_info": error}))
