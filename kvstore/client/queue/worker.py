"""A worker: it owns a share of a queue's partitions, and calls the handlers of their jobs.

**Sharing.** Each worker has one lease. Under it are a record that makes it a member, and one for each partition that it
owns. The revision of the latter is its fencing token. All workers watch these records. A worker with less than its
share takes free partitions. A worker with more starts no further job in them, waits for the running ones, and then
gives the partitions up. So no job needs a claim of its own, and no two workers ask for the same job.

**A worker that stops** cancels its handlers and ends its lease. The others take over at once. If it dies, they take
over when its lease has expired. If it loses its lease but lives, it cancels its handlers and joins again.

**Failures.** A handler raises `Again` to be called later, or `Park` if no attempt will help. Any other exception counts
as `Again`. An outage of the store does not count as a failed attempt.

**Unreadable jobs.** A newer version may have written a job, or it is damaged. Its bytes are parked unchanged, and
`Queue.unpark` restores them.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from kvstore.client.lease import Lease
from kvstore.client.queue import jobs
from kvstore.client.queue.attempts import Again, Ending, JobLost, JobRun, Park
from kvstore.client.queue.dispatch import PAUSE_S, Dispatcher
from kvstore.client.queue.jobs import Job, ParkedJob, Queue
from kvstore.client.queue.store import Store
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused, Unavailable
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import Compare, Delete, Operation, Put, Txn, absent, unchanged

# The partitions of a dead worker wait this long for another one. It is enough for an election in the store.
LEASE_S: Final = 5.0
# Of each kind. Jobs wait for the network: at 300 ms for a job, these are more than one process can compute. While
# there is a backlog, at least 1,024 of them run.
AT_ONCE: Final = 1280
# While a partition is handed over, its new jobs wait. So its running jobs get no more than this.
_HAND_OVER_S: Final = 5.0
# Others may change what `also_parked` compares. This is how often parking is tried again at once. It is also the number
# of further attempts before the job is parked alone.
_PARKINGS_MAX: Final = 8
_DETAIL_CHARS_MAX: Final = 2000  # for a list that people read; the log has the whole text

AlsoParked = Callable[[Job, str], Awaitable[tuple[list[Compare], list[Operation]]]]

_log = logging.getLogger("kvstore.queue")


class _LeaseLost(Exception):
    """Ends all tasks that work under a lease."""


class Worker:
    """Does the jobs of a queue. Any number of workers may run, in any number of processes.

        async def welcome(run: kvstore.JobRun) -> None:
            await send_mail(run.job.subject)
            await run.finish()

        await kvstore.Worker(kv, mails, {"welcome": welcome}).run()

    - `handlers`: one for each kind of job in the queue. It calls `JobRun.finish`, or raises `Again` or `Park`.
      It needs a time limit of its own: a handler that hangs keeps its place as long as its worker has the partition.
    - `at_once`: at most this many jobs of each kind run at the same time. No other jobs are kept in memory. A due
      job that waits for another one with the same subject takes a place as well.
    - `lease_s`: if this worker dies, its share of the jobs waits this long.
    - `also_parked`: gets a job that is being parked, and the code. It returns comparisons and writes for the same
      transaction. If a comparison fails, it is called again.
    - `chance`: for the pauses between attempts.

    For tracing, metrics and another log, override `attempt`, `on_lease_lost`, `describe` and `log`. Raises
    `ValueError` if `at_once` is below 1.
    """

    # The codes that a worker itself gives to a failed attempt.
    INTERNAL: Final = "internal"
    STORE_REFUSED: Final = "store_refused"
    UNKNOWN_KIND: Final = "unknown_kind"
    UNREADABLE: Final = jobs.UNREADABLE

    def __init__(
        self,
        store: Store,
        queue: Queue,
        handlers: Mapping[str, Callable[[JobRun], Awaitable[None]]],
        *,
        at_once: int = AT_ONCE,
        lease_s: float = LEASE_S,
        also_parked: AlsoParked | None = None,
        chance: random.Random | None = None,
    ) -> None:
        if at_once < 1:
            raise ValueError(f"at_once must be at least 1, not {at_once}")
        self._store = store
        self._queue = queue
        self._handlers = handlers
        self._at_once = at_once
        self._lease_s = lease_s
        self._also_parked = also_parked
        self._chance = chance or random.Random()  # noqa: S311  # for pauses
        self._dispatcher: Dispatcher | None = None  # while the worker has its lease and knows its share
        self._left_due_ms: int | None = None  # `oldest_due_ms` while there is no dispatcher

    @property
    def is_working(self) -> bool:
        """True if the worker has its lease, and has looked for its share of the partitions."""
        return self._dispatcher is not None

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
        lease, or if its watches or reads fail."""
        return self._left_due_ms if self._dispatcher is None else self._dispatcher.oldest_due_ms

    async def run(self) -> None:
        """Work until cancelled. If the store is away, wait for it."""
        task = asyncio.current_task()
        assert task is not None
        self._left_due_ms = self._queue.clock_ms()
        while not task.cancelling():  # a task group that is ending with an error swallows a cancellation
            try:
                await self._work_under_a_lease()
            except* _LeaseLost:
                self.on_lease_lost()
            except* KvError as group:
                self.log(logging.WARNING, "worker waits for the store", errors=list(map(str, group.exceptions)))
                await asyncio.sleep(PAUSE_S)
        raise asyncio.CancelledError

    def on_lease_lost(self) -> None:
        """Called when the worker has lost its lease, and has cancelled its handlers."""
        self.log(logging.WARNING, "worker lost its lease")

    def describe(self, error: BaseException) -> str:
        """Return the words in which a parked job tells of the last exception of its handler."""
        return repr(error)

    def log(self, level: int, text: str, error: BaseException | None = None, **fields: object) -> None:
        """Write a line to the logger `kvstore.queue`. `level` is one of the module `logging`."""
        _log.log(level, "queue %s: %s %s", show_key(self._queue.prefix), text, fields, exc_info=error)

    def _warn(self, text: str, code: str) -> None:
        # Closing the client stops a blocking worker, so it is not a fault. If the worker goes on, `run` warns.
        self.log(logging.DEBUG if code == "closed" else logging.WARNING, text, code=code)

    # --- sharing the partitions ---------------------------------------------------------------------------------------

    async def _work_under_a_lease(self) -> None:
        store, lost = self._store, asyncio.Event()
        async with store.lease(self._lease_s, on_lost=lost.set) as lease:
            await store.put(b"%bmember/%d" % (self._queue.workers_prefix, lease.id), b"", lease=lease.id)
            async with asyncio.TaskGroup() as group:
                attempt = partial(self._try, lease)
                dispatcher = Dispatcher(store, self._queue, self._handlers, self._at_once, group, attempt, self._warn)
                group.create_task(self._keep_share(dispatcher, lease.id, lost))
                try:
                    await lost.wait()
                finally:
                    dispatcher.stop()
                    due_ms, self._dispatcher = self.oldest_due_ms, None
                    self._left_due_ms = self._queue.clock_ms() if due_ms is None else due_ms
                raise _LeaseLost

    async def _keep_share(self, dispatcher: Dispatcher, lease: int, lost: asyncio.Event) -> None:
        while True:
            try:
                if not await self._balance(dispatcher, lease):
                    lost.set()
                    return
            except KvError as error:  # running jobs go on as long as the lease does
                self._warn("worker waits for the store", error.code)
                await asyncio.sleep(PAUSE_S)

    async def _balance(self, dispatcher: Dispatcher, lease: int) -> bool:
        """Take or give up partitions. If the share is right, wait for a change. Return False if the lease is gone."""
        store, prefix = self._store, self._queue.workers_prefix
        found = await store.range(prefix=prefix)
        keys = [b"%bowner/%02d" % (prefix, number) for number in range(len(self._queue.partition_prefixes))]
        records = {record.key: record for record in sorted(found.records, key=lambda record: record.create_revision)}
        members = [record.lease for key, record in records.items() if key.startswith(prefix + b"member/")]
        if lease not in members:
            return False
        share = len(keys) // len(members) + (members.index(lease) < len(keys) % len(members))
        fences = {
            number: unchanged(key, records[key].mod_revision)
            for number, key in enumerate(keys)
            if key in records and records[key].lease == lease
        }
        for number, partition in tuple(dispatcher.partitions.items()):
            if fences.get(number) != partition.fence:  # the store was restored, or a person has deleted the record
                await dispatcher.close(number, 0.0)
        owned = sorted(fences, key=lambda number: number not in dispatcher.partitions)
        for number in owned[:share]:
            if number not in dispatcher.partitions:
                dispatcher.open(number, fences[number])
        wanted = [key for key in keys if key not in records][: max(0, share - len(owned))]
        if wanted:
            await store.txn(success=[Txn((absent(key),), (Put(key, b"", lease),)) for key in wanted])
            return True
        self._dispatcher = dispatcher
        if len(owned) > share:
            async with asyncio.TaskGroup() as group:
                for number in owned[share:]:
                    group.create_task(self._hand_over(dispatcher, number, fences[number]))
        else:
            async with store.watch(prefix=prefix, from_revision=found.revision + 1) as changes:
                await anext(changes)
        return True

    async def _hand_over(self, dispatcher: Dispatcher, number: int, fence: Compare) -> None:
        if number in dispatcher.partitions:
            await dispatcher.close(number, _HAND_OVER_S)
        try:
            await self._store.txn([fence], [Delete(fence.key)])
        except KvError as error:  # the next `_balance` tries again
            self._warn("worker waits for the store", error.code)
            await asyncio.sleep(PAUSE_S)

    # --- an attempt ---------------------------------------------------------------------------------------------------

    async def _try(self, lease: Lease, run: JobRun) -> bool:
        """Make an attempt. Return False if the job may still be in the store as it was."""
        if lease.lost:  # this process stood still, and another worker may have the job by now
            return False
        job = run.job
        try:
            await self.attempt(run)
        except JobLost:
            # This is usual: somebody has asked for the same job again. A lost lease has a warning of its own.
            self.log(logging.INFO, "job has changed meanwhile", kind=job.kind, subject=job.subject)
        except KvError as error:
            self.log(logging.WARNING, "job interrupted", kind=job.kind, subject=job.subject, code=error.code)
            return False
        except Exception as error:  # one job must not stop all others
            self.log(logging.ERROR, "job interrupted", error, kind=job.kind, subject=job.subject, code=self.INTERNAL)
            return False
        return True

    async def attempt(self, run: JobRun) -> tuple[Ending, str]:
        """Call the handler, and retry or park the job if that fails. Return the outcome, and the code of its reason.

        Raises `JobLost`, and `KvError` if the store cannot take the outcome now.
        """
        job = run.job
        handler = self._handlers.get(job.kind)
        try:
            if run.unread is not None:
                raise Park(self.UNREADABLE, "This version of the worker cannot read the job")
            if handler is None:
                raise Park(self.UNKNOWN_KIND, f"this worker has no handler for {job.kind}")
            await handler(run)
            if not run.is_ended:
                raise RuntimeError(f"the handler of {job.kind} returned without ending its job")
        except Again as again:
            self._log_job(logging.INFO, "job postponed", job, code=again.code)
            return await self._again(run, again.code, again.after_s), again.code
        except Park as park:
            return await self._park(run, park.code, park.detail), park.code
        except Refused as refused:
            if refused.is_passing:  # like an outage, this is not a failed attempt
                raise
            self._log_job(logging.ERROR, "job refused", job, refused)
            return await self._again(run, self.STORE_REFUSED, detail=str(refused)), self.STORE_REFUSED
        except (JobLost, KvError):
            raise
        except (Exception, asyncio.CancelledError) as error:
            task = asyncio.current_task()
            # If nobody has cancelled this task, the handler has awaited something that was cancelled.
            # `cancelling` alone proves nothing: a task group of the handler that has failed may leave it set.
            if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
                raise
            self._log_job(logging.ERROR, "job failed", job, error)
            return await self._again(run, self.INTERNAL, detail=self.describe(error)), self.INTERNAL
        return Ending.FINISHED, ""

    async def _again(self, run: JobRun, code: str, after_s: float | None = None, detail: str = "") -> Ending:
        """Schedule the next attempt. If this was the last one, park the job."""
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
        await run._end((), [queue.write(later)])
        return Ending.RETRIED

    async def _park(self, run: JobRun, code: str, detail: str) -> Ending:
        """Leave the job to a person. If the writes of `also_parked` keep failing, that counts as a failed attempt.
        After the last one, the job is parked alone."""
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
                if refused.is_passing:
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
        """Return the comparisons and writes of `also_parked`. If it fails, return none, so that the job is parked all
        the same."""
        if self._also_parked is None:
            return [], []
        try:
            return await self._also_parked(job, code)
        except (Unavailable, OutcomeUnknown):
            raise
        except Exception as error:
            self._log_job(logging.ERROR, "parking the job alone", job, error, code=code)
            return [], []

    def _log_job(self, level: int, text: str, job: Job, error: BaseException | None = None, **fields: object) -> None:
        self.log(level, text, error, kind=job.kind, subject=job.subject, attempt=job.attempt, **fields)
