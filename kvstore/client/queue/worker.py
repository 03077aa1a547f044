"""A worker owns a share of a queue's partitions, and runs the handlers for their jobs.

A stopping worker starts no new jobs, and releases each partition as soon as it is idle. A worker that loses its lease
cancels its handlers and rejoins. Neither cancellation nor a store outage counts as a failed attempt, but repeated
conflicts and a handler's exceptions do.

A job that is damaged or was written by a newer version is dead-lettered with its raw bytes, for `Queue.unpark`.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Final

import msgspec

from kvstore.client.coordination.lease import Lease
from kvstore.client.queue import jobs
from kvstore.client.queue.attempts import (
    CONFLICT_CODES,
    INTERRUPTED,
    Again,
    AttemptOutcome,
    JobLost,
    JobRun,
    Park,
    _sanitize,
    affects_all_workers,
)
from kvstore.client.queue.dispatch import RETRY_DELAY_S, Dispatcher
from kvstore.client.queue.failures import run_isolated
from kvstore.client.queue.jobs import Job, ParkedJob, Queue
from kvstore.client.queue.sharing import Member
from kvstore.client.queue.sigterm import cancelled_by_sigterm
from kvstore.client.queue.store import Store
from kvstore.protocol.errors import ConditionFailed, KvError, OutcomeUnknown, Refused, Unavailable
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import Compare, Operation, Put
from kvstore.protocol.text import unescape_text
from kvstore.system.cancellation import anyio_shield, clean_up

# How long a dead worker's partitions stay unattended. Long enough to survive a leader election in the store.
LEASE_TTL_S: Final = 5.0
# Per kind. Jobs are I/O-bound, and at 300 ms each this is enough to saturate one process. At least 1,024 run whenever
# there is a backlog.
CONCURRENCY: Final = 1280
# The grace period for running jobs at shutdown. Kubernetes kills a process 30 s after SIGTERM.
STOP_TIMEOUT_S: Final = 25.0
# Immediate retries of a dead-letter transaction whose `on_dead_letter` conditions fail. This is also the number of
# extra attempts that the job gets before it is dead-lettered without the hook's writes.
_DEAD_LETTER_TRIES_MAX: Final = 8
_DETAIL_CHARS_MAX: Final = 2000  # keeps listings readable; the log contains the full text

DeadLetterHook = Callable[[Job, str], Awaitable[tuple[list[Compare], list[Operation]]]]

_log = logging.getLogger("kvstore.queue")


class _LeaseLost(Exception):
    """Raised to cancel all tasks that depend on the lease."""


class Worker:
    """Processes the jobs of a queue. Any number of workers may run, in any number of processes.

        async def welcome(run: JobRun) -> None:
            await send_email(run.job.subject)
            await run.finish()

        await Worker(kv, emails, {"welcome": welcome}).run()

    - `handlers`: one per job kind. A handler calls `JobRun.finish`, or raises `Again` or `Park`. It must enforce its
      own timeout, because a hung handler holds its slot and partition until the worker stops.
    - `at_once`: the concurrency limit per kind, which also bounds the jobs kept in memory. A due job queued behind
      another with the same subject does not count towards it.
    - `lease_s`: how long this worker's jobs wait if it dies. A worker whose watches, reads or writes fail for this long
      hands over its partitions until it recovers.
    - `stop_s`: the grace period for running jobs at shutdown, in seconds. See `run`.
    - `on_dead_letter`: called with a job that is being dead-lettered and the error code. It returns conditions and
      operations to add to that transaction, and is called again if a condition fails.
    - `rng`: the source of backoff jitter.

    To add metrics or customise logging, override `attempt`, `on_lease_lost`, `describe` and `log`. Raises `ValueError`
    if `at_once` is below 1 or `stop_s` is negative.
    """

    # Failure codes assigned by the worker itself.
    CONFLICT: Final = "conflict"
    INTERNAL: Final = "internal"
    INTERRUPTED: Final = INTERRUPTED
    STORE_REFUSED: Final = "store_refused"
    UNKNOWN_KIND: Final = "unknown_kind"
    UNREADABLE: Final = jobs.UNREADABLE

    # If True, always mark the backlog of a newly claimed partition (see `suspects.py`). This costs a write per job, but
    # a job that crashes workers is identified one crash sooner.
    _assumes_crash = False
    # If True, a retried job contains the description of its last failure. It must then have room for that.
    _stores_detail = False

    def __init__(
        self,
        store: Store,
        queue: Queue,
        handlers: Mapping[str, Callable[[JobRun], Awaitable[None]]],
        *,
        at_once: int = CONCURRENCY,
        lease_s: float = LEASE_TTL_S,
        stop_s: float = STOP_TIMEOUT_S,
        on_dead_letter: DeadLetterHook | None = None,
        rng: random.Random | None = None,
    ) -> None:
        if at_once < 1:
            raise ValueError(f"at_once must be at least 1, not {at_once}")
        if not stop_s >= 0:
            raise ValueError(f"stop_s must be non-negative, not {stop_s}")
        self._store = store
        self._queue = queue
        self._handlers = handlers
        self._concurrency = at_once
        self._lease_s = lease_s
        self._stop_s = stop_s
        self._on_dead_letter = on_dead_letter
        self._rng = rng or random.Random()  # noqa: S311  # jitter only
        self._interrupted_since_ms: int | None = None
        self._member: Member | None = None  # set by `run`
        self._dispatcher: Dispatcher | None = None  # set while the worker holds a lease
        self._fallback_due_ms: int | None = None  # stands in for `oldest_due_ms` until partitions are balanced

    @property
    def is_working(self) -> bool:
        """True if the worker holds a lease, has claimed the partitions available to it, and is healthy."""
        return self._member is not None and self._member.is_balanced and self._member.unhealthy_since_ms is None

    @property
    def share(self) -> float:
        """The fraction of the queue's partitions that this worker owns. Use it to scale a global limit."""
        owned = 0 if self._dispatcher is None else len(self._dispatcher.partitions)
        return owned / len(self._queue.partition_prefixes)

    @property
    def oldest_due_ms(self) -> int | None:
        """When this worker's oldest running job became due, in milliseconds since 1970, or None.

        While the worker cannot see its jobs, because it has no lease, its watches or reads are failing, or it is
        unhealthy, it assumes that a job has been due since the problem started.
        """
        member = self._member
        dispatcher = self._dispatcher
        if member is None:
            return None
        times = (
            member.unhealthy_since_ms,
            None if member.is_balanced else self._fallback_due_ms,
            None if dispatcher is None else dispatcher.oldest_due_ms,
        )
        return min((ms for ms in times if ms is not None), default=None)

    async def run(self) -> None:
        """Process jobs until cancelled, waiting out any store outage.

        On cancellation, running jobs get `stop_s` to finish, unless a second cancellation interrupts them. In the main
        thread, if the program has no SIGTERM handler, that signal stops the worker in the same way and then terminates
        the process.
        """
        self._fallback_due_ms = self._queue.clock_ms()
        self._member = Member(self._store, self._queue, self._lease_s, self._assumes_crash, self.log)
        spans = self._store._tracing.spans
        async with cancelled_by_sigterm():
            with spans.suppressed() if spans else nullcontext():
                await self._work(self._member)

    async def _work(self, member: Member) -> None:
        task = asyncio.current_task()
        assert task is not None
        while not task.cancelling():  # a failing task group can swallow a cancellation
            should_back_off = False
            lock_error: Exception | None = None
            try:
                await self._work_with_lease(member)
            except* _LeaseLost:
                self.on_lease_lost()
                should_back_off = member.unhealthy_since_ms is not None
            except* ConditionFailed as group:
                lock_error = group.exceptions[0]
            except* KvError as group:
                self.log(logging.WARNING, "worker is waiting for the store", errors=list(map(str, group.exceptions)))
                should_back_off = True
            if lock_error is not None:  # the worker runs in the block of a lock that was lost
                raise lock_error
            if should_back_off:  # inside `except*`, Python 3.11.2 would wrap a cancellation in an exception group
                await asyncio.sleep(RETRY_DELAY_S)
        raise asyncio.CancelledError

    def on_lease_lost(self) -> None:
        """Handle the loss of the lease. Called after the handlers have been cancelled."""
        self.log(logging.WARNING, "worker lost its lease")

    def describe(self, error: BaseException) -> str:
        """Format a handler's exception for its job or dead letter."""
        try:
            return _sanitize("detail", unescape_text(repr(error)))
        except Exception:  # a broken `__repr__` must not prevent the attempt from being recorded
            return type(error).__name__

    def log(self, level: int, text: str, error: BaseException | None = None, **fields: object) -> None:
        """Log a message to `kvstore.queue` at the given `logging` level."""
        _log.log(level, "queue %s: %s %s", show_key(self._queue.prefix), text, fields, exc_info=error)

    def _warn(self, text: str, code: str) -> None:
        # Closing the client is a normal way to stop a blocking worker. `run` warns if the worker keeps running.
        self.log(logging.DEBUG if code == "closed" else logging.WARNING, text, code=code)

    async def _work_with_lease(self, member: Member) -> None:
        lease_lost = asyncio.Event()
        async with self._store.lease(self._lease_s, on_lost=lease_lost.set) as lease:
            await member.join(lease.id)
            try:
                with ExitStack() as exit_stack:
                    async with asyncio.TaskGroup() as group:
                        await self._dispatch(member, group, lease, lease_lost, exit_stack)
            finally:
                if not lease.lost:
                    await clean_up(member.release())

    async def _dispatch(
        self, member: Member, group: asyncio.TaskGroup, lease: Lease, lease_lost: asyncio.Event, exit_stack: ExitStack
    ) -> None:
        """Run jobs in `group` until `_LeaseLost` or `CancelledError` makes it cancel the handlers."""
        attempt = partial(self._run_attempt, lease)
        dispatcher = Dispatcher(self._store, self._queue, self._handlers, self._concurrency, group, attempt, self._warn)
        self._dispatcher = dispatcher
        member.set_dispatcher(dispatcher)
        tasks = [
            group.create_task(member.balance_loop()),
            group.create_task(member.shed_loop()),
            group.create_task(lease_lost.wait()),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            raise _LeaseLost
        except asyncio.CancelledError:
            exit_stack.enter_context(anyio_shield())  # AnyIO cancels repeatedly, so shield until `group` exits
            member.stop()
            await asyncio.wait(tasks, timeout=self._stop_s, return_when=asyncio.FIRST_COMPLETED)
            raise
        finally:
            dispatcher.stop()
            for job in (run.job for run in dispatcher.gate.running if not lease.lost):
                self._log_job(logging.WARNING, "job cancelled and left for another worker", job)
            due_ms = self.oldest_due_ms
            self._dispatcher = None
            self._fallback_due_ms = self._queue.clock_ms() if due_ms is None else due_ms
            member.retire_partitions()

    # --- attempts -----------------------------------------------------------------------------------------------------

    async def _run_attempt(self, lease: Lease, run: JobRun) -> bool:
        """Run one attempt. Returns False if the job may still be in the store unchanged."""
        if lease.lost:  # the process may have stalled, and another worker may now own the job
            return False
        job = run.job

        async def attempt() -> str:
            try:
                _, code = await self.attempt(run)
            except JobLost:
                # Cancelling or replacing a job is routine, and not an error. A lost lease is logged separately.
                self.log(logging.INFO, "job changed while it was running", kind=job.kind, subject=job.subject)
                return ""
            return code

        try:
            if spans := self._store._tracing.spans:
                await spans.process(show_key(self._queue.prefix), job.traceparent, attempt)
            else:
                await attempt()
        except ConditionFailed:
            raise
        except KvError as error:
            self.log(logging.WARNING, "job interrupted", kind=job.kind, subject=job.subject, code=error.code)
            if not isinstance(error, Refused) or error.code == "access_denied":  # other jobs would fail too
                self._record_interruption()
            return False
        except Exception as error:  # one job must not stop all others
            self.log(logging.ERROR, "job interrupted", error, kind=job.kind, subject=job.subject, code=self.INTERNAL)
            return False
        self._interrupted_since_ms = None
        return True

    def _record_interruption(self) -> None:
        """Notify the dispatcher once all attempts have been interrupted for a full lease TTL."""
        now = self._queue.clock_ms()
        if self._interrupted_since_ms is None:
            self._interrupted_since_ms = now
        elif self._dispatcher is not None and now - self._interrupted_since_ms > self._lease_s * 1000:
            self._dispatcher.writes_failing_since_ms = self._interrupted_since_ms

    async def attempt(self, run: JobRun) -> tuple[AttemptOutcome, str]:
        """Call the handler. If it fails, schedule a retry or write a dead letter. Return the outcome and its code.

        Raises `JobLost`, and `KvError` if the outcome cannot be written.
        """
        job = run.job
        handler = self._handlers.get(job.kind)
        try:
            if run.unread is not None:
                raise Park(self.UNREADABLE, "This version of the worker cannot read the job")
            if handler is None:
                raise Park(self.UNKNOWN_KIND, f"this worker has no handler for {job.kind}")
            if run._mark is not None:
                await run._write_mark(run._mark)
            await run_isolated(partial(handler, run))
            if not run.is_ended:
                raise RuntimeError(f"the handler for {job.kind} returned without finishing its job")
        except Again as retry:
            if run._has_crashed:
                self._log_job(
                    logging.ERROR,
                    "a worker died or lost its lease while running this job in isolation",
                    job,
                    code=retry.code,
                )
            else:
                self._log_job(logging.INFO, "job postponed", job, code=retry.code)
            return await self._retry_or_dead_letter(run, retry.code, retry.after_s), retry.code
        except Park as park:
            return await self._dead_letter(run, park.code, park.detail), park.code
        except Refused as rejection:
            if rejection.code in CONFLICT_CODES:
                self._log_job(logging.WARNING, "job failed after repeated conflicts", job, why=str(rejection))
                return await self._retry_or_dead_letter(run, self.CONFLICT, detail=str(rejection)), self.CONFLICT
            if affects_all_workers(rejection):
                raise
            self._log_job(logging.ERROR, "job rejected by the store", job, rejection)
            return await self._retry_or_dead_letter(run, self.STORE_REFUSED, detail=str(rejection)), self.STORE_REFUSED
        except (JobLost, KvError):
            raise
        except Exception as error:
            self._log_job(logging.ERROR, "job failed", job, error)
            return await self._retry_or_dead_letter(run, self.INTERNAL, detail=self.describe(error)), self.INTERNAL
        return AttemptOutcome.FINISHED, ""

    async def _retry_or_dead_letter(
        self, run: JobRun, code: str, after_s: float | None = None, detail: str = ""
    ) -> AttemptOutcome:
        if run._is_cancelled:  # the handler converted its cancellation into another error
            raise JobLost(f"{run.job.kind} {run.job.subject}")
        failed_attempts = run.job.attempt + 1
        if failed_attempts >= self._queue.attempts_max:
            return await self._dead_letter(
                run, code, f"{failed_attempts} attempts failed{': ' if detail else ''}{detail}"
            )
        return await self._postpone(run, code, after_s, detail)

    async def _postpone(self, run: JobRun, code: str, after_s: float | None = None, detail: str = "") -> AttemptOutcome:
        job = run.job
        queue = self._queue
        if job.once:
            await run._end((), ())
            return AttemptOutcome.DROPPED
        delay_s = queue.pause_s(job.attempt, self._rng.random()) if after_s is None else after_s
        due_ms = queue.clock_ms() + int(delay_s * 1000)
        detail = detail[:_DETAIL_CHARS_MAX] if self._stores_detail else ""
        rescheduled_job = msgspec.structs.replace(job, due_ms=due_ms, attempt=job.attempt + 1, code=code, detail=detail)
        await run._end((), queue.write_with_index(rescheduled_job))
        return AttemptOutcome.RETRIED

    async def _dead_letter(self, run: JobRun, code: str, detail: str) -> AttemptOutcome:
        """Dead-letter the job.

        If the writes from `on_dead_letter` keep failing, that counts as a failed attempt. After the last attempt, the
        dead letter is written without them.
        """
        job = msgspec.structs.replace(run.job, detail="")  # the record has room for only one detail
        queue = self._queue
        if job.once:
            self._log_job(logging.WARNING, "job dropped", job, code=code, detail=detail)
            return await self._postpone(run, code)
        self._log_job(logging.ERROR, "job dead-lettered", job, code=code, detail=detail)
        record = ParkedJob(job, code, detail[:_DETAIL_CHARS_MAX], queue.clock_ms(), run.unread)
        put_dead_letter = Put(queue.parked_key(job.kind, job.subject), jobs.encode(record))
        attempts_max = queue.attempts_max + _DEAD_LETTER_TRIES_MAX
        reason = "the transaction's condition failed on every attempt"
        for _ in range(_DEAD_LETTER_TRIES_MAX):
            compare, hook_writes = await self._call_dead_letter_hook(job, code)
            try:
                if await run._end(compare, [put_dead_letter, *hook_writes]):
                    return AttemptOutcome.PARKED
            except Refused as error:
                if affects_all_workers(error):
                    raise
                attempts_max, reason = queue.attempts_max, str(error)  # an immediate retry would be rejected too
                break
        if run.unread is None and job.attempt + 1 < attempts_max:
            self._log_job(logging.WARNING, "cannot dead-letter the job; retrying later", job, code=code, why=reason)
            return await self._postpone(run, code)
        self._log_job(logging.ERROR, "job dead-lettered without its hook's writes", job, code=code, why=reason)
        await run._end((), [put_dead_letter])
        return AttemptOutcome.PARKED

    async def _call_dead_letter_hook(self, job: Job, code: str) -> tuple[list[Compare], list[Operation]]:
        if self._on_dead_letter is None:
            return [], []
        try:
            return await run_isolated(partial(self._on_dead_letter, job, code))
        except (Unavailable, OutcomeUnknown):
            raise
        except Exception as error:
            self._log_job(
                logging.ERROR, "dead-letter hook failed; continuing without its writes", job, error, code=code
            )
            return [], []

    def _log_job(self, level: int, text: str, job: Job, error: BaseException | None = None, **fields: object) -> None:
        self.log(level, text, error, kind=job.kind, subject=job.subject, attempt=job.attempt, **fields)
