"""Optimistic transactions: read from an MVCC snapshot, buffer the writes, and validate the reads on commit.

- The first read to complete is linearizable, and fixes the snapshot revision R for all others. A concurrent read that
  saw another revision is repeated at R.
- Reads may overlap each other, but not a write or the commit, because the task that is reading may be about to act on
  a value that the write replaces.
- Tasks and threads that share the transaction must not write what they derived from a stale read (`sharing.py`).
- Reads see the transaction's own writes, except appends, whose keys are assigned on commit.
- The commit checks that the read set is unchanged since R. Each key must still have the same `mod_revision` (0 if
  absent). Each range must contain the same number of records and none newer than R, which detects inserts, updates and
  deletes, and so prevents phantoms. A range read with a limit is validated only as far as it was read.
- The commit also checks what the body read through the client instead of the transaction (`plain_reads.py`).
- Committed transactions are therefore strictly serializable, in commit order.
- A read-only transaction needs no commit, because all its reads come from one linearizable snapshot. If it has
  conditions, or plain reads that do not match the snapshot, one more read checks them together with the read set.
- No writes are sent before the commit, so an abandoned transaction leaves no trace.

This is backward validation, as in Kung and Robinson, "On Optimistic Methods for Concurrency Control" (1981). Validation
is atomic with the writes, as in FoundationDB's resolvers.

A commit uses one condition per key read, two per range, and one operation per key written, up to 16,384 in total. The
server scans each range twice, within the `model.SCANNED_MAX` limit, so ranges totalling more than 50,000 records or 32
MiB fail with `range_too_large`. For a contended counter, use `add` without reading the key, which needs no condition
and never conflicts.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterable
from types import TracebackType
from typing import Never, NoReturn, overload

from msgspec.structs import replace

from kvstore.client.blocks import Block, enclosing
from kvstore.client.checks.arguments import (
    check_int,
    check_limit,
    default_record,
    encode_delete_prefix,
    encode_keys,
    resolve_lease,
    resolve_range,
)
from kvstore.client.checks.async_with import AsyncOnlyContext
from kvstore.client.transactions.buffered_entries import BufferedEntries
from kvstore.client.transactions.plain_reads import PLAIN_READ_ADVICE, PlainReads, Seen
from kvstore.client.transactions.sharing import Sharing
from kvstore.protocol.counter import apply_add, combine, rejected_sum
from kvstore.protocol.errors import ConditionFailed, Conflict, InternalError, KvError, Refused
from kvstore.protocol.indexes import source_range
from kvstore.protocol.keys import Key, Value, key_bytes, show_key
from kvstore.protocol.limits import payload_bytes, request_too_large
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    REQUEST_BYTES_MAX,
    TXN_OPERATIONS_MAX,
    Add,
    Append,
    Compare,
    Delete,
    Operation,
    Put,
    Range,
    RangeResult,
    ReadIndex,
    Record,
    Txn,
    TxnResult,
    append_key,
    in_range,
    key_after,
    unchanged,
    unnamed_end_error,
)
from kvstore.system.cancellation import clean_up

Read = Callable[[Range | ReadIndex, "float | None"], Awaitable[RangeResult]]
Commit = Callable[[Txn, "float | None"], Awaitable[TxnResult]]
FindChanged = Callable[[list[Compare], "float | None"], Awaitable["bytes | None"]]

_CONCURRENT_READS_MAX = 1024  # each has its own timeout, which must not run out while it is queued
_PENDING_READ = (
    "this transaction wrote or ended while one of its reads was pending or cancelled, so nothing will be written: wait "
    "for all reads, and then write from one task or thread"
)


class _PendingReads:
    """Counts the reads that are in progress, each in a `with` block, and notices cancelled ones."""

    __slots__ = ("entries", "follow_a_write", "was_interrupted")

    def __init__(self) -> None:
        self.entries: list[None] = []  # a counter that threads can change atomically
        self.follow_a_write = False  # excludes the writes of `_start_with_deletes`
        self.was_interrupted = False

    def __enter__(self) -> None:
        self.entries.append(None)

    def __exit__(self, exc_type: object, error: BaseException | None, traceback: object) -> None:
        self.entries.pop()
        if self.follow_a_write and isinstance(error, asyncio.CancelledError):
            self.was_interrupted = True  # a `TaskGroup` or a timeout may have stopped a helper between two writes


class Transaction(AsyncOnlyContext):
    """One attempt at an optimistic transaction, returned by `Client.transaction` for an `async with` block.

    Reads may run concurrently, and helpers may write one after another from other tasks or threads. A race raises
    `RuntimeError`, and the transaction then writes nothing. That includes a write after another task or thread has
    changed what the writer read, a write or commit while a read is pending, and a cancelled read that follows a write.
    After the block, only `revision`, `result` and `conflicted` can be used.
    """

    __slots__ = (
        "__weakref__",
        "_adds",
        "_appends",
        "_blind_spots",
        "_block",
        "_buffered_entries",
        "_client",
        "_commit",
        "_conditions",
        "_duration_s",
        "_enclosing",
        "_find_changed",
        "_first_read_at",
        "_kept_locks",
        "_lock",
        "_lock_conditions",
        "_pending_reads",
        "_plain_reads",
        "_point_reads",
        "_race",
        "_range_records",
        "_ranges",
        "_read",
        "_read_errors",
        "_sharing",
        "_size_bytes",
        "_snapshot",
        "_state",
        "_timeout",
        "_writes",
        "conflicted",
        "result",
    )

    def __init__(
        self,
        read: Read,
        commit: Commit,
        timeout: float | None,
        find_changed: FindChanged | None = None,
        conditions: tuple[Compare, ...] = (),
        client: object = None,
    ) -> None:
        """Create a transaction of `client`. `find_changed` identifies the key to report in a `Conflict`."""
        self._client = client
        self._lock = threading.RLock()  # threads may share the transaction
        self._find_changed = find_changed
        self._read = read
        self._read_errors: list[KvError] = []
        self._pending_reads = _PendingReads()
        self._race = ""  # why nothing may be written, if the body has raced
        self._commit = commit
        self._timeout = timeout
        self._snapshot: int | None = None
        self._state = "new"
        self._point_reads: dict[bytes, Record | None] = {}  # validated key by key
        self._range_records: dict[bytes, Record] = {}  # validated through their ranges
        self._ranges: dict[Seen, None] = {}
        self._buffered_entries: dict[bytes, BufferedEntries] = {}  # for each index that was read
        self._plain_reads = PlainReads()
        self._blind_spots: set[tuple[bytes, bytes | None]] = set()  # plain reads that missed a buffered write
        self._first_read_at: float | None = None
        self._duration_s = 0.0  # from the first read to the commit
        self._lock_conditions: list[Compare] = []  # see `inner_locks.py`
        self._kept_locks: dict[asyncio.Task[None], asyncio.Event] = {}  # each task releases one once its event is set
        self._conditions = conditions
        self._writes: dict[bytes, Put | Add | Delete] = {}
        self._adds: dict[bytes, list[Add]] = {}  # the caller's own additions, which `_writes` merges
        self._size_bytes = 0
        self._appends: list[Append] = []
        self.conflicted = False
        """True if the commit conflicted with another client, or if the snapshot was compacted. A retry may succeed."""
        self.result: TxnResult | None = None
        """The commit response: one result per written key, in order of first write, followed by those of the appends.
        None before the commit, or if nothing was written."""

    @property
    def revision(self) -> int | None:
        """The revision that all reads see. None before the first read."""
        return self._snapshot

    # --- reads --------------------------------------------------------------------------------------------------------

    @overload
    async def get(self, key: Key, default: None = None) -> Record | None: ...
    @overload
    async def get(self, key: Key, default: Value) -> Record: ...
    async def get(self, key: Key, default: Value | None = None) -> Record | None:
        """Return the record of one key as this transaction sees it, or `None`. For `default`, see `Client.get`.

        If the transaction has written the key itself, the record contains the new value, but keeps the old
        `create_revision`, `mod_revision` and `version`. They are 0 if the key is new or was not read.
        """
        self._check_open()
        key = key_bytes(key)
        fallback = default_record(key, default)
        self._note_read(key, None)
        return await self._get(key) or fallback

    async def _get(self, key: bytes) -> Record | None:
        write = self._writes.get(key)
        if isinstance(write, Delete):
            return None
        if isinstance(write, Put):
            return _record_after_put(write, self._cached_record(key))
        base = await self._read_key(key)
        if isinstance(write, Add):
            return _record_after_add(write, base)
        return base

    async def get_many(self, keys: Iterable[Key]) -> list[Record | None]:
        """Return the result of `get` for each key, in order. The reads are sent concurrently."""
        self._check_open()
        raw_keys = encode_keys("keys", keys)
        for key in raw_keys:
            self._note_read(key, None)
        return await self._read_all(self._get, raw_keys)

    async def range(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        limit: int = 0,
        keys_only: bool = False,
        reverse: bool = False,
    ) -> RangeResult:
        """Return the records of a range or prefix in key order, including this transaction's own writes.

        See `Client.range` for `start`, `end` and `prefix`. With `limit` 0, all records are returned, however many there
        are. `count` is the number of records returned. `more` says that there are more records than `limit`. The commit
        does not check the records that were not read.
        """
        self._check_open()
        start, end = resolve_range(start, end, prefix)
        if end is None:
            end = key_after(start)
        check_limit(limit)
        base, start, end, more = await self._read_range(start, end, limit, keys_only, reverse)
        self._note_read(start, end)
        merged = self._merge_writes(base, start, end, keys_only, reverse)
        if limit and len(merged) > limit:
            del merged[limit:]
            more = True
        if keys_only:
            merged = [replace(record, value=b"") for record in merged]
        return RangeResult(self._snapshot or 0, tuple(merged), len(merged), more)

    # --- buffered writes ----------------------------------------------------------------------------------------------

    def put(self, key: Key, value: Value, *, ttl: float | None = None, lease: int = 0) -> None:
        """Set `key` to `value` on commit. See `Client.put` for `ttl` and `lease`."""
        self._check_can_write()
        self._write(Put(key, value, resolve_lease(lease, ttl)))

    def delete(self, key: Key) -> None:
        """Delete one key on commit. A missing key is ignored."""
        self._check_can_write()
        self._write(Delete(key))

    async def delete_range(
        self, start: Key | None = None, *_: Never, end: Key | None = None, prefix: Key | None = None
    ) -> int:
        """Delete every key in a range or prefix on commit. Returns the number of keys.

        The keys are read now, and the commit checks the range. Each key counts as one operation. An empty prefix
        raises `ValueError`.
        """
        if _:
            raise unnamed_end_error("delete_range")
        if prefix is not None or (start is None and end is None):
            prefix = encode_delete_prefix(b"" if prefix is None else prefix)
        result = await self.range(start, end, prefix=prefix, keys_only=True)
        for record in result.records:
            self.delete(record.key)
        return result.count

    def add(self, key: Key, delta: int, *, min: int | None = None, max: int | None = None) -> None:
        """Add `delta` to the number at `key` on commit. A missing key counts as 0. See `Client.add`.

        If the transaction has not read the key, this never conflicts, and the commit raises `Refused` with the code
        `out_of_range` if the sum violates `min` or `max`. If it has read the key, the bounds are checked immediately.
        The bounds also apply if the transaction later puts or deletes the key, in which case the commit reads it.
        """
        self._check_can_write()
        key = key_bytes(key)
        for name, number in (("delta", delta), ("min", min), ("max", max)):
            if number is None:
                continue
            check_int(name, number)
            if not INT64_MIN <= number <= INT64_MAX:
                raise Refused(f"{name} must fit in a signed 64-bit integer", code="invalid_request")
        operation = Add(key, delta, min, max)
        with self._lock:
            previous = self._writes.get(key)
            if isinstance(previous, Put):
                self._write(Put(key, _encode_sum(operation, previous.value), previous.lease))
            elif isinstance(previous, Delete):
                self._write(Put(key, _encode_sum(operation, None)))
            else:
                if self._is_cached(key):
                    record = self._cached_record(key)
                    _replay_adds([previous, operation] if previous else [operation], record.value if record else None)
                self._write(combine(previous, operation) if previous else operation)
                self._adds.setdefault(key, []).append(operation)

    def append(self, prefix: Key, value: Value, *, ttl: float | None = None, lease: int = 0) -> None:
        """Create a record on commit, keyed by `prefix` followed by the commit's revision. See `Client.append`.

        This never conflicts with other clients. The reads of this transaction do not see the record. After the commit,
        its key is in `result`.
        """
        self._check_can_write()
        operation = Append(prefix, value, resolve_lease(lease, ttl))
        with self._lock:
            self._admit(_sample_key(operation), operation, None)
            self._appends.append(operation)

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Transaction:
        self._begin()
        return self

    def _begin(self) -> None:
        if self._state != "new":
            raise ValueError("a transaction can be used only once; create a new one")
        self._state = "open"
        self._enclosing = enclosing(self._client, Transaction)  # they validate this one's reads too
        self._sharing = Sharing()
        self._block = Block(self._client, self)

    def _end(self, error: BaseException | None) -> None:
        self._state = "ended"
        self._block.close(has_failed=error is not None)
        self._sharing.close()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end(error)
        try:
            if error is None and (self._writes or self._appends or await self._needs_validation()):
                self._check_no_race()
                if self._adds:
                    await self._check_replaced_adds()
                await self._try_commit()
        finally:
            if self._kept_locks and not isinstance(error, GeneratorExit):
                self._release_kept_locks()
                await clean_up(asyncio.gather(*self._kept_locks))

    def _release_kept_locks(self) -> None:
        for is_due in self._kept_locks.values():
            is_due.set()

    async def _needs_validation(self) -> bool:
        """Return whether a transaction that wrote nothing has anything to check."""
        if self._conditions or self._race:
            return True
        return bool(self._plain_reads) and not await self._plain_reads.agree_with(self._snapshot, self._read_at)

    async def _check_replaced_adds(self) -> None:
        """Check the bounds of the additions that the store will not see, because a put or delete has replaced them."""
        keys = [
            key
            for key, adds in self._adds.items()
            if not isinstance(self._writes[key], Add) and any((add.min, add.max) != (None, None) for add in adds)
        ]
        for key, record in zip(keys, await self._read_all(self._read_key, keys), strict=True):
            _replay_adds(self._adds[key], record.value if record else None)

    async def _try_commit(self) -> None:
        compares = [unchanged(key, record.mod_revision if record else 0) for key, record in self._point_reads.items()]
        compares += self._conditions
        for seen in self._ranges:
            compares += seen.conditions()
        if self._plain_reads or self._lock_conditions:
            compares += self._lock_conditions
            compares += await self._plain_reads.conditions(self._writes, self._read_at)
            compares = list(dict.fromkeys(compares))
        if self._first_read_at is not None:
            self._duration_s = asyncio.get_running_loop().time() - self._first_read_at
        writes: tuple[Operation, ...] = (*self._writes.values(), *self._appends)
        try:
            if len(compares) + len(writes) > TXN_OPERATIONS_MAX:
                raise Refused(
                    f"this transaction has {len(writes)} writes and {len(compares)} read checks, but the limit is "
                    f"{TXN_OPERATIONS_MAX} in total: split the transaction",
                    code="too_many_operations",
                )
            self._release_kept_locks()  # their tasks run only after the commit has been sent
            result = await self._commit(Txn(tuple(compares), writes), self._timeout)
        except Refused as error:
            self._explain_rejection(error)
            raise
        if not result.succeeded:
            if self._conditions and await self._has_failed_condition():
                raise ConditionFailed(
                    "a condition of this transaction is false, so nothing was written: if it is `lock.held`, the lock "
                    "was lost, and must be acquired again"
                )
            self.conflicted = True
            raise self._conflict_error(
                "another client changed data that this transaction read, so nothing was written: retry it "
                "(run_transaction does so automatically)",
                await self._find_changed(compares, self._timeout) if self._find_changed else None,
            )
        if writes:
            self.result = result

    def _explain_rejection(self, error: Refused) -> None:
        """Name plain reads if they count towards a limit. For merged additions, raise the error of the one at fault."""
        if self._plain_reads and error.code in ("too_many_operations", "range_too_large", "request_too_large"):
            error._add_advice(f"it made {len(self._plain_reads)} plain reads, and {PLAIN_READ_ADVICE}")
        merged = self._writes.get(error.key or b"")
        if isinstance(merged, Add) and (total := rejected_sum(error)) is not None:
            try:
                _replay_adds(self._adds[merged.key], b"%d" % (total - merged.delta))
            except Refused as cause:
                cause.operation = error.operation
                raise cause from None

    def _conflict_error(self, message: str, key: bytes | None) -> Conflict:
        if key is not None and any(condition.key == key for condition in self._lock_conditions):
            message += ". It wrote under a lock that had another holder by the commit: take the lock outside it"
        elif key is not None and self._plain_reads.includes(key):
            message += f". The key was not read through `txn`, but {PLAIN_READ_ADVICE}"
        return Conflict(message, key=key and source_range(key, None)[0])

    async def _has_failed_condition(self) -> bool:
        """Return whether a failed commit is due to the caller's conditions, rather than only to a conflict."""
        if not (self._point_reads or self._ranges or self._plain_reads or self._lock_conditions):
            return True
        return not (await self._commit(Txn(self._conditions), self._timeout)).succeeded

    # --- internals ----------------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._state != "open":
            raise ValueError("this transaction is not open: use it inside its block (`async with` or `with`)")

    def _check_can_write(self) -> None:
        self._check_open()
        self._check_no_race()

    def _check_no_race(self) -> None:
        if self._race or self._pending_reads.entries or self._pending_reads.was_interrupted:
            self._fail(self._race or _PENDING_READ)

    def _fail(self, race: str) -> NoReturn:
        self._race = race  # the commit must fail even if the caller catches this error
        raise RuntimeError(race)

    def _write(self, operation: Put | Add | Delete) -> None:
        key = operation.start if isinstance(operation, Delete) else operation.key
        with self._lock:
            self._admit(key, operation, self._writes.get(key))
            self._writes[key] = operation
            for entries in self._buffered_entries.values():
                entries.note_write(key)

    def _admit(self, key: bytes, operation: Operation, replaced: Operation | None) -> None:
        """Account for a write of `key`. Raises if it exceeds a limit, or may rest on a stale read."""
        if replaced is None and len(self._writes) + len(self._appends) == TXN_OPERATIONS_MAX:
            raise Refused(
                f"a transaction can write at most {TXN_OPERATIONS_MAX} keys: split it", code="too_many_operations"
            )
        size_bytes = self._size_bytes + payload_bytes(operation) - (payload_bytes(replaced) if replaced else 0)
        if size_bytes > REQUEST_BYTES_MAX:
            raise request_too_large(size_bytes)
        if self._blind_spots and any(in_range(key, *source_range(*span)) for span in self._blind_spots):
            self._fail(
                f"this transaction writes {show_key(key)} after a plain read that could not see its earlier writes, so "
                'nothing will be written: read with `txn` or `.within(txn)`, or pass level="local" to ignore them'
            )
        if not self._sharing.note_write(key):
            self._fail(
                f"a task or thread wrote {show_key(key)} after another had changed what it may have read, so this "
                "transaction will write nothing: run helpers that write one after another, and read a key again after "
                "another task or thread has written it"
            )
        self._size_bytes = size_bytes
        self._pending_reads.follow_a_write = True

    def _start_with_deletes(self, keys: Iterable[bytes]) -> None:
        """Delete `keys` on commit, without counting as writes that a cancelled read could have left incomplete."""
        for key in keys:
            self._writes[key] = Delete(key)

    def _note_plain_read(self, seen: Seen, records: Iterable[Record] = ()) -> None:
        """Validate a read that did not go through this transaction on commit, unless the block has ended."""
        if self._state != "open":
            return
        self._note_first_read()
        self._plain_reads.add(seen)
        self._plain_reads.keep(records)
        with self._lock:
            self._sharing.note_read(seen.start, seen.end)
            if self._has_written_in(*source_range(seen.start, seen.end)):
                self._blind_spots.add((seen.start, seen.end))

    def _has_written_in(self, start: bytes, end: bytes | None) -> bool:
        if end is None:
            return start in self._writes
        return any(in_range(key, start, end) for key in (*self._writes, *map(_sample_key, self._appends)))

    def _note_read(self, start: bytes, end: bytes | None) -> None:
        with self._lock:
            self._sharing.note_read(start, end)
            self._blind_spots.discard((start, end))

    def _note_first_read(self) -> None:
        if self._first_read_at is None:
            self._first_read_at = asyncio.get_running_loop().time()

    def _is_used(self) -> bool:
        return self._snapshot is not None or bool(self._writes or self._appends)

    def _is_cached(self, key: bytes) -> bool:
        return key in self._point_reads or key in self._range_records

    def _cached_record(self, key: bytes) -> Record | None:
        return self._point_reads.get(key) or self._range_records.get(key)

    def _record_to_replace(self, key: bytes) -> Record | None:
        """Return the record that a `put` of `key` would replace, if the transaction has read it and not written it."""
        return None if key in self._writes else self._cached_record(key) or self._plain_reads.records.get(key)

    async def _read_all(
        self, read: Callable[[bytes], Awaitable[Record | None]], keys: list[bytes]
    ) -> list[Record | None]:
        records: list[Record | None] = []
        while len(records) < len(keys):
            batch_size = 1 if self._snapshot is None else _CONCURRENT_READS_MAX  # the first read fixes the snapshot
            reads = map(read, keys[len(records) : len(records) + batch_size])
            with self._pending_reads:  # `gather` lets other tasks run, even if all keys are cached
                batch = await asyncio.gather(*reads, return_exceptions=True)  # leave no read running after an error
            for record in batch:
                if isinstance(record, BaseException):
                    raise record
                records.append(record)
        return records

    async def _read_key(self, key: bytes) -> Record | None:
        if self._is_cached(key):
            return self._cached_record(key)
        result = await self._fetch(Range(key))
        record = result.records[0] if result.records else None
        self._point_reads[key] = record
        for outer in self._enclosing:
            outer._note_plain_read(Seen.of_key(key, self._snapshot or 0, record))
        return record

    async def _fetch(self, request: Range | ReadIndex) -> RangeResult:
        """Read from the snapshot, which the first read establishes."""
        if self._snapshot == 0:
            # The snapshot is empty. In a request, revision 0 would mean the latest revision.
            return RangeResult(0, (), 0)
        self._note_first_read()
        revision = self._snapshot or 0
        result = await self._read_at(replace(request, revision=revision) if revision else request)
        if self._snapshot is None:
            self._snapshot = result.revision
        elif not revision and result.revision != self._snapshot:  # a concurrent read has fixed the snapshot
            return await self._fetch(request)
        return result

    async def _read_at(self, request: Range | ReadIndex) -> RangeResult:
        try:
            with self._pending_reads:
                return await self._read(request, self._timeout)
        except KvError as error:
            self._read_errors.append(error)
            # Treat a compacted snapshot as a conflict, because a new attempt may succeed.
            self.conflicted |= request.revision > 0 and error.code == "revision_compacted"
            raise

    async def _read_range(
        self, start: bytes, end: bytes, limit: int, keys_only: bool, reverse: bool
    ) -> tuple[list[Record], bytes, bytes, bool]:
        """Read a range from the snapshot, and add the scanned part to the read set.

        Returns the records, the start and end of the scanned part, and whether more records remain.
        """
        # Read extra records to make up for those hidden by the transaction's own deletes.
        hidden_count = sum(1 for write in self._writes.values() if isinstance(write, Delete)) if limit else 0
        fetch_limit = limit + hidden_count if limit else 0
        records: list[Record] = []
        page_start = start
        page_end = end
        more = True
        while more and (not fetch_limit or len(records) < fetch_limit):
            page_limit = fetch_limit - len(records) if fetch_limit else 0
            page = await self._fetch(Range(page_start, page_end, page_limit, keys_only=keys_only, reverse=reverse))
            records.extend(page.records)
            more = page.more
            if more and not page.records:
                raise InternalError("the server returned a page without records")
            if more and reverse:
                page_end = page.records[-1].key
            elif more:
                page_start = key_after(page.records[-1].key)
        if more:
            start, end = (page_end, end) if reverse else (start, page_start)
        self._add_range(Seen(start, end, self._snapshot or 0, len(records)), () if keys_only else records)
        return records, start, end, more

    def _add_range(self, seen: Seen, records: Iterable[Record]) -> None:
        """Add a range to the read set, and remember its records."""
        self._ranges[seen] = None
        for outer in self._enclosing:
            outer._note_plain_read(seen)
        for record in records:
            self._range_records.setdefault(record.key, record)

    def _merge_writes(
        self, base: list[Record], start: bytes, end: bytes, keys_only: bool, reverse: bool
    ) -> list[Record]:
        """Apply the buffered writes in `[start, end)` to `base`, the snapshot's records for that range."""
        if not self._writes:
            return base
        by_key = {record.key: record for record in base}
        for key, write in self._writes.items():
            if not in_range(key, start, end):
                continue
            if isinstance(write, Delete):
                by_key.pop(key, None)
            elif isinstance(write, Put):
                by_key[key] = _record_after_put(write, by_key.get(key))
            else:
                old = by_key.get(key)
                # With `keys_only`, the value was not read and the sum is not needed.
                by_key[key] = old if old is not None and keys_only else _record_after_add(write, old)
        return [by_key[key] for key in sorted(by_key, reverse=reverse)]


def check_not_in_transaction(client: object) -> None:
    if transactions := enclosing(client, Transaction):
        transactions[-1]._block.has_rejected = True
        raise RuntimeError(
            "this call would bypass the enclosing transaction, and take effect even if that fails or is retried: write "
            "with `txn` or `.within(txn)`, and pass `txn` to other functions. To write outside the transaction "
            "deliberately, use `kv.txn`. A generator that yields inside a transaction encloses its consumer too"
        )


def _record_after_put(write: Put, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=write.value, lease=write.lease)


def _record_after_add(write: Add, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=_encode_sum(write, old.value if old else None))


def _sample_key(append: Append) -> bytes:
    """Return a key that sorts where the one assigned on commit will: after all earlier appends."""
    return append_key(append.prefix, INT64_MAX)


def _replay_adds(adds: list[Add], value: bytes | None) -> None:
    """Raise the error of the first addition that fails, starting from `value`."""
    for add in adds:
        value = _encode_sum(add, value)


def _encode_sum(add: Add, value: bytes | None) -> bytes:
    try:
        return b"%d" % apply_add(add, value)
    except Refused as error:
        error.key = add.key
        raise
