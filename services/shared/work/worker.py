"""A worker: it finds the jobs that are due, claims each one, and calls its handler.

Any number of workers may run at once, in any number of processes. Each worker has one lease, and all its claims are
under it. If the worker dies, its claims end with the lease, and other workers continue its jobs. If it loses the lease
but lives, it stops its handlers.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import structlog
from prometheus_client import CollectorRegistry

import kvstore
from services.shared.store.ids import now_ms
from services.shared.store.leases import forget_lost
from services.shared.store.owners import Service
from services.shared.store.refusals import is_passing
from services.shared.web import tracing
from services.shared.work.jobs import (
    UNREADABLE,
    Again,
    AlsoParked,
    ClaimLost,
    Ending,
    Job,
    JobRun,
    Park,
    job_at,
    jobs_of,
    park_unread,
    read_job,
    release_claim,
)
from services.shared.work.metrics import WorkMetrics

# The jobs of a dead worker wait this long for another one. Three keep-alives are sent in this time.
LEASE_S: Final = 10.0
# Jobs wait for the network, not for the processor. If there were more at once, they would queue at the provider.
AT_ONCE_MAX: Final = 32
# The longest pause between two polls for due jobs. It finds the jobs of workers that died: no event tells of those.
POLL_EVERY_S: Final = 2.0
POLL_JOBS_MAX: Final = 512  # more jobs than a dozen workers do at once, so some of them are free to claim
PAUSE_S: Final = 1.0

STORE_REFUSED: Final = "store_refused"
INTERNAL: Final = "internal"

Handler = Callable[[JobRun], Awaitable[None]]
log = structlog.get_logger("services.work")


class Worker:
    """One worker of a service. `handlers` has a handler for each kind of job. `also_parked` adds writes to the
    transaction that parks a job."""

    def __init__(
        self,
        store: kvstore.Client,
        service: Service,
        handlers: Mapping[str, Handler],
        *,
        queue: str = "",
        lease_s: float = LEASE_S,
        chance: random.Random | None = None,
        also_parked: AlsoParked | None = None,
        metrics: WorkMetrics | None = None,
    ) -> None:
        tracing.trace_store(store)
        self._store = store
        self._handlers = handlers
        self._service = service
        self._queue = queue
        self._jobs = jobs_of(service, queue)
        self._lease_s = lease_s
        self._also_parked = also_parked
        self._chance = chance or random.Random()  # noqa: S311  # for pauses
        self._metrics = metrics or WorkMetrics(CollectorRegistry(), handlers)
        self._is_working = False  # it has a lease, and has looked for due jobs
        # By kind and subject, as claims are, and not by key: a webhook may have made a second job for the same
        # subject.
        self._running: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._woken = asyncio.Event()

    @property
    def why_not_working(self) -> str:
        """Say why the worker takes no jobs now. Empty if it is working."""
        return "" if self._is_working else "This worker has no lease, or has not looked for due jobs yet"

    async def run(self) -> None:
        """Work until cancelled. If the store is away, wait for it."""
        while True:
            try:
                await self._work_under_a_lease()
            except* kvstore.KvError as group:  # from a task of the group, or from the lease itself
                log.warning("worker waits for the store", errors=[str(error) for error in group.exceptions])
                await asyncio.sleep(PAUSE_S)

    async def _work_under_a_lease(self) -> None:
        lost = asyncio.Event()
        async with self._store.lease(self._lease_s, on_lost=lost.set) as lease, asyncio.TaskGroup() as group:
            watching = group.create_task(self._watch())
            losing = group.create_task(lost.wait())
            try:
                while not lost.is_set():
                    self._woken.clear()
                    next_due_s = await self._start_due(group, lease.id)
                    self._is_working = True
                    waking = asyncio.ensure_future(self._woken.wait())
                    await asyncio.wait((waking, losing), timeout=next_due_s, return_when=asyncio.FIRST_COMPLETED)
                    waking.cancel()
                self._metrics.lease_lost()
                log.warning("worker lost its lease", running=len(self._running))
            finally:
                self._is_working = False
                for task in (watching, losing, *self._running.values()):
                    task.cancel()

    async def _watch(self) -> None:
        """Wake the worker when a new job is written."""
        while True:
            try:
                async with self._store.watch(prefix=self._jobs, deletes=False) as events:
                    async for _ in events:
                        self._woken.set()
            except kvstore.KvError:
                await asyncio.sleep(PAUSE_S)  # meanwhile the regular polls find new jobs

    async def _start_due(self, group: asyncio.TaskGroup, lease: int) -> float:
        """Begin the jobs that are due, at most `AT_ONCE_MAX` at once. Return how many seconds to wait for the next
        poll if nothing wakes the worker."""
        now = now_ms()
        found = await self._store.range(self._jobs, b"%b%016d0" % (self._jobs, now), limit=POLL_JOBS_MAX)
        read = [(await self._read(record), record.mod_revision) for record in found.records]
        due = [(job, revision) for job, revision in read if job is not None]
        # A job with `once` has the due time 0, so its age counts from its creation.
        self._metrics.oldest_due(min((max(job.due_ms, job.created_ms) for job, _ in due), default=None))
        self._chance.shuffle(due)  # so that two workers seldom try to claim the same job
        for job, revision in due:
            if len(self._running) >= AT_ONCE_MAX:
                break
            name = (job.kind, job.subject)
            if name in self._running:
                continue
            task = group.create_task(self._do(job, revision, lease))
            self._running[name] = task
            task.add_done_callback(partial(self._done, name))
        end = kvstore.prefix_end(self._jobs)
        following = await self._store.range(b"%b%016d0" % (self._jobs, now), end, limit=1)
        if following.records:
            coming = job_at(self._service, following.records[0].key, self._queue)
            if coming is not None:
                return min(POLL_EVERY_S, max(0.0, (coming.due_ms - now_ms()) / 1000))
        return POLL_EVERY_S

    async def _read(self, record: kvstore.Record) -> Job | None:
        """Return the job of a record. If it cannot be read, park it and return None, so that it is not read again."""
        job = read_job(record)
        if job is None:
            named = job_at(self._service, record.key, self._queue)
            # Only a person can have written a key that does not name a job. Such a record stays, and is logged each
            # time.
            parked = named is not None and await self._park_unread(record, named)
            log.error("job cannot be read", key=record.key.decode(errors="replace"), parked=parked)
        return job

    async def _park_unread(self, record: kvstore.Record, named: Job) -> bool:
        """Park the job with the writes of `also_parked`. If the store refuses that, park it alone. If that is refused
        as well, leave it where it is. Return whether the job was parked."""
        for also in (self._parking, None):
            try:
                parked = await park_unread(self._store, record, named, also)
            except kvstore.Refused as refused:
                log.error(
                    "parking refused", kind=named.kind, subject=named.subject, alone=also is None, exc_info=refused
                )
                continue
            if parked:
                self._metrics.parked_unread(named.kind, UNREADABLE)
            return parked
        return False

    async def _parking(self, job: Job, code: str) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        """Return the comparisons and writes of `also_parked`. If it fails, return none, so that the job is parked all
        the same. It may fail because the job's order cannot be read, for example."""
        if self._also_parked is None:
            return [], []
        try:
            return await self._also_parked(job, code)
        except (kvstore.Unavailable, kvstore.OutcomeUnknown):
            raise
        except Exception as error:
            log.error("parking the job alone", kind=job.kind, subject=job.subject, code=code, exc_info=error)
            return [], []

    def _done(self, name: tuple[str, str], _: asyncio.Task[None]) -> None:
        del self._running[name]
        self._woken.set()

    async def _do(self, job: Job, revision: int, lease: int) -> None:
        """Make one attempt at a job. It runs in a task of its own, so the trace that it sets is not seen elsewhere.
        Raises only CancelledError."""
        tracing.resume(job.traceparent)
        with tracing.work(f"job {job.kind}", "CONSUMER", job.traceparent, {"job.attempt": job.attempt}):
            await self._claim_and_attempt(job, revision, lease)

    async def _claim_and_attempt(self, job: Job, revision: int, lease: int) -> None:
        try:
            run = await JobRun.claim(self._store, job, revision, lease)
            if run is None:
                await asyncio.sleep(PAUSE_S)  # another worker has claimed it: do not ask again at once
                return
            run.also_parked, run.chance = self._parking, self._chance.random
            self._metrics.began(job.kind)
            try:
                ending, code = await self._attempt(run)
            except BaseException:  # also if the attempt is cancelled: the lease is lost, or the process stops
                self._metrics.cut_off(job.kind)
                raise
            self._metrics.ended(job.kind, ending, code)
            tracing.note("job.outcome", code or ending.value, is_failure=ending is Ending.PARKED or code == INTERNAL)
        except ClaimLost:
            # This is usual: a webhook has asked for the same job meanwhile. A lost lease has a warning of its own.
            log.info("job has changed meanwhile", kind=job.kind, subject=job.subject)
            await self._release(job, lease)
        except kvstore.KvError as error:
            # The job may be finished all the same. If it is not, the next poll finds it.
            log.warning("job interrupted", kind=job.kind, subject=job.subject, code=error.code)
            await asyncio.sleep(PAUSE_S)
            await self._release(job, lease)

    async def _release(self, job: Job, lease: int) -> None:
        """Delete this worker's claim of a job that it does not do any more. Otherwise the claim would stay as long as
        the worker if somebody has cancelled the job."""
        try:
            await release_claim(self._store, job, lease)
        except kvstore.KvError as error:  # if the job is still there, the next attempt uses the claim again
            log.warning("claim not released", kind=job.kind, subject=job.subject, code=error.code)

    async def _attempt(self, run: JobRun) -> tuple[Ending, str]:
        """Call the handler. Return the outcome and its reason code."""
        job, began_s = run.job, time.monotonic()
        handler = self._handlers.get(job.kind)
        try:
            if handler is None:
                raise Park("unknown_kind", f"this worker has no handler for {job.kind}")
            await handler(run)
            if not run.is_ended:
                raise RuntimeError(f"the handler of {job.kind} returned without ending its job")
        except Again as again:
            log.info("job postponed", kind=job.kind, subject=job.subject, attempt=job.attempt, code=again.code)
            return await run.again(again.code, again.after_s), again.code
        except Park as park:
            log.error("job parked", kind=job.kind, subject=job.subject, code=park.code, detail=park.detail)
            return await run.park(park.code, park.detail), park.code
        except kvstore.Refused as refused:
            if is_passing(refused):  # the store is full, for example. Like an outage, this is not a failed attempt
                raise
            # The store will refuse the next attempt as well, unless the reason was a lost lease.
            forget_lost(refused, began_s)
            log.error("job refused", kind=job.kind, subject=job.subject, attempt=job.attempt, exc_info=refused)
            return await run.again(STORE_REFUSED, detail=str(refused)), STORE_REFUSED
        except (ClaimLost, kvstore.KvError):
            raise
        except Exception as error:
            log.error("job failed", kind=job.kind, subject=job.subject, attempt=job.attempt, exc_info=error)
            return await run.again(INTERNAL), INTERNAL
        return Ending.FINISHED, ""
