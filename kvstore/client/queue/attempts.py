"""A single attempt at a job, and the transaction that records its outcome.

That transaction is fenced: it commits only if the worker still owns the partition and the job is unchanged. A worker
that has lost its lease therefore cannot write anything.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from typing import Final

from kvstore.client.blocks import Outside
from kvstore.client.queue.jobs import Job, Queue
from kvstore.client.queue.store import Store
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import HANDSHAKE_CODES, ConditionFailed, Conflict, KvError, Refused
from kvstore.protocol.model import Compare, Delete, Operation, Put, Record, TxnResult, unchanged

# In-flight result operations per worker. The store applies this many in about 0.2 s.
_OPERATIONS_MAX: Final = 8192
INTERRUPTED: Final = "interrupted"
CONFLICT_CODES: Final = ("conflict", "revision_compacted")


def affects_all_workers(error: Refused) -> bool:
    """Return whether `error` amounts to an outage, such as a full store, and should not count as a failed attempt.

    Handshake errors are excluded, because they may come from the handler's own connection to another cluster. If they
    come from the worker's connection, the attempt cannot be recorded anyway.
    """
    return error.is_transient and error.code not in HANDSHAKE_CODES


# An attempt fails after this many conflicts, matching the default of `run_transaction`.
_CONFLICTS_MAX: Final = 32
# Slow handlers get fewer retries, because each one repeats external calls and blocks other writers with its intent.
_SLOW_HANDLER_CONFLICTS_MAX: Final = 3
_SLOW_HANDLER_THRESHOLD_S: Final = 1.0  # total time across all calls of the handler
DELAY_MAX_S: Final = 100 * 365 * 24 * 3600  # a longer delay is a mistake, such as a timestamp in milliseconds
_CODE_CHARS_MAX: Final = 100  # a dead letter contains two codes, and must still fit in one record


class AttemptOutcome(StrEnum):
    """The outcome of an attempt. `DROPPED` applies only to jobs with `once` set."""

    FINISHED = "finished"
    RETRIED = "retried"
    PARKED = "parked"
    DROPPED = "dropped"


class Again(Exception):
    """Raised by a handler to retry the job after `after_s` or the usual backoff. `code` identifies the reason.

    Raises `TypeError` if `code` is not a string, and `ValueError` if `after_s` exceeds 100 years.
    """

    def __init__(self, code: str, after_s: float | None = None) -> None:
        super().__init__(code)
        if after_s is not None and not -DELAY_MAX_S <= after_s <= DELAY_MAX_S:
            raise ValueError(f"after_s must be in seconds and at most 100 years, not {after_s}")
        self.code = _sanitize("code", code)[:_CODE_CHARS_MAX]
        self.after_s = after_s and max(after_s, 0.0)


class Park(Exception):
    """Raised by a handler to dead-letter the job without further retries.

    Raises `TypeError` if `code` or `detail` is not a string.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = _sanitize("code", code)[:_CODE_CHARS_MAX]
        self.detail = _sanitize("detail", detail)


def _sanitize(name: str, text: str) -> str:
    """Replace characters that UTF-8 cannot encode, so that the job can be stored and read back."""
    if not isinstance(text, str):
        raise TypeError(f"{name} must be a string, not {type(text).__name__}")
    return text.encode(errors="replace").decode()


class JobLost(Exception):
    """The job was cancelled, replaced or reassigned, and nothing was written. Handlers should let this propagate."""


class ResultWriter:
    """Sends result transactions in order, limiting the number of operations in flight.

    The store applies each access key's writes in order. Without a limit, a thousand large results would delay all other
    writes made with that key, including the keep-alives of the worker's lease.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._capacity = _OPERATIONS_MAX
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()  # empty while there is capacity

    async def txn(self, compare: Sequence[Compare], success: Sequence[Operation] = ()) -> TxnResult:
        operation_count = 1 + len(success)
        ready = None
        if self._capacity > 0:
            self._capacity -= operation_count
        else:
            ready = asyncio.get_running_loop().create_future()
            self._waiting.append((operation_count, ready))
        try:
            if ready is not None:
                await ready
            return await self._store.txn(compare, success)
        finally:
            if ready is None or not ready.cancelled():
                self._release(operation_count)

    def _release(self, operation_count: int) -> None:
        self._capacity += operation_count
        while self._waiting and self._capacity > 0:
            waiter_count, ready = self._waiting.popleft()
            if not ready.cancelled():
                self._capacity -= waiter_count
                ready.set_result(None)


class JobRun:
    """One attempt at `job`, as passed to its handler.

    `fence` is the condition that the worker owns the partition. `key` and `revision` identify the record. If it cannot
    be decoded, `unread` contains its raw bytes, and no handler is called.
    """

    __slots__ = (
        "_conflicts", "_fence", "_has_crashed", "_is_cancelled", "_mark", "_queue", "_store",
        "is_ended", "job", "key", "revision", "unread",
    )  # fmt: skip

    def __init__(self, store: Store | ResultWriter, queue: Queue, record: Record, fence: Compare) -> None:
        self._store = store
        self._queue = queue
        self.key = record.key
        self._fence = fence
        self._mark: Put | None = None  # set by `suspects.py`, as is `_has_crashed`
        self._has_crashed = False  # a previous worker died while running this attempt in isolation
        self._is_cancelled = False
        self._conflicts = 0
        self.revision = record.mod_revision
        self.is_ended = False
        self.unread: bytes | None = None
        job = queue.read(record)
        if job is None:
            job = queue.read_key(record)
            self.unread = record.value
        self.job: Job = job

    async def finish(self, compare: Sequence[Compare] = (), success: Sequence[Operation] = ()) -> bool:
        """Atomically apply `success`, and delete the job and any dead letter with its kind and subject.

        Returns False without writing if a condition in `compare` fails, in which case the handler should read again and
        retry. The 32nd such failure raises `Conflict`, which fails the attempt. Also raises `JobLost` and the errors of
        `Client.txn`.
        """
        if await self._end(compare, (Delete(self._queue.parked_key(self.job.kind, self.job.subject)), *success)):
            return True
        self._conflicts += 1
        if self._conflicts >= _CONFLICTS_MAX:
            raise Conflict(f"could not finish this job after {self._conflicts} conflicts with other writers")
        return False

    async def _write_mark(self, mark: Put) -> None:
        """Record that this attempt has started. Raises `Again` if it has already crashed a worker."""
        if self._has_crashed:
            raise Again(INTERRUPTED)
        try:
            result = await self._store.txn((self._fence, unchanged(self.key, self.revision)), [mark])
        except Refused as error:
            if error.code != "quota_exceeded":  # in a full store, run unmarked: the job may free space
                raise
        else:
            if not result.succeeded:
                raise JobLost(f"{self.job.kind} {self.job.subject}")

    async def _end_in_transaction(self, store: Store, body: Callable[[Transaction], Awaitable[None]]) -> None:
        """Run `body` in a transaction that also deletes the job. Raises `JobLost` or `Conflict`."""
        ownership = (self._fence, unchanged(self.key, self.revision))
        time = asyncio.get_running_loop().time
        call_count = 0
        elapsed_s = 0.0

        async def run_and_delete_job(txn: Transaction) -> None:
            nonlocal call_count, elapsed_s
            if call_count:
                with Outside():
                    if not await store.txn(ownership):  # lost while waiting for this retry
                        raise JobLost(f"{self.job.kind} {self.job.subject}")
            call_count += 1
            started_at = time()
            for key in self._keys_to_delete():
                txn.delete(key)
            try:
                await body(txn)
            except KvError as error:
                # Only a failure of the transaction's own reads indicates an outage. Other errors, such as a held lock
                # or another cluster being unavailable, must fail the attempt, or a few such jobs could occupy all of
                # the worker's slots indefinitely.
                is_permanent = isinstance(error, Refused) and not error.is_transient
                # The handler's own failed condition must not be mistaken for the loss of the job.
                if error in txn._snapshot.errors or (is_permanent and not isinstance(error, ConditionFailed)):
                    raise
                raise RuntimeError(f"the handler raised {type(error).__name__}: {error}") from error
            finally:
                elapsed_s += time() - started_at

        while not self.is_ended:
            try:
                await store.run_transaction(run_and_delete_job, compare=ownership, attempts=_SLOW_HANDLER_CONFLICTS_MAX)
                self.is_ended = True
            except ConditionFailed as error:
                if error.key:  # a lock that encloses the whole worker
                    raise
                raise JobLost(f"{self.job.kind} {self.job.subject}") from None
            except Refused as error:
                calls_max = _CONFLICTS_MAX if elapsed_s < _SLOW_HANDLER_THRESHOLD_S else _SLOW_HANDLER_CONFLICTS_MAX
                if error.code not in CONFLICT_CODES or call_count >= calls_max:
                    raise

    def _keys_to_delete(self) -> list[bytes]:
        keys = [self.key]
        if self.job.is_indexed:
            keys.append(self._queue.index_key(self.job.kind, self.job.subject))
        if self._mark is not None:
            keys.append(self._mark.key)
        return keys

    async def _end(self, compare: Sequence[Compare], success: Sequence[Operation]) -> bool:
        ownership = (self._fence, unchanged(self.key, self.revision))
        # A transaction cannot both put and delete a key, and `success` may enqueue a new job under the same key.
        for key in self._keys_to_delete():
            if not any(type(operation) is Put and operation.key == key for operation in success):
                success = (Delete(key), *success)
        if (await self._store.txn((*ownership, *compare), success)).succeeded:
            self.is_ended = True
            return True
        # Failures are rare, so diagnosing them with a second request keeps the common case cheap.
        if compare and (await self._store.txn(ownership)).succeeded:
            return False
        raise JobLost(f"{self.job.kind} {self.job.subject}")
