"""The high-level queue API: typed jobs, with a handler that runs as a transaction.

This wraps `Queue` and `Worker`. All jobs have the same kind, and a job's subject is its id. An index maps ids to due
times, from which the jobs' keys follow. An id that `put` issues starts with the due time instead, so that its job costs
a single write, and is indexed only when it is retried.
"""

from __future__ import annotations

import asyncio
import math
import re
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Generic, Literal, NamedTuple, TypeVar, cast

import msgspec

from kvstore.client.blocks import check_can_build_operation, check_not_in_transaction
from kvstore.client.checks.arguments import check_awaited, check_callback, check_callback_result
from kvstore.client.collections.values import ValueCodec
from kvstore.client.queue.attempts import DELAY_MAX_S, AttemptOutcome, JobRun, Park
from kvstore.client.queue.jobs import UNREADABLE, Job, Queue, position_after
from kvstore.client.queue.single_pass import SinglePassWorker
from kvstore.client.queue.store import Store
from kvstore.client.queue.upgrade import keep_moving, move_old_jobs
from kvstore.client.queue.worker import LEASE_TTL_S, STOP_TIMEOUT_S, Worker
from kvstore.client.tracing import Tracing
from kvstore.client.transactions.transaction import Transaction, open_transaction
from kvstore.protocol.errors import KvError, RecordMismatch
from kvstore.protocol.keys import QUEUES_PREFIX, Key, KeyPart, key_bytes, key_parts, tuple_spellings
from kvstore.protocol.model import VALUE_BYTES_MAX, Put, Record
from kvstore.system.cancellation import clean_up

T = TypeVar("T")

# Each handler may need a thread and an external connection. PostgreSQL allows 100 connections by default.
HANDLER_CONCURRENCY: Final = 16
# A dead letter must fit the value, the job's other fields and up to 12,000 bytes of detail in one record.
_VALUE_BYTES_MAX: Final = VALUE_BYTES_MAX - 16 * 1024
_ID_CHARS_MAX: Final = 200  # an id must fit in both a key and a dead letter
_KIND: Final = "job"
_ISSUED_ID: Final = re.compile(r"([0-9a-f]{12})[0-9a-f]{20}")  # the due time in milliseconds, and 80 random bits


@dataclass(frozen=True, slots=True)
class TypedJob(Generic[T]):
    """A job, as passed to its handler.

    `id` is the same in every attempt, so pass it to other systems as the idempotency key, unless you reuse ids for
    different work. `attempt` is the number of failed attempts so far.
    """

    id: str
    value: T
    attempt: int


@dataclass(frozen=True, slots=True)
class DeadLetter(Generic[T]):
    """A job that has failed permanently. `code` and `detail` say why, and `failed_ms` when, in milliseconds since 1970.

    `json` is the value as it is stored. If that does not match the type of the queue, `value` is None.
    """

    id: str
    value: T | None
    json: bytes
    code: str
    detail: str
    failed_ms: int


@dataclass(frozen=True, slots=True)
class JobStatus:
    """A job that has not finished, as listed by `TypedQueue.jobs`. `due_ms` is in milliseconds since 1970.

    `state` is `delayed` until the job is due. It is then `assigned` if a worker is running it or will as soon as it has
    a free slot, and otherwise `unassigned`. Running jobs are not singled out, because that would cost a write per job.

    `attempt` is the number of failed attempts. `code` and `detail` describe the last one, and may be empty.
    """

    id: str
    state: Literal["delayed", "assigned", "unassigned"]
    due_ms: int
    attempt: int
    code: str
    detail: str


class WorkCounts(NamedTuple):
    """The number of jobs that `TypedQueue.work_due` has `finished`, has `retried` (failed, and scheduled again) or has
    made `dead` letters, and the number `remaining` that were due when it returned."""

    finished: int
    retried: int
    dead: int
    remaining: int


class JobCounts(NamedTuple):
    """The number of jobs that are `due` (running, or waiting for a worker), `delayed` (scheduled for later, including
    retries) and `dead` (dead letters)."""

    due: int
    delayed: int
    dead: int


def queue_prefixes(name: str | tuple[KeyPart, ...]) -> list[bytes]:
    """Return a queue's key prefix, such as `_queue/emails/` or `_queue/("emails", 7)/`, and then its old prefixes.

    `/`, `%` and a string's leading `(` are percent-encoded, so that no two queues overlap. Raises `ValueError` or
    `TypeError` if the name is not a valid key.
    """
    key = key_bytes((name,) if isinstance(name, str) else name, "name")
    match key_parts(key):
        case ():
            raise ValueError("the name of a queue must not be an empty tuple")
        case (str(text),):
            texts = [text]
            escape_pattern = r"[%/]|^\("
        case _:
            texts = tuple_spellings(key)
            escape_pattern = r"[%/]"
    escaped_texts = [re.sub(escape_pattern, lambda match: f"%{ord(match[0]):02X}", text) for text in texts]
    return [*(b"%b%b/" % (QUEUES_PREFIX, text.encode()) for text in escaped_texts), key]


class _Queue(Queue):
    def write_with_index(self, job: Job) -> list[Put]:
        """Index a job with an issued id too, because a retry changes the due time that the id contains."""
        is_indexed = job.is_indexed or _ISSUED_ID.fullmatch(job.subject) is not None
        return super().write_with_index(msgspec.structs.replace(job, is_indexed=is_indexed))


class _Worker(Worker):
    _assumes_crash = True  # application handlers are the most likely to run out of memory
    _stores_detail = True


class _SinglePassWorker(SinglePassWorker, _Worker):
    outcomes: Counter[AttemptOutcome]

    async def attempt(self, run: JobRun) -> tuple[AttemptOutcome, str]:
        outcome, code = await super().attempt(run)
        self.outcomes[outcome] += 1
        return outcome, code


class QueueLayout(Generic[T]):
    """The key layout and value encoding of a typed queue. See `Client.queue` for the arguments."""

    def __init__(
        self, name: Key, kind: object, attempts_max: int, pause_min_s: float, pause_max_s: float, tracing: Tracing
    ) -> None:
        prefix, *self.old_prefixes = [name] if isinstance(name, bytes) else queue_prefixes(name)
        self.queue = _Queue(prefix, attempts_max=attempts_max, pause_min_s=pause_min_s, pause_max_s=pause_max_s)
        self._values: ValueCodec[T] = ValueCodec(kind)
        self._tracing = tracing

    async def move_respelled_jobs(self, store: Store) -> None:
        await move_old_jobs(store, self.old_prefixes[:-1], self.queue)  # the last prefix is that of 1.0.0

    def new_job(self, value: T, delay_s: float) -> tuple[str, Put]:
        """Return a new job's id and the operation that enqueues it. See `TypedQueue.put` for the errors."""
        job = self.build_job(None, value, delay_s)
        return job.subject, self.queue.write(job)

    def build_job(self, id: str | None, value: T, delay_s: float) -> Job:
        """Return a job with an indexed `id`, or with a newly issued one."""
        if not 0 <= delay_s <= DELAY_MAX_S:
            raise ValueError(f"delay_s must be a delay in seconds between 0 and 100 years, not {delay_s}")
        data = self._values.encode(self.queue.prefix, value)
        if len(data) > _VALUE_BYTES_MAX:
            raise ValueError(
                f"this job is {len(data)} bytes, but the limit is {_VALUE_BYTES_MAX}: store the data in separate "
                "records, and pass their keys to the job"
            )
        now = self.queue.clock_ms()
        due_ms = now + math.ceil(delay_s * 1000)
        traceparent = self._tracing.traceparent()
        is_indexed = id is not None
        subject = f"{due_ms:012x}{secrets.token_hex(10)}" if id is None else id
        return Job(_KIND, subject, due_ms, now, traceparent=traceparent, value=msgspec.Raw(data), is_indexed=is_indexed)

    def decode_value(self, key: bytes, job: Job) -> T:
        return self._values.decode(Record(key, bytes(job.value), 0, 0, 0))

    def decode_dead_letter(self, record: Record) -> DeadLetter[T]:
        parked = self.queue.read_parked(record)
        job = parked.job
        try:
            value = self.decode_value(record.key, job)
        except RecordMismatch:
            value = None
        return DeadLetter(job.subject, value, bytes(job.value), parked.code, parked.detail, parked.parked_ms)


class TypedQueue(Generic[T]):
    """A durable queue whose jobs are values of one type. `Client.queue` returns one.

        emails = kv.queue("emails", Email)
        await emails.put(Email("ada@example.com"))

        async def send(txn, job):
            await send_email(job.value, idempotency_key=job.id)
            txn.add("emails sent", 1)

        await emails.work(send)

    A job that is put in a transaction exists if and only if that transaction commits. Jobs run in no particular order.
    """

    def __init__(self, store: Store, layout: QueueLayout[T]) -> None:
        self._store = store
        self._layout = layout
        self._queue = layout.queue

    # --- enqueueing ---------------------------------------------------------------------------------------------------

    async def put(self, value: T, *, delay_s: float = 0.0) -> str:
        """Add a job that is due after `delay_s` seconds, and return its id.

        The due time comes from this machine's clock, and a worker compares it with its own.

        Raises `TypeError` if the value does not match the queue's type. Raises `ValueError` if it cannot be represented
        as JSON or exceeds 1,008 KiB, or if the delay is negative. After `OutcomeUnknown` the job may exist, so a retry
        may add a duplicate.
        """
        id, put = self._layout.new_job(value, delay_s)
        await self._store.put(put.key, put.value)
        return id

    def put_op(self, value: T, *, delay_s: float = 0.0) -> Put:
        """Return the operation that adds a job, for `txn`. See `put` for the arguments and errors.

            await kv.txn(success=[kvstore.Put("user/1", "Ada"), emails.put_op(Email("ada@example.com"))])

        The operation contains the job's id, so call this once per job.
        """
        check_can_build_operation(self._store)
        return self._layout.new_job(value, delay_s)[1]

    async def put_if_absent(self, id: str, value: T, *, delay_s: float = 0.0) -> bool:
        """Add a job with an id of your choice. Return False, and change nothing, if the id is in use.

        An id has 1 to 200 characters. It is in use while its job is waiting, running or a dead letter, and can be
        reused afterwards. Raises the same errors as `put` and `Client.run_transaction`.
        """
        return await self._store.run_transaction(lambda txn: self.within(txn).put_if_absent(id, value, delay_s=delay_s))

    async def replace(self, id: str, value: T, *, delay_s: float = 0.0) -> bool:
        """Atomically `cancel` any job with this id and add a new one. Return True if there was one to cancel.

        The new job starts with no failed attempts, after any running handler of the old one has returned.

        In a handler's transaction, its own job has already finished. To repeat a job, call
        `queue.within(txn).replace(job.id, job.value, delay_s=60)`.
        """
        return await self._store.run_transaction(lambda txn: self.within(txn).replace(id, value, delay_s=delay_s))

    async def cancel(self, id: str) -> bool:
        """Delete the job or dead letter with this id. Return False if there is none.

        A running handler is not interrupted, but its transaction writes nothing, and it is not retried.
        """
        return await self._store.run_transaction(lambda txn: self.within(txn).cancel(id))

    def within(self, txn: Transaction) -> QueueInTransaction[T]:
        """Return a view of the queue bound to `txn`: `emails.within(txn).put(Email("ada@example.com"))`."""
        return QueueInTransaction(self._layout, txn)

    # --- processing ---------------------------------------------------------------------------------------------------

    async def work(
        self,
        handler: Callable[[Transaction, TypedJob[T]], Awaitable[object]],
        *,
        at_once: int = HANDLER_CONCURRENCY,
        lease_s: float = LEASE_TTL_S,
        stop_s: float = STOP_TIMEOUT_S,
    ) -> None:
        """Call `handler(txn, job)` for each job until cancelled, waiting out any outage of the store.

        The handler is the body of a transaction, as in `run_transaction`. Because its commit also deletes the job,
        whatever it writes through `txn` takes effect exactly once. Other side effects must be idempotent, because they
        may happen again: after a conflict, or if a worker dies.

        If the handler raises an exception, nothing is written, and the job is retried with exponential backoff. After
        the last attempt it becomes a dead letter. Raise `Again` to choose the delay, or `Park` to skip all further
        retries. A job that does not match the type of the queue becomes a dead letter with the code `record_mismatch`.

        Repeated conflicts count as a failed attempt, with the code `conflict`. After a crash, the jobs that were
        running are retried one at a time. Only a crash during such a run counts as a failed attempt, with the code
        `interrupted`, so a job that kills its workers does not take other jobs with it. It becomes a dead letter after
        up to three more crashes than `attempts_max`. The process's other queues wait during these runs.

        If the store is unavailable, running jobs are interrupted and restarted later, which is not a failed attempt.
        Retries stay with the same worker, so stop a worker whose machine cannot reach a system that its jobs need. To
        avoid conflicts, do slow work first, and read busy records last.

        `KeyboardInterrupt` in a handler stops the worker, whereas `SystemExit` is a failed attempt. A `signal.signal`
        handler that calls `sys.exit()` may therefore only fail the job that it interrupts: use
        `loop.add_signal_handler` instead. In a task that the handler starts, `sys.exit()` stops the event loop if your
        program has set its own task factory. Forked children inherit your own SIGTERM handler and may then ignore
        `terminate()`, so start them with `multiprocessing.get_context("spawn")`.

        - `at_once`: at most this many handlers run at the same time. Each must enforce its own timeouts.
        - `lease_s`: if this worker dies, others take over its jobs after this many seconds.
        - `stop_s`: after a cancellation or SIGTERM, running jobs get this many seconds to finish.

        Raises `Refused` (`access_denied`) on startup if the access key lacks permission to use the queue. In the block
        of a lock or an election, raises `ConditionFailed` when a write finds that the lock was lost.

        Up to 16 workers share the jobs, in any number of processes. Additional workers stand by. Failures are logged to
        `kvstore.queue`.
        """
        handlers = self._wrap_handler(handler)
        worker = _Worker(self._store, self._queue, handlers, at_once=at_once, lease_s=lease_s, stop_s=stop_s)
        await self._run_worker(worker)

    async def work_due(
        self,
        handler: Callable[[Transaction, TypedJob[T]], Awaitable[object]],
        *,
        at_once: int = HANDLER_CONCURRENCY,
        lease_s: float = LEASE_TTL_S,
        stop_s: float = STOP_TIMEOUT_S,
    ) -> WorkCounts:
        """Like `work`, but attempt each job that is due now once, and return the outcomes. Use it in tests or cron.

            assert await emails.work_due(send) == (1, 0, 0, 0)  # finished, retried, dead, remaining

        A handler's exception is counted and logged, but not raised. `jobs` and `dead_letters` show it.

        Retries, and jobs that are added or become due meanwhile, are left for the next call. So are interrupted jobs,
        and those of another worker, including one that died less than its `lease_s` ago. All count as `remaining` if
        they are due. A worker that starts during this call waits for it to return.

        Raises `Unavailable` or `OutcomeUnknown` instead of waiting out an outage of the store.
        """
        handlers = self._wrap_handler(handler)
        worker = _SinglePassWorker(self._store, self._queue, handlers, at_once=at_once, lease_s=lease_s, stop_s=stop_s)
        outcomes = worker.outcomes = Counter()
        await move_old_jobs(self._store, self._layout.old_prefixes, self._queue)
        await worker.run()
        return WorkCounts(
            finished=outcomes[AttemptOutcome.FINISHED],
            retried=outcomes[AttemptOutcome.RETRIED],
            dead=outcomes[AttemptOutcome.PARKED],
            remaining=(await self.counts()).due,
        )

    def _wrap_handler(
        self, handler: Callable[[Transaction, TypedJob[T]], Awaitable[object]]
    ) -> dict[str, Callable[[JobRun], Awaitable[None]]]:
        check_callback("handler", handler, awaited=True)
        check_not_in_transaction(self._store, "a worker commits each job regardless of the enclosing transaction")

        async def handle(run: JobRun) -> None:
            async def body(txn: Transaction) -> None:
                try:  # decode on every retry, because the handler may mutate the value
                    value = self._layout.decode_value(run.key, run.job)
                except RecordMismatch as mismatch:
                    raise Park(mismatch.code, mismatch.message) from mismatch
                result = handler(txn, TypedJob(run.job.subject, value, run.job.attempt))
                check_callback_result("handler", result, awaited=True)
                returned = await result
                check_awaited("handler", returned)
                check_callback_result("handler", returned)

            await run._end_in_transaction(self._store, body)

        return {_KIND: handle}

    async def _run_worker(self, worker: Worker) -> None:
        if not self._layout.old_prefixes:  # the name is bytes
            return await worker.run()
        try:
            await self._store.delete(self._queue.prefix)  # a no-op that checks both read and write permission
        except KvError as error:
            if error.code == "access_denied":  # the worker logs and retries all other errors
                raise
        migration = asyncio.create_task(keep_moving(self._store, self._layout.old_prefixes, self._queue, worker))
        try:
            await worker.run()
        finally:
            migration.cancel()
            await clean_up(asyncio.wait([migration]))

    # --- administration -----------------------------------------------------------------------------------------------

    async def counts(self) -> JobCounts:
        """Count the jobs in one snapshot. This takes time proportional to their number."""
        store = self._store
        queue = self._queue
        await self._layout.move_respelled_jobs(store)
        dead_letters = await store.range(prefix=queue.parked_prefix, count_only=True)
        revision = 0 if open_transaction(store) else dead_letters.revision  # a revision would leave the transaction
        due_end = position_after(queue.clock_ms())
        due_count = 0
        for prefix in queue.partition_prefixes:
            due_count += (await store.range(prefix, prefix + due_end, revision=revision, count_only=True)).count
        jobs = await store.range(prefix=queue.jobs_prefix, revision=revision, count_only=True)
        if not dead_letters.revision:  # the store was empty, and the reads at revision 0 may have seen later writes
            return JobCounts(0, 0, 0)
        return JobCounts(due_count, jobs.count - due_count, dead_letters.count)

    async def jobs(self) -> AsyncIterator[JobStatus]:
        """Yield the jobs in one snapshot, except for dead letters, sorted by due time. They are read in pages."""
        queue = self._queue
        await self._layout.move_respelled_jobs(self._store)
        workers = await self._store.range(prefix=queue.workers_prefix)
        worker_keys = {record.key for record in workers.records}
        now_ms = queue.clock_ms()
        async for record in queue.scan(self._store, revision=0 if open_transaction(self._store) else workers.revision):
            if (job := queue.read(record)) is None:
                job = queue.read_key(record)
                code = UNREADABLE
            else:
                code = job.code if job.attempt else ""  # a requeued dead letter still has an old code
            has_worker = queue.owner_key(queue.partition_of(record)) in worker_keys
            state: Literal["delayed", "assigned", "unassigned"] = "assigned" if has_worker else "unassigned"
            if job.due_ms > now_ms:
                state = "delayed"
            yield JobStatus(job.subject, state, job.due_ms, job.attempt, code, job.detail)

    async def dead_letters(self) -> AsyncIterator[DeadLetter[T]]:
        """Yield the jobs that have failed permanently, sorted by id. They are kept until `retry` or `drop`."""
        await self._layout.move_respelled_jobs(self._store)
        async for record in self._store.scan(prefix=self._queue.parked_prefix):
            yield self._layout.decode_dead_letter(record)

    async def retry(self, id: str) -> bool:
        """Requeue a dead letter and reset its attempt count. Return False if it does not exist or is damaged."""
        check_not_in_transaction(self._store)
        record = await self._store.get(await self._parked_key(id))
        change = None if record is None else self._queue.unpark(record)
        return change is not None and (await self._store.txn(*change[1:])).succeeded

    async def drop(self, id: str) -> bool:
        """Delete a dead letter. Return False if there is none with this id."""
        return (await self._store.delete(await self._parked_key(id))).deleted > 0

    async def _parked_key(self, id: str) -> bytes:
        if not isinstance(id, str):
            raise TypeError(f"id must be the `id` of a dead letter, not {type(id).__name__}")
        await self._layout.move_respelled_jobs(self._store)
        return self._queue.parked_key(_KIND, id)


class QueueInTransaction(Generic[T]):
    """A queue bound to a transaction, returned by `TypedQueue.within`."""

    def __init__(self, layout: QueueLayout[T], txn: Transaction) -> None:
        self._layout = layout
        self._txn = txn

    def put(self, value: T, *, delay_s: float = 0.0) -> str:
        """Add a job on commit, and return its id. The delay counts from now. See `TypedQueue.put`."""
        id, put = self._layout.new_job(value, delay_s)
        self._txn.put(put.key, put.value)
        return id

    async def put_if_absent(self, id: str, value: T, *, delay_s: float = 0.0) -> bool:
        """Add a job on commit, unless its id is in use. See `TypedQueue.put_if_absent`."""
        job = self._layout.build_job(id, value, delay_s)
        if await self._find(id):
            return False
        self._write(job)
        return True

    async def replace(self, id: str, value: T, *, delay_s: float = 0.0) -> bool:
        """Add or replace a job on commit. See `TypedQueue.replace`."""
        job = self._layout.build_job(id, value, delay_s)
        existed = await self.cancel(id)
        self._write(job)
        return existed

    async def cancel(self, id: str) -> bool:
        """Delete a job on commit. See `TypedQueue.cancel`."""
        keys = await self._find(id)
        for key in (*keys, self._layout.queue.index_key(_KIND, id)):
            self._txn.delete(key)
        return bool(keys)

    async def _find(self, id: str) -> list[bytes]:
        """Return the keys of any job or dead letter with this id."""
        if not isinstance(id, str):
            raise TypeError(f"id must be a string, not {type(id).__name__}")
        if not 1 <= len(id) <= _ID_CHARS_MAX:
            raise ValueError(f"id must have 1 to {_ID_CHARS_MAX} characters, not {len(id)}")
        await self._layout.move_respelled_jobs(cast(Store, self._txn._client))
        queue = self._layout.queue
        keys = [queue.parked_key(_KIND, id)]
        # A stored index entry may have outlived its job, so only the job's own record counts.
        if (entry := await self._txn.get(queue.index_key(_KIND, id))) is not None:
            keys.append(queue.key(_KIND, id, int(entry.value)))
        if issued := _ISSUED_ID.fullmatch(id):
            keys.append(queue.key(_KIND, id, int(issued[1], 16)))
        return [record.key for record in await self._txn.get_many(keys) if record is not None]

    def _write(self, job: Job) -> None:
        for put in self._layout.queue.write_with_index(job):
            self._txn.put(put.key, put.value)
