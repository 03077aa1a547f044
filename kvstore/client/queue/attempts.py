"""An attempt at a job, and the one transaction that ends it.

This transaction compares that the worker still owns the job's partition, and that the job is unchanged. So a worker
that has lost its lease can change nothing.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from typing import Final

from kvstore.client.queue.jobs import Job, Queue
from kvstore.client.queue.store import Store
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import HANDSHAKE_CODES, Conflict, KvError, Refused
from kvstore.protocol.model import Compare, Delete, Operation, Put, Record, TxnResult, unchanged

# Of the results that one worker has under way. The store applies them in about 0.2 s.
_OPERATIONS_MAX: Final = 8192
INTERRUPTED: Final = "interrupted"
CONFLICTS: Final = ("conflict", "revision_compacted")  # the codes of a transaction that others have overtaken


def affects_all_workers(refused: Refused) -> bool:
    """Return whether a refusal is like an outage of the store, as when it is full, and so is not a failed attempt.

    A refused connection is not: it may be the handler's own, to another cluster. If it is the worker's, the attempt
    cannot be recorded anyway.
    """
    return refused.is_transient and refused.code not in HANDSHAKE_CODES


# An attempt fails after this many conflicts. That is as often as `run_transaction` tries by default.
_CONFLICTS_MAX: Final = 32
# A slow handler gets fewer, because it calls other systems each time, and other writers wait for its write intents.
_SLOW_CONFLICTS_MAX: Final = 3
_SLOW_S: Final = 1.0  # all calls of the handler together
DELAY_MAX_S: Final = 100 * 365 * 24 * 3600  # a longer delay is a mistake, such as a time in milliseconds
_CODE_CHARS_MAX: Final = 100  # a job and its dead letter have a code each, and must still fit into a record


class Ending(StrEnum):
    """The outcome of an attempt. Only a job with `once` is dropped."""

    FINISHED = "finished"
    RETRIED = "retried"
    PARKED = "parked"
    DROPPED = "dropped"


class Again(Exception):
    """Raised by a handler: retry the job, after `after_s` or the usual backoff. `code` identifies the reason.

    Raises `TypeError` if `code` is not text, and `ValueError` unless `after_s` is at most 100 years.
    """

    def __init__(self, code: str, after_s: float | None = None) -> None:
        super().__init__(code)
        if after_s is not None and not -DELAY_MAX_S <= after_s <= DELAY_MAX_S:
            raise ValueError(f"after_s must be seconds from now, at most 100 years, not {after_s}")
        self.code = _storable("code", code)[:_CODE_CHARS_MAX]
        self.after_s = after_s and max(after_s, 0.0)


class Park(Exception):
    """Raised by a handler: no retry will help, so the job becomes a dead letter.

    Raises `TypeError` if `code` or `detail` is not text.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = _storable("code", code)[:_CODE_CHARS_MAX]
        self.detail = _storable("detail", detail)


def _storable(name: str, text: str) -> str:
    """Return text that a job's record can hold. With anything else, the job could not be stored or read again."""
    if not isinstance(text, str):
        raise TypeError(f"{name} must be text, not {type(text).__name__}")
    return text.encode(errors="replace").decode()


class JobLost(Exception):
    """The job was cancelled or replaced, or it belongs to another worker now. Nothing was changed. A handler lets this
    exception pass."""


class Results:
    """Sends the transactions that end attempts, in order. It limits the operations that are under way.

    The store applies the writes of one access key in order. So a thousand large results would hold up the keep-alive
    of the worker's lease until the lease has expired, and all other writes with this key as well.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._free = _OPERATIONS_MAX
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()  # empty while there is room

    async def txn(self, compare: Sequence[Compare], success: Sequence[Operation] = ()) -> TxnResult:
        """Wait for room, and then call `Client.txn`."""
        operations, ready = 1 + len(success), None
        if self._free > 0:
            self._free -= operations
        else:
            ready = asyncio.get_running_loop().create_future()
            self._waiting.append((operations, ready))
        try:
            if ready is not None:
                await ready
            return await self._store.txn(compare, success)
        finally:
            if ready is None or not ready.cancelled():
                self._release(operations)

    def _release(self, operations: int) -> None:
        self._free += operations
        while self._waiting and self._free > 0:
            wanted, ready = self._waiting.popleft()
            if not ready.cancelled():
                self._free -= wanted
                ready.set_result(None)


class JobRun:
    """One attempt at `job`. A worker makes it for the handler. `fence` holds while the worker owns the job's partition.

    `key` is that of the job's record, and `revision` that of the transaction that wrote it. `unread` has the bytes of
    a job that cannot be read; no handler gets such a job.
    """

    __slots__ = (
        "_conflicts", "_fence", "_has_crashed", "_is_cut_off", "_mark", "_queue", "_store",
        "is_ended", "job", "key", "revision", "unread",
    )  # fmt: skip

    def __init__(self, store: Store | Results, queue: Queue, record: Record, fence: Compare) -> None:
        self._store = store
        self._queue = queue
        self.key = record.key
        self._fence = fence
        self._mark: Put | None = None  # `suspects.py` decides this, and `_has_crashed`
        self._has_crashed = False  # an earlier worker has died in this attempt, while it ran alone
        self._is_cut_off = False  # the worker has cancelled the handler
        self._conflicts = 0
        self.revision = record.mod_revision
        self.is_ended = False
        self.unread: bytes | None = None
        job = queue.read(record)
        if job is None:
            due, kind, subject = queue.cursor_of(record).decode(errors="replace").split("/", 2)
            job, self.unread = Job(kind, subject, int(due), int(due)), record.value
        self.job: Job = job

    async def finish(self, compare: Sequence[Compare] = (), success: Sequence[Operation] = ()) -> bool:
        """Delete the job and any dead letter of its kind and subject, and write `success`, in one transaction.

        Return False if one of `compare` does not hold. Then nothing has changed: read and decide again. The 32nd time,
        this raises `Conflict`, which fails the attempt. Also raises `JobLost`, and the errors of `Client.txn`.
        """
        if await self._end(compare, (Delete(self._queue.parked_key(self.job.kind, self.job.subject)), *success)):
            return True
        self._conflicts += 1
        if self._conflicts >= _CONFLICTS_MAX:
            raise Conflict(f"other writers were faster in each of {self._conflicts} tries to finish this job")
        return False

    async def _write_mark(self, mark: Put) -> None:
        """Note in the store that this attempt begins. Raises `Again` if it has begun before, and has killed its worker.
        Raises `JobLost`."""
        if self._has_crashed:
            raise Again(INTERRUPTED)
        try:
            marked = await self._store.txn((self._fence, unchanged(self.key, self.revision)), [mark])
        except Refused as refused:
            if refused.code != "quota_exceeded":  # the job may make room, so it runs without a mark
                raise
        else:
            if not marked.succeeded:
                raise JobLost(f"{self.job.kind} {self.job.subject}")

    async def _end_in_transaction(self, store: Store, body: Callable[[Transaction], Awaitable[None]]) -> None:
        """Run `body` with `run_transaction`, whose commit also ends the job. Raises `JobLost`, and `Conflict` after
        repeated conflicts."""
        ours, time = (self._fence, unchanged(self.key, self.revision)), asyncio.get_running_loop().time
        calls, spent_s = 0, 0.0

        async def with_the_end(txn: Transaction) -> None:
            nonlocal calls, spent_s
            if calls and not (await store.txn(ours)).succeeded:  # that was the conflict
                raise JobLost(f"{self.job.kind} {self.job.subject}")
            calls, began_s = calls + 1, time()
            txn._conditions += ours
            for key in self._keys_to_delete():
                txn.delete(key)
            try:
                await body(txn)
            except KvError as error:
                # Only the transaction's own reads prove an outage. A lock that is held, or another cluster that is
                # unavailable, must count as a failure. Otherwise a few such jobs would keep all places of the worker
                # for ever.
                if error is txn._read_error or (isinstance(error, Refused) and not error.is_transient):
                    raise
                raise RuntimeError(f"the handler raised {type(error).__name__}: {error}") from error
            finally:
                spent_s += time() - began_s

        while not self.is_ended:
            try:
                await store.run_transaction(with_the_end, attempts=_SLOW_CONFLICTS_MAX)
                self.is_ended = True
            except Refused as refused:
                calls_max = _CONFLICTS_MAX if spent_s < _SLOW_S else _SLOW_CONFLICTS_MAX
                if refused.code not in CONFLICTS or calls >= calls_max:
                    raise

    def _keys_to_delete(self) -> list[bytes]:
        keys = [self.key]
        if self.job.is_indexed:
            keys.append(self._queue.index_key(self.job.kind, self.job.subject))
        if self._mark is not None:
            keys.append(self._mark.key)
        return keys

    async def _end(self, compare: Sequence[Compare], success: Sequence[Operation]) -> bool:
        ours = (self._fence, unchanged(self.key, self.revision))
        # A transaction must not both put and delete a key. `success` may put a new job with the key of this one.
        for key in self._keys_to_delete():
            if not any(type(operation) is Put and operation.key == key for operation in success):
                success = (Delete(key), *success)
        if (await self._store.txn((*ours, *compare), success)).succeeded:
            self.is_ended = True
            return True
        # A failure is rare. So a second request asks for its reason, and the first one is cheaper.
        if compare and (await self._store.txn(ours)).succeeded:
            return False
        raise JobLost(f"{self.job.kind} {self.job.subject}")
