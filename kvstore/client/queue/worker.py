"""A worker: it owns a share of a queue's partitions, and calls the handlers of their jobs.

**A worker that stops** starts no further job, and lets the running ones end. It releases each partition as soon as no
job runs there. After `stop_s`, it cancels the handlers that are left, which is not a failed attempt. If a worker dies,
the others take over when its lease has expired. If it loses its lease but lives, it cancels its handlers and joins
again.

**Failures.** A handler raises `Again` to be called later, or `Park` if no attempt will help. Any other exception counts
as `Again`, even `SystemExit`, and so do repeated conflicts. An outage of the store does not count as a failed attempt.

**Unreadable jobs.** A newer version may have written a job, or it is damaged. Its bytes become a dead letter unchanged,
and `Queue.unpark` restores them.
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
    CONFLICTS,
    INTERRUPTED,
    Again,
    Ending,
    JobLost,
    JobRun,
    Park,
    affects_all_workers,
)
from kvstore.client.queue.dispatch import PAUSE_S, Dispatcher
from kvstore.client.queue.failures import run_isolated
from kvstore.client.queue.jobs import Job, ParkedJob, Queue
from kvstore.client.queue.sharing import Member
from kvstore.client.queue.sigterm import cancelled_by_sigterm
from kvstore.client.queue.store import Store
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused, Unavailable
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import Compare, Operation, Put
from kvstore.system.cancellation import anyio_shield, clean_up

# The partitions of a dead worker wait this long for another one. It is enough for an election in the store.
LEASE_S: Final = 5.0
# Of each kind. Jobs wait for the network: at 300 ms for a job, these are more than one process can compute. While
# there is a backlog, at least 1,024 of them run.
AT_ONCE: Final = 1280
# Running jobs get this long at a stop. Kubernetes kills a process 30 s after SIGTERM.
STOP_S: Final = 25.0
# Others may change what `also_parked` compares. This is how often a dead letter is retried at once. It is also the
# number of further attempts before the dead letter is written without it.
_PARKINGS_MAX: Final = 8
_DETAIL_CHARS_MAX: Final = 2000  # for a list that people read; the log has the whole text

AlsoParked = Callable[[Job, str], Awaitable[tuple[list[Compare], list[Operation]]]]

_log = logging.getLogger("kvstore.queue")


class _LeaseLost(Exception):
    """Ends all tasks that work under a lease."""


class Worker:
    """Does the jobs of a queue. Any number of workers may run, in any number of processes.

        async def welcome(run: JobRun) -> None:
            await send_email(run.job.subject)
            await run.finish()

        await Worker(kv, emails, {"welcome": welcome}).run()

    - `handlers`: one for each kind of job in the queue. It calls `JobRun.finish`, or raises `Again` or `Park`.
      It needs a time limit of its own: a handler that hangs keeps its place and its partition until the worker stops.
    - `at_once`: at most this many jobs of each kind run at the same time. No other jobs are kept in memory. A due
      job that waits for another one with the same subject takes a place as well.
    - `lease_s`: if this worker dies, its share of the jobs waits this long. A worker whose watches, reads or writes
      fail for this long gives its share to the others, until it can work again.
    - `stop_s`: when the worker is stopped, running jobs get this many seconds to end. See `run`.
    - `also_parked`: gets a job that is becoming a dead letter, and the code. It returns comparisons and writes for the
      same transaction. If a comparison fails, it is called again.
    - `chance`: for the pauses between attempts.

    For metrics and another log, override `attempt`, `on_lease_lost`, `describe` and `log`. Raises
    `ValueError` if `at_once` is below 1, or `stop_s` is negative.
    """

    # The codes that a worker itself gives to a failed attempt.
    CONFLICT: Final = "conflict"
    INTERNAL: Final = "internal"
    INTERRUPTED: Final = INTERRUPTED
    STORE_REFUSED: Final = "store_refused"
    UNKNOWN_KIND: Final = "unknown_kind"
    UNREADABLE: Final = jobs.UNREADABLE

    # If True, the jobs that wait in a new partition always get marks. Each costs a write, but one crash is saved.
    _assumes_crash = False

    def __init__(
        self,
        store: Store,
        queue: Queue,
        handlers: Mapping[str, Callable[[JobRun], Awaitable[None]]],
        *,
        at_once: int = AT_ONCE,
        lease_s: float = LEASE_S,
        stop_s: float = STOP_S,
        also_parked: AlsoParked | None = None,
        chance: random.Random | None = None,
    ) -> None:
        if at_once < 1:
            raise ValueError(f"at_once must be at least 1, not {at_once}")
        if not stop_s >= 0:
            raise ValueError(f"stop_s must be seconds from 0 on, not {stop_s}")
        self._store = store
        self._queue = queue
        self._handlers = handlers
        self._at_once = at_once
        self._lease_s = lease_s
        self._stop_s = stop_s
        self._also_parked = also_parked
        self._chance = chance or random.Random()  # noqa: S311  # for pauses
        self._interrupted_since_ms: int | None = None
        self._member: Member | None = None  # from the start of `run`
        self._dispatcher: Dispatcher | None = None  # while the worker has its lease
        self._left_due_ms: int | None = None  # `oldest_due_ms` while the worker does not know its share

    @property
    def is_working(self) -> bool:
        """True if the worker has its lease, has looked for its share of the partitions, and is able to work."""
        return self._member is not None and self._member.knows_share and self._member.unable_since_ms is None

    @property
    def share(self) -> float:
        """The part of the queue's partitions that this worker has, from 0 to 1. Multiply a limit for all workers with
        it, to get the limit for this one."""
        owned = 0 if self._dispatcher is None else len(self._dispatcher.partitions)
        return owned / len(self._queue.partition_prefixes)

    @property
    def oldest_due_ms(self) -> int | None:
        """Since when the oldest job that this worker has begun is due, in milliseconds since 1970, or None.

        While the worker cannot see its jobs, it assumes that one has been due since then. This is so if it has no
        lease, if its watches or reads fail, and while it has given its share away for that reason."""
        member, dispatcher = self._member, self._dispatcher
        if member is None:
            return None
        times = (
            member.unable_since_ms,
            None if member.knows_share else self._left_due_ms,
            None if dispatcher is None else dispatcher.oldest_due_ms,
        )
        return min((ms for ms in times if ms is not None), default=None)

    async def run(self) -> None:
        """Work until cancelled. If the store is unavailable, wait for it.

        After the cancellation, running jobs have `stop_s` to end. A second cancellation cuts them off at once. If this
        is the main thread and the program has no handler for SIGTERM, that signal stops the worker in the same way,
        and then ends the process.
        """
        self._left_due_ms = self._queue.clock_ms()
        self._member = Member(self._store, self._queue, self._lease_s, self._assumes_crash, self.log)
        spans = self._store._tracing.spans
        async with cancelled_by_sigterm():
            with spans.suppressed() if spans else nullcontext():
                await self._work(self._member)

    async def _work(self, member: Member) -> None:
        task = asyncio.current_task()
        assert task is not None
        while not task.cancelling():  # a task group that is ending with an error swallows a cancellation
            must_pause = False
            try:
                await self._work_under_a_lease(member)
            except* _LeaseLost:
                self.on_lease_lost()
                must_pause = member.unable_since_ms is not None
            except* KvError as group:
                self.log(logging.WARNING, "worker waits for the store", errors=list(map(str, group.exceptions)))
                must_pause = True
            if must_pause:  # inside `except*`, Python 3.11.2 would wrap a cancellation in an exception group
                await asyncio.sleep(PAUSE_S)
        raise asyncio.CancelledError

    def on_lease_lost(self) -> None:
        """Called when the worker has lost its lease, and has cancelled its handlers."""
        self.log(logging.WARNING, "worker lost its lease")

    def describe(self, error: BaseException) -> str:
        """Return the words in which a dead letter describes the last exception of its handler."""
        try:
            return repr(error)
        except Exception:  # the attempt must count even if the exception's own code has a bug
            return type(error).__name__

    def log(self, level: int, text: str, error: BaseException | None = None, **fields: object) -> None:
        """Write a line to the logger `kvstore.queue`. `level` is one of the module `logging`."""
        _log.log(level, "queue %s: %s %s", show_key(self._queue.prefix), text, fields, exc_info=error)

    def _warn(self, text: str, code: str) -> None:
        # Closing the client stops a blocking worker, so it is not a fault. If the worker goes on, `run` warns.
        self.log(logging.DEBUG if code == "closed" else logging.WARNING, text, code=code)

    async def _work_under_a_lease(self, member: Member) -> None:
        lost = asyncio.Event()
        async with self._store.lease(self._lease_s, on_lost=lost.set) as lease:
            await member.join(lease.id)
            try:
                with ExitStack() as stopping:
                    async with asyncio.TaskGroup() as group:
                        await self._dispatch(member, group, lease, lost, stopping)
            finally:
                if not lease.lost:
                    await clean_up(member.release())

    async def _dispatch(
        self, member: Member, group: asyncio.TaskGroup, lease: Lease, lost: asyncio.Event, stopping: ExitStack
    ) -> None:
        """Do jobs in `group`. Raises `_LeaseLost` or `CancelledError`, upon which `group` cancels the handlers."""
        attempt = partial(self._try, lease)
        dispatcher = Dispatcher(self._store, self._queue, self._handlers, self._at_once, group, attempt, self._warn)
        self._dispatcher = dispatcher
        member.use(dispatcher)
        ends = [group.create_task(member.follow()), group.create_task(member.shed()), group.create_task(lost.wait())]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            raise _LeaseLost
        except asyncio.CancelledError:
            stopping.enter_context(anyio_shield())  # a cancel scope counts as one cancellation, until `group` has ended
            member.stop()
            await asyncio.wait(ends, timeout=self._stop_s, return_when=asyncio.FIRST_COMPLETED)
            raise
        finally:
            dispatcher.stop()
            for job in (run.job for run in dispatcher.gate.running if not lease.lost):
                self._log_job(logging.WARNING, "job cut off, and left to another worker", job)
            due_ms, self._dispatcher = self.oldest_due_ms, None
            self._left_due_ms = self._queue.clock_ms() if due_ms is None else due_ms
            member.end()

    # --- an attempt ---------------------------------------------------------------------------------------------------

    async def _try(self, lease: Lease, run: JobRun) -> bool:
        """Make an attempt. Return False if the job may still be in the store as it was."""
        if lease.lost:  # this process stood still, and another worker may have the job by now
            return False
        job = run.job
        try:
            if spans := self._store._tracing.spans:
                await spans.process(show_key(self._queue.prefix), job.traceparent, partial(self.attempt, run))
            else:
                await self.attempt(run)
        except JobLost:
            # This is usual: somebody has asked for the same job again. A lost lease has a warning of its own.
            self.log(logging.INFO, "job has changed meanwhile", kind=job.kind, subject=job.subject)
        except KvError as error:
            self.log(logging.WARNING, "job interrupted", kind=job.kind, subject=job.subject, code=error.code)
            if not isinstance(error, Refused) or error.code == "access_denied":  # other jobs would fare no better
                self._note_interruption()
            return False
        except Exception as error:  # one job must not stop all others
            self.log(logging.ERROR, "job interrupted", error, kind=job.kind, subject=job.subject, code=self.INTERNAL)
            return False
        self._interrupted_since_ms = None
        return True

    def _note_interruption(self) -> None:
        """Tell the dispatcher if all attempts have been interrupted for the time of a lease."""
        now = self._queue.clock_ms()
        if self._interrupted_since_ms is None:
            self._interrupted_since_ms = now
        elif self._dispatcher is not None and now - self._interrupted_since_ms > self._lease_s * 1000:
            self._dispatcher.unwritten_since_ms = self._interrupted_since_ms

    async def attempt(self, run: JobRun) -> tuple[Ending, str]:
        """Call the handler. If it fails, schedule a retry or write a dead letter. Return the outcome and its code.

        Raises `JobLost`, and `KvError` if the store cannot take the outcome now.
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
                raise RuntimeError(f"the handler of {job.kind} returned without ending its job")
        except Again as again:
            if run._has_crashed:
                self._log_job(
                    logging.ERROR, "a worker died or lost its lease while this job ran alone", job, code=again.code
                )
            else:
                self._log_job(logging.INFO, "job postponed", job, code=again.code)
            return await self._again(run, again.code, again.after_s), again.code
        except Park as park:
            return await self._park(run, park.code, park.detail), park.code
        except Refused as refused:
            if refused.code in CONFLICTS:
                self._log_job(logging.WARNING, "job has had repeated conflicts", job, why=str(refused))
                return await self._again(run, self.CONFLICT, detail=str(refused)), self.CONFLICT
            if affects_all_workers(refused):
                raise
            self._log_job(logging.ERROR, "job refused", job, refused)
            return await self._again(run, self.STORE_REFUSED, detail=str(refused)), self.STORE_REFUSED
        except (JobLost, KvError):
            raise
        except Exception as error:
            self._log_job(logging.ERROR, "job failed", job, error)
            return await self._again(run, self.INTERNAL, detail=self.describe(error)), self.INTERNAL
        return Ending.FINISHED, ""

    async def _again(self, run: JobRun, code: str, after_s: float | None = None, detail: str = "") -> Ending:
        """Schedule the next attempt. If this was the last one, make the job a dead letter."""
        if run._is_cut_off:  # the handler has turned its cancellation into another error
            raise JobLost(f"{run.job.kind} {run.job.subject}")
        failed = run.job.attempt + 1
        if failed >= self._queue.attempts_max:
            return await self._park(run, code, f"{failed} attempts failed{': ' if detail else ''}{detail}")
        return await self._postpone(run, code, after_s)

    async def _postpone(self, run: JobRun, code: str, after_s: float | None = None) -> Ending:
        job, queue = run.job, self._queue
        if job.once:
            await run._end((), ())
            return Ending.DROPPED
        pause_s = queue.pause_s(job.attempt, self._chance.random()) if after_s is None else after_s
        due_ms = queue.clock_ms() + int(pause_s * 1000)
        later = msgspec.structs.replace(job, due_ms=due_ms, attempt=job.attempt + 1, code=code)
        await run._end((), queue.write_with_index(later))
        return Ending.RETRIED

    async def _park(self, run: JobRun, code: str, detail: str) -> Ending:
        """Make the job a dead letter. If the writes of `also_parked` keep failing, that counts as a failed attempt.
        After the last one, the dead letter is written without them."""
        job, queue = run.job, self._queue
        if job.once:
            self._log_job(logging.WARNING, "job dropped", job, code=code, detail=detail)
            return await self._postpone(run, code)
        self._log_job(logging.ERROR, "job parked", job, code=code, detail=detail)
        record = ParkedJob(job, code, detail[:_DETAIL_CHARS_MAX], queue.clock_ms(), run.unread)
        parked = Put(queue.parked_key(job.kind, job.subject), jobs.encode(record))
        attempts_max, why = queue.attempts_max + _PARKINGS_MAX, "a comparison failed each time"
        for _ in range(_PARKINGS_MAX):
            compare, also = await self._with_parking(job, code)
            try:
                if await run._end(compare, [parked, *also]):
                    return Ending.PARKED
            except Refused as refused:
                if affects_all_workers(refused):
                    raise
                attempts_max, why = queue.attempts_max, str(refused)  # the store will refuse the same writes again
                break
        if run.unread is None and job.attempt + 1 < attempts_max:
            self._log_job(logging.WARNING, "cannot park now", job, code=code, why=why)
            return await self._postpone(run, code)
        self._log_job(logging.ERROR, "parked alone", job, code=code, why=why)
        await run._end((), [parked])
        return Ending.PARKED

    async def _with_parking(self, job: Job, code: str) -> tuple[list[Compare], list[Operation]]:
        """Return the comparisons and writes of `also_parked`. If it fails, write the dead letter without any."""
        if self._also_parked is None:
            return [], []
        try:
            return await run_isolated(partial(self._also_parked, job, code))
        except (Unavailable, OutcomeUnknown):
            raise
        except Exception as error:
            self._log_job(logging.ERROR, "parking the job alone", job, error, code=code)
            return [], []

    def _log_job(self, level: int, text: str, job: Job, error: BaseException | None = None, **fields: object) -> None:
        self.log(level, text, error, kind=job.kind, subject=job.subject, attempt=job.attempt, **fields)
