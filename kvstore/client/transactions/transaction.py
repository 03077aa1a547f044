"""Optimistic transactions: read from an MVCC snapshot, buffer the writes, and validate the reads on commit.

- The first read to complete is linearizable, and fixes the snapshot revision R for all others. A concurrent read that
  saw another revision is repeated at R.
- Reads may overlap each other, but not a write or the commit, because the task that is reading may be about to act on
  a value that the write replaces.
- Reads see the transaction's own writes, except appends, whose keys are assigned on commit.
- The commit checks that the read set is unchanged since R. Each key must still have the same `mod_revision` (0 if
  absent). Each range must contain the same number of records and none newer than R, which detects inserts, updates and
  deletes, and so prevents phantoms. A range read with a limit is validated only as far as it was read.
- Committed transactions are therefore strictly serializable, in commit order.
- A read-only transaction needs no commit, because all its reads come from one linearizable snapshot. If the caller gave
  it conditions, one more read checks them together with the read set.
- No writes are sent before the commit, so an abandoned transaction leaves no trace.

This is backward validation, as in Kung and Robinson, "On Optimistic Methods for Concurrency Control" (1981). Validation
is atomic with the writes, as in FoundationDB's resolvers.

A commit uses one condition per key read, two per range, and one operation per key written, up to 1,024 in total. The
server scans each range twice, within the `model.SCANNED_MAX` limit, so ranges totalling more than 50,000 records or 32
MiB fail with `range_too_large`. For a contended counter, use `add` without reading the key, which needs no condition
and never conflicts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import NamedTuple, Never, overload

from msgspec.structs import replace

from kvstore.client.checks.arguments import (
    check_int,
    default_record,
    encode_delete_prefix,
    encode_keys,
    resolve_lease,
    resolve_range,
)
from kvstore.client.checks.async_with import AsyncOnlyContext
from kvstore.protocol.counter import apply_add, combine
from kvstore.protocol.errors import ConditionFailed, Conflict, InternalError, KvError, Refused
from kvstore.protocol.keys import Key, Value, key_bytes
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
    TXN_OPERATIONS_MAX,
    Add,
    Append,
    Compare,
    Delete,
    Operation,
    Put,
    Range,
    RangeResult,
    Record,
    Relation,
    Target,
    Txn,
    TxnResult,
    key_after,
    unchanged,
    unnamed_end_error,
)

Read = Callable[[Range, "float | None"], Awaitable[RangeResult]]
Commit = Callable[[Txn, "float | None"], Awaitable[TxnResult]]
FindChanged = Callable[[list[Compare], "float | None"], Awaitable["bytes | None"]]


class _ReadRange(NamedTuple):
    """A range that was read, and its record count in the snapshot."""

    start: bytes
    end: bytes
    record_count: int


class Transaction(AsyncOnlyContext):
    """One attempt at an optimistic transaction, returned by `Client.transaction` for an `async with` block.

    Reads may run concurrently, but write from one task, after they have finished. Writing or committing while a read is
    pending raises `RuntimeError`, and the transaction then writes nothing. The same applies if a read that follows a
    write is cancelled. After the block, only `revision`, `result` and `conflicted` can be used.
    """

    __slots__ = (
        "_appends",
        "_commit",
        "_conditions",
        "_find_changed",
        "_has_raced",
        "_has_written",
        "_pending_reads",
        "_point_reads",
        "_range_records",
        "_ranges",
        "_read",
        "_read_errors",
        "_snapshot",
        "_state",
        "_timeout",
        "_unchecked_adds",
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
    ) -> None:
        """Create a transaction. `find_changed` identifies the key to report in a `Conflict`."""
        self._find_changed = find_changed
        self._read = read
        self._read_errors: list[KvError] = []
        self._pending_reads: list[None] = []  # a counter that threads can change atomically
        self._has_raced = False  # whether a write or the commit overlapped a read
        self._has_written = False  # excludes the writes of `_start_with_deletes`
        self._commit = commit
        self._timeout = timeout
        self._snapshot: int | None = None
        self._state = "new"
        self._point_reads: dict[bytes, Record | None] = {}  # validated key by key
        self._range_records: dict[bytes, Record] = {}  # validated through their ranges
        self._ranges: list[_ReadRange] = []
        self._conditions = conditions
        self._writes: dict[bytes, Put | Add | Delete] = {}
        self._unchecked_adds: dict[bytes, Add] = {}  # bounded additions to keys that had not been read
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
        write = self._writes.get(key)
        if isinstance(write, Delete):
            return fallback
        if isinstance(write, Put):
            return _record_after_put(write, self._cached_record(key))
        base = await self._read_key(key)
        if isinstance(write, Add):
            return _record_after_add(write, base)
        return fallback if base is None else base

    async def get_many(self, keys: Iterable[Key]) -> list[Record | None]:
        """Return the result of `get` for each key, in order. The reads are sent concurrently."""
        return await self._read_all(self.get, encode_keys("keys", keys))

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
        check_int("limit", limit)
        if limit < 0:
            raise ValueError("limit must not be negative")
        base, start, end, more = await self._read_range(start, end, limit, keys_only, reverse)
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
        previous = self._writes.get(key)
        if isinstance(previous, Put):
            self._write(Put(key, _encode_sum(operation, previous.value), previous.lease))
        elif isinstance(previous, Delete):
            self._write(Put(key, _encode_sum(operation, None)))
        else:
            if isinstance(previous, Add):
                operation = combine(previous, operation)
            if self._is_cached(key):
                _record_after_add(operation, self._cached_record(key))
            self._write(operation)
            if (min is not None or max is not None) and not self._is_cached(key):
                self._unchecked_adds[key] = operation

    def append(self, prefix: Key, value: Value, *, ttl: float | None = None, lease: int = 0) -> None:
        """Create a record on commit, keyed by `prefix` followed by the commit's revision. See `Client.append`.

        This never conflicts with other clients. The reads of this transaction do not see the record. After the commit,
        its key is in `result`.
        """
        self._check_can_write()
        self._check_write_limit()
        self._appends.append(Append(prefix, value, resolve_lease(lease, ttl)))
        self._has_written = True

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Transaction:
        if self._state != "new":
            raise ValueError("a transaction can be used only once; create a new one")
        self._state = "open"
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._state = "ended"
        if error is None and (self._writes or self._appends or self._conditions or self._has_raced):
            self._check_no_race()
            await self._check_replaced_adds()
            await self._try_commit()

    async def _check_replaced_adds(self) -> None:
        """Check the bounds of the additions that the store will not see, because a put or delete has replaced them."""
        keys = [key for key in self._unchecked_adds if not isinstance(self._writes[key], Add)]
        for key, record in zip(keys, await self._read_all(self._read_key, keys), strict=True):
            _record_after_add(self._unchecked_adds[key], record)

    async def _try_commit(self) -> None:
        compares = [unchanged(key, record.mod_revision if record else 0) for key, record in self._point_reads.items()]
        compares += self._conditions
        for start, end, record_count in self._ranges:
            next_revision = (self._snapshot or 0) + 1
            compares.append(Compare(start, Target.MOD_REVISION, Relation.LESS, next_revision, end))
            compares.append(Compare(start, Target.COUNT, Relation.EQUAL, record_count, end))
        writes: tuple[Operation, ...] = (*self._writes.values(), *self._appends)
        if len(compares) + len(writes) > TXN_OPERATIONS_MAX:
            raise Refused(
                f"this transaction has {len(writes)} writes and {len(compares)} read checks, but the limit is "
                f"{TXN_OPERATIONS_MAX} in total: split the transaction",
                code="too_many_operations",
            )
        result = await self._commit(Txn(tuple(compares), writes), self._timeout)
        if not result.succeeded:
            if self._conditions and await self._has_failed_condition():
                raise ConditionFailed(
                    "a condition of this transaction is false, so nothing was written: if it is `lock.held`, the lock "
                    "was lost, and must be acquired again"
                )
            self.conflicted = True
            raise Conflict(
                "another client changed data that this transaction read, so nothing was written: retry it "
                "(run_transaction does so automatically)",
                key=await self._find_changed(compares, self._timeout) if self._find_changed else None,
            )
        if writes:
            self.result = result

    async def _has_failed_condition(self) -> bool:
        """Return whether a failed commit is due to the caller's conditions, rather than only to a conflict."""
        if not self._point_reads and not self._ranges:
            return True
        return not (await self._commit(Txn(self._conditions), self._timeout)).succeeded

    # --- internals ----------------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._state != "open":
            raise ValueError("this transaction is not open: use it inside its block (`async with` or `with`)")

    @contextmanager
    def _reading(self) -> Iterator[None]:
        self._pending_reads.append(None)
        try:
            yield
        except asyncio.CancelledError:
            # A `TaskGroup` or a timeout may have stopped a helper between two of its writes.
            self._has_raced |= self._has_written
            raise
        finally:
            self._pending_reads.pop()

    def _check_can_write(self) -> None:
        self._check_open()
        self._check_no_race()

    def _check_no_race(self) -> None:
        if self._pending_reads or self._has_raced:
            self._has_raced = True  # the commit must fail even if the caller catches this error
            raise RuntimeError(
                "this transaction wrote or ended while one of its reads was pending or cancelled, so nothing will be "
                "written: wait for all reads, and then write from one task or thread"
            )

    def _write(self, operation: Put | Add | Delete) -> None:
        key = operation.start if isinstance(operation, Delete) else operation.key
        if key not in self._writes:
            self._check_write_limit()
        self._writes[key] = operation
        self._has_written = True

    def _start_with_deletes(self, keys: Iterable[bytes]) -> None:
        """Delete `keys` on commit, without counting as writes that a cancelled read could have left incomplete."""
        for key in keys:
            self._writes[key] = Delete(key)

    def _check_write_limit(self) -> None:
        if len(self._writes) + len(self._appends) == TXN_OPERATIONS_MAX:
            raise Refused(
                f"a transaction can write at most {TXN_OPERATIONS_MAX} keys: split it", code="too_many_operations"
            )

    def _is_used(self) -> bool:
        return self._snapshot is not None or bool(self._writes or self._appends)

    def _is_cached(self, key: bytes) -> bool:
        return key in self._point_reads or key in self._range_records

    def _cached_record(self, key: bytes) -> Record | None:
        return self._point_reads.get(key) or self._range_records.get(key)

    def _record_to_replace(self, key: bytes) -> Record | None:
        """Return the record that a `put` of `key` would replace, if the transaction has read it and not written it."""
        return None if key in self._writes else self._cached_record(key)

    async def _read_all(
        self, read: Callable[[bytes], Awaitable[Record | None]], keys: list[bytes]
    ) -> list[Record | None]:
        records: list[Record | None] = []
        while len(records) < len(keys):
            batch_size = 1 if self._snapshot is None else TXN_OPERATIONS_MAX  # the first read fixes the snapshot
            reads = map(read, keys[len(records) : len(records) + batch_size])
            with self._reading():  # `gather` lets other tasks run, even if all keys are cached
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
        return record

    async def _fetch(self, request: Range) -> RangeResult:
        """Read from the snapshot, which the first read establishes."""
        if self._snapshot == 0:
            # The snapshot is empty. In a request, revision 0 would mean the latest revision.
            return RangeResult(0, (), 0)
        revision = self._snapshot or 0
        snapshot_request = Range(
            request.start, request.end, request.limit, revision, request.keys_only, False, request.reverse
        )
        try:
            with self._reading():
                result = await self._read(snapshot_request, self._timeout)
        except KvError as error:
            self._read_errors.append(error)
            # Treat a compacted snapshot as a conflict, because a new attempt may succeed.
            self.conflicted |= revision > 0 and error.code == "revision_compacted"
            raise
        if self._snapshot is None:
            self._snapshot = result.revision
        elif not revision and result.revision != self._snapshot:  # a concurrent read has fixed the snapshot
            return await self._fetch(request)
        return result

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
        read_range = _ReadRange(start, end, len(records))
        if read_range not in self._ranges:
            self._ranges.append(read_range)
        if not keys_only:
            for record in records:
                self._range_records.setdefault(record.key, record)
        return records, start, end, more

    def _merge_writes(
        self, base: list[Record], start: bytes, end: bytes, keys_only: bool, reverse: bool
    ) -> list[Record]:
        """Apply the buffered writes in `[start, end)` to `base`, the snapshot's records for that range."""
        if not self._writes:
            return base
        by_key = {record.key: record for record in base}
        for key, write in self._writes.items():
            if key < start or (end and key >= end):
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


# The client and transaction whose body is running. Tasks started by the body inherit it.
_active_transaction: ContextVar[tuple[object, Transaction] | None] = ContextVar("transaction", default=None)


@contextmanager
def transaction_scope(client: object, txn: Transaction) -> Iterator[None]:
    token = _active_transaction.set((client, txn))
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector may close a coroutine in another context
            _active_transaction.reset(token)


def check_not_in_transaction(client: object) -> None:
    active = _active_transaction.get()
    if active is not None and active[0] is client and active[1]._state == "open":
        raise RuntimeError(
            "this call would bypass the enclosing transaction, and be repeated on every retry: write with `txn` or "
            "`.within(txn)`, and pass `txn` to other functions. To write outside the transaction deliberately, use "
            "`kv.txn`"
        )


def _record_after_put(write: Put, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=write.value, lease=write.lease)


def _record_after_add(write: Add, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=_encode_sum(write, old.value if old else None))


def _encode_sum(add: Add, value: bytes | None) -> bytes:
    try:
        return b"%d" % apply_add(add, value)
    except Refused as error:
        error.key = add.key
        raise
