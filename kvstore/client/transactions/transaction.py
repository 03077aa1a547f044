"""Optimistic transactions: read from an MVCC snapshot, buffer the writes, and validate the reads on commit.

**Every read in a transaction's body belongs to the transaction. Only the body itself writes, and only through `txn`.
Anything else needs `with kv.outside():`.**

- All reads share one snapshot and one read set, which the commit validates (`snapshot.py`). Committed transactions are
  therefore strictly serializable, in commit order.
- A read through `txn` sees the buffered writes. It raises if it would miss an append, whose key is assigned on commit.
- A *plain* read, which the body makes through a client, runs in a nested transaction. That shares the snapshot but not
  the buffer, so it raises if it would miss any write, and cannot write itself.
- A read-only transaction needs no commit, because all its reads come from one linearizable snapshot. If it has
  conditions, one more read checks them together with the read set.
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
from functools import reduce
from types import TracebackType
from typing import Any, Never, cast, overload

from msgspec.structs import replace

from kvstore.client.blocks import OUTSIDE_ADVICE, Block, enclosing, identify_clients, is_inside_block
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
from kvstore.client.pages import count_pages, part_read, read_pages
from kvstore.client.rewrites import Merge, check_not_indexed
from kvstore.client.transactions.buffered_entries import BufferedEntries
from kvstore.client.transactions.snapshot import Read, Snapshot
from kvstore.protocol.counter import apply_add, combine
from kvstore.protocol.errors import ConditionFailed, Conflict, Refused
from kvstore.protocol.indexes import StoredIndex, source_range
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
    Put,
    PutOnce,
    Range,
    RangeResult,
    ReadIndex,
    Record,
    SortBy,
    Txn,
    TxnResult,
    append_key,
    in_range,
    key_after,
    unnamed_end_error,
)
from kvstore.system.cancellation import clean_up

Commit = Callable[[Txn, "float | None"], Awaitable[TxnResult]]
FindChanged = Callable[[list[Compare], "float | None"], Awaitable["bytes | None"]]

_CONCURRENT_READS_MAX = 1024  # each has its own timeout, which must not run out while it is queued
_READ_SET_ADVICE = "The commit validates every read in the body that is not in `with kv.outside():`"


class Transaction(AsyncOnlyContext):
    """One attempt at an optimistic transaction, returned by `Client.transaction` for an `async with` block.

    Any task or thread may read through it. Only the one that entered the block may write: any other raises
    `RuntimeError`, and the transaction then writes nothing. After the block, only `revision`, `result` and `conflicted`
    can be used.
    """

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
        self._read = read
        self._commit = commit
        self._timeout = timeout
        self._find_changed = find_changed
        self._conditions = conditions
        self._state = "new"
        self._outer: Transaction | None = None  # the outermost transaction, if this one is nested
        self._snapshot = Snapshot()
        self._duration_s = 0.0  # from the first read to the commit
        self._rejection = ""  # why nothing may be written
        self._writes: dict[bytes, Put | Add | Delete | Append] = {}  # an append's key only sorts like its real one
        self._adds: dict[bytes, list[Add]] = {}  # the caller's own additions, which `_writes` merges
        self._unmerged: dict[bytes, Merge] = {}  # puts of unread records, which may have unknown fields to keep
        self._kept_fields: dict[bytes, frozenset[str]] = {}  # the unknown fields in other puts
        self._size_bytes = 0
        self._buffered_entries: dict[bytes, BufferedEntries] = {}  # for each index that was read
        self._entries_lock = threading.RLock()  # other threads may read while the body writes
        self._lock_conditions: list[Compare] = []  # see `inner_locks.py`
        self._kept_locks: dict[asyncio.Task[None], asyncio.Event] = {}  # each task releases one once its event is set
        self._put_once: PutOnce | None = None  # see `client/once.py`
        self._result: TxnResult | None = None

    @property
    def result(self) -> TxnResult | None:
        """The commit response: one result per written key, in order of first write, followed by those of the appends.
        None before the commit, or if nothing was written."""
        return self._result

    @property
    def revision(self) -> int | None:
        """The revision that all reads see. None before the first read."""
        return self._snapshot.revision

    @property
    def conflicted(self) -> bool:
        """True if the commit conflicted with another client, or if the snapshot was compacted. A retry may succeed."""
        return self._snapshot.is_outdated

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
        return await self._get(key) or fallback

    async def _get(self, key: bytes) -> Record | None:
        if self._outer is not None and key in self._outer._writes:
            raise missed_write_error(self._outer._writes[key])
        write = self._writes.get(key)
        if isinstance(write, Delete):
            return None
        if isinstance(write, Put):
            return _record_after_put(write, self._snapshot.record(key))
        base = await self._read_key(key)
        if isinstance(write, Add):
            return _record_after_add(write, base)
        return base

    async def get_many(self, keys: Iterable[Key]) -> list[Record | None]:
        """Return the result of `get` for each key, in order. The reads are sent concurrently."""
        self._check_open()
        return await self._read_all(self._get, encode_keys("keys", keys))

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

        Raises `RuntimeError` if the result would lack a record that this transaction has appended.
        """
        self._check_open()
        start, end = resolve_range(start, end, prefix)
        if end is None:
            end = key_after(start)
        check_limit(limit)
        # Read extra records to make up for those hidden by the transaction's own deletes.
        fetch_limit = limit and limit + sum(isinstance(write, Delete) for write in self._writes.copy().values())
        request = Range(start, end, fetch_limit, keys_only=keys_only, reverse=reverse)
        pages = [page async for page in read_pages(self._read_page, request, fetch_limit)]
        base = [record for page in pages for record in page.records]
        more = pages[-1].more
        merged = self._merge_writes(base, *part_read(request, base[-1].key if more else None), keys_only, reverse)
        if limit and len(merged) > limit:
            del merged[limit:]
            more = True
        if keys_only:
            merged = [replace(record, value=b"") for record in merged]
        return RangeResult(self.revision or 0, tuple(merged), len(merged), more)

    # --- buffered writes ----------------------------------------------------------------------------------------------

    def put(
        self, key: Key, value: Value, *, ttl: float | None = None, lease: int = 0, keep_ttl: bool | None = None
    ) -> None:
        """Set `key` to `value` on commit. See `Client.put` for `ttl` and `lease`.

        If the transaction has read or put the record, and it expires, this raises `ValueError` unless you pass a new
        `ttl` or `lease`, `keep_ttl=True` to keep its expiry, or `keep_ttl=False` to make it permanent.
        """
        self._check_can_write()
        put = Put(key, value, resolve_lease(lease, ttl))
        if keep_ttl and (put.lease or self._is_unknown(put.key)):
            raise ValueError(f"keep_ttl=True needs an earlier read of {show_key(put.key)}, and no `ttl` or `lease`")
        if not put.lease and (old := self._record_to_replace(put.key)) is not None and old.lease:
            if keep_ttl is None:
                raise ValueError(
                    f"the record {show_key(put.key)} expires: pass keep_ttl=True to keep its expiry, keep_ttl=False "
                    "to make it permanent, or a new `ttl`"
                )
            put = replace(put, lease=old.lease if keep_ttl else 0)
        self._write(put.key, put)

    def delete(self, key: Key) -> None:
        """Delete one key on commit. A missing key is ignored."""
        self._check_can_write()
        delete = Delete(key)
        self._write(delete.start, delete)

    async def delete_range(
        self, start: Key | None = None, *_: Never, end: Key | None = None, prefix: Key | None = None
    ) -> int:
        """Delete every key in a range or prefix on commit. Returns the number of keys.

        The keys are read now, and the commit checks the range. Each key counts as one operation. An empty prefix
        raises `ValueError`.
        """
        if _:
            raise unnamed_end_error("delete_range")
        self._check_can_write()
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
            self._write(key, Put(key, _encode_sum(operation, previous.value), previous.lease))
        elif isinstance(previous, Delete):
            self._write(key, Put(key, _encode_sum(operation, None)))
        else:
            adds = [previous, operation] if isinstance(previous, Add) else [operation]
            if self._snapshot.has_read(key):
                record = self._snapshot.record(key)
                _replay_adds(adds, record.value if record else None)
            self._write(key, reduce(combine, adds))
            self._adds.setdefault(key, []).append(operation)

    def append(self, prefix: Key, value: Value, *, ttl: float | None = None, lease: int = 0) -> None:
        """Create a record on commit, keyed by `prefix` followed by the commit's revision. See `Client.append`.

        This never conflicts with other clients. A later read of this transaction that should return the record raises
        `RuntimeError`. After the commit, its key is in `result`.
        """
        self._check_can_write()
        operation = Append(prefix, value, resolve_lease(lease, ttl))
        self._write(append_key(operation.prefix, INT64_MAX - TXN_OPERATIONS_MAX + len(self._writes)), operation)

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Transaction:
        if is_inside_block():
            await identify_clients(self._client, self._timeout)
        self._begin()
        return self

    def _begin(self) -> None:
        if self._state != "new":
            raise ValueError("a transaction can be used only once; create a new one")
        self._open(open_transaction(self._client) if is_inside_block() else None)
        self._block = Block(self._client, self, is_transaction=True)

    def _open(self, outer: Transaction | None) -> Transaction:
        self._state = "open"
        if outer is not None:
            self._outer = outer._outer or outer
            self._snapshot = outer._snapshot
        return self

    def _end(self, error: BaseException | None) -> None:
        self._state = "ended"
        self._block.close(has_failed=error is not None or bool(self._rejection))

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end(error)
        try:
            if error is None and self._rejection:
                raise RuntimeError(self._rejection)
            if error is None and (self._writes or self._conditions or self._put_once):
                if self._adds:
                    await self._check_replaced_adds()
                if self._unmerged or self._kept_fields:
                    await self._keep_unknown_fields()
                await self._try_commit()
        finally:
            if self._kept_locks and not isinstance(error, GeneratorExit):
                self._release_kept_locks()
                await clean_up(asyncio.gather(*self._kept_locks))

    def _release_kept_locks(self) -> None:
        for is_due in self._kept_locks.values():
            is_due.set()

    async def _check_replaced_adds(self) -> None:
        """Check the bounds of the additions that the store will not see, because a put or delete has replaced them."""
        keys = [
            key
            for key, adds in self._adds.items()
            if not isinstance(self._writes[key], Add) and any((add.min, add.max) != (None, None) for add in adds)
        ]
        for key, record in zip(keys, await self._read_all(self._read_key, keys), strict=True):
            _replay_adds(self._adds[key], record.value if record else None)

    async def _keep_unknown_fields(self) -> None:
        """Merge the remaining puts, and check the kept fields against all indexes, even those of newer programs."""
        for record in filter(None, await self._read_all(self._read_key, list(self._unmerged))):
            put = cast(Put, self._writes[record.key])
            value, kept = self._unmerged[record.key](record, put.value)
            self._write(put.key, replace(put, value=value))
            self._kept_fields[put.key] = kept
        if any(self._kept_fields.values()):
            indexes = await cast(Any, self._client).indexes(timeout=self._timeout)
            for key, kept in self._kept_fields.items():
                check_not_indexed(key, kept, indexes)

    async def _try_commit(self) -> None:
        compares = [*self._snapshot.conditions(), *self._conditions, *dict.fromkeys(self._lock_conditions)]
        if self._snapshot.first_read_at is not None:
            self._duration_s = asyncio.get_running_loop().time() - self._snapshot.first_read_at
        writes = tuple(sorted(self._writes.values(), key=lambda write: type(write) is Append))
        operations = writes if self._put_once is None else (*writes, self._put_once)
        try:
            if len(compares) + len(operations) > TXN_OPERATIONS_MAX:
                raise Refused(
                    f"this transaction has {len(operations)} writes and {len(compares)} read checks, but the limit is "
                    f"{TXN_OPERATIONS_MAX} in total: split the transaction",
                    code="too_many_operations",
                )
            self._release_kept_locks()  # their tasks run only after the commit has been sent
            result = await self._commit(Txn(tuple(compares), operations), self._timeout)
        except Refused as error:
            self._explain_rejection(error)
            raise
        if not result.succeeded:
            if self._conditions and await self._has_failed_condition():
                raise ConditionFailed(
                    "a condition of this transaction is false, so nothing was written: if it is `lock.held`, the lock "
                    "was lost, and must be acquired again"
                )
            self._snapshot.is_outdated = True
            raise self._conflict_error(
                "another client changed data that this transaction read, so nothing was written: retry it "
                "(run_transaction does so automatically)",
                await self._find_changed(compares, self._timeout) if self._find_changed else None,
            )
        if writes:
            self._result = result if operations is writes else replace(result, results=result.results[:-1])

    def _explain_rejection(self, error: Refused) -> None:
        """Explain what counts towards a limit. For merged additions, raise the error of the one at fault."""
        if self.revision is not None and error.code in ("too_many_operations", "range_too_large", "request_too_large"):
            error._add_advice(_READ_SET_ADVICE)
        merged = self._writes.get(error.key or b"")
        if isinstance(merged, Add) and error._facts and error._facts.reason == "sum":
            try:
                _replay_adds(self._adds[merged.key], b"%d" % (error._facts.sum - merged.delta))
            except Refused as cause:
                cause.operation = error.operation
                raise cause from None

    def _conflict_error(self, message: str, key: bytes | None) -> Conflict:
        if key is not None and any(condition.key == key for condition in self._lock_conditions):
            message += ". It wrote under a lock that had another holder by the commit: take the lock outside it"
        else:
            message += f". {_READ_SET_ADVICE}"
        return Conflict(message, key=key and source_range(key, None)[0])

    async def _has_failed_condition(self) -> bool:
        """Return whether a failed commit is due to the caller's conditions, rather than only to a conflict."""
        if not (self._snapshot.keys or self._snapshot.ranges or self._lock_conditions):
            return True
        return not (await self._commit(Txn(self._conditions), self._timeout)).succeeded

    # --- internals ----------------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._state != "open":
            raise ValueError("this transaction is not open: use it inside its block (`async with` or `with`)")

    def _check_can_write(self) -> None:
        self._check_open()
        if self._outer is not None:
            problem = "a nested transaction cannot write: pass the enclosing transaction to this code"
        elif not self._block.is_open_in_caller():
            problem = (
                "only a transaction's body can write to it, so nothing will be written. Other tasks and threads, such "
                "as those of `gather`, `wait_for` or a FastAPI `def` dependency, and code in `kv.outside()` can only "
                "read through `txn`: let them return their results, and write in the body"
            )
        else:
            return
        self._rejection = f"{problem}. {OUTSIDE_ADVICE}"  # the commit must fail even if the caller catches this error
        self._block.has_rejected = True
        raise RuntimeError(self._rejection)

    def _write(self, key: bytes, operation: Put | Add | Delete | Append) -> None:
        """Buffer a write. Raises if it exceeds a limit."""
        replaced = self._writes.get(key)
        if replaced is None and len(self._writes) == TXN_OPERATIONS_MAX:
            raise Refused(
                f"a transaction can write at most {TXN_OPERATIONS_MAX} keys: split it", code="too_many_operations"
            )
        size_bytes = self._size_bytes + payload_bytes(operation) - (payload_bytes(replaced) if replaced else 0)
        if size_bytes > REQUEST_BYTES_MAX:
            raise request_too_large(size_bytes)
        self._size_bytes = size_bytes
        self._unmerged.pop(key, None)
        self._kept_fields.pop(key, None)
        with self._entries_lock:
            self._writes[key] = operation
            for entries in self._buffered_entries.values():
                entries.note_write(key)

    def _find_buffered(self, index: StoredIndex, request: ReadIndex, limit: int) -> list[tuple[bytes, bytes]]:
        """Return the entries and keys of the first `limit` buffered puts and appends that `request` covers."""
        with self._entries_lock:
            if index.entries not in self._buffered_entries:
                self._buffered_entries[index.entries] = BufferedEntries(index, self._writes)
            return self._buffered_entries[index.entries].find(request, limit)

    def _record_to_replace(self, key: bytes) -> Record | None:
        """Return the record that a `put` of `key` would replace, if the transaction has read or put it."""
        write = self._writes.get(key)
        if isinstance(write, Put):
            return _record_after_put(write, None)
        return None if isinstance(write, Delete) else self._snapshot.record(key)

    def _is_unknown(self, key: bytes) -> bool:
        """Return whether the transaction has neither read, put nor deleted `key`."""
        return not (isinstance(self._writes.get(key), (Put, Delete)) or self._snapshot.has_read(key))

    async def _read_all(
        self, read: Callable[[bytes], Awaitable[Record | None]], keys: list[bytes]
    ) -> list[Record | None]:
        records: list[Record | None] = []
        while len(records) < len(keys):
            batch_size = 1 if self.revision is None else _CONCURRENT_READS_MAX  # the first read fixes the snapshot
            reads = map(read, keys[len(records) : len(records) + batch_size])
            batch = await asyncio.gather(*reads, return_exceptions=True)  # leave no read running after an error
            for record in batch:
                if isinstance(record, BaseException):
                    raise record
                records.append(record)
        return records

    async def _read_key(self, key: bytes) -> Record | None:
        snapshot = self._snapshot
        if not snapshot.has_read(key):
            records = (await snapshot.fetch(self._read, Range(key), self._timeout)).records
            snapshot.keys[key] = records[0] if records else None
        return snapshot.record(key)

    async def _replaced_records(self, keys: list[bytes]) -> list[Record]:
        """Return the snapshot's records of `keys`, to correct a count. This adds nothing to the read set."""
        snapshot = self._snapshot

        async def read(key: bytes) -> Record | None:
            if not snapshot.has_read(key) and key not in snapshot.counted:
                records = (await snapshot.fetch(self._read, Range(key), self._timeout)).records
                snapshot.counted[key] = records[0] if records else None
            return snapshot.record(key) or snapshot.counted.get(key)

        return [record for record in await self._read_all(read, keys) if record is not None]

    async def _count(self, request: Range) -> int:
        """Return the number of records in a range, including this transaction's own writes."""
        self._check_open()
        stored = await count_pages(self._read_page, request)
        start, end = part_read(request, None)
        replaced = await self._replaced_records([key for key in self._writes.copy() if in_range(key, start, end)])
        return stored - len(replaced) + len(self._merge_writes(replaced, start, end, keys_only=True, reverse=False))

    async def _read_page(self, request: Range) -> RangeResult:
        """Read a page from the snapshot, and add it to the read set. Raises if it misses an outer write."""
        page = await self._snapshot.fetch(self._read, request, self._timeout)
        is_partial = page.more and page.records and request.sort is SortBy.KEY
        start, end = part_read(request, page.records[-1].key if is_partial else None)
        for key, write in self._outer._writes.copy().items() if self._outer else ():
            if in_range(key, start, end):
                raise missed_write_error(write)
        count = len(page.records) if is_partial and not request.count_only else page.count
        self._snapshot.add_range(start, end, count, () if request.keys_only or request.count_only else page.records)
        return page

    def _merge_writes(
        self, base: list[Record], start: bytes, end: bytes, keys_only: bool, reverse: bool
    ) -> list[Record]:
        """Apply the buffered writes in `[start, end)` to `base`, the snapshot's records for that range."""
        if not self._writes:
            return base
        by_key = {record.key: record for record in base}
        for key, write in self._writes.copy().items():
            if not in_range(key, start, end):
                continue
            if isinstance(write, Append):
                raise missed_write_error(write)
            if isinstance(write, Delete):
                by_key.pop(key, None)
            elif isinstance(write, Put):
                by_key[key] = _record_after_put(write, by_key.get(key))
            else:
                old = by_key.get(key)
                # With `keys_only`, the value was not read and the sum is not needed.
                by_key[key] = old if old is not None and keys_only else _record_after_add(write, old)
        return [by_key[key] for key in sorted(by_key, reverse=reverse)]


def open_transaction(client: object) -> Transaction | None:
    """Return the outermost open transaction that covers `client` in the running code."""
    return next((txn for txn in enclosing(client, Transaction) if txn._state == "open"), None)


def missed_write_error(write: Put | Add | Delete | Append) -> RuntimeError:
    if isinstance(write, Append):
        missed = f"append to {show_key(write.prefix)}, which gets its key on commit: read first, or use `put`"
    else:
        key = write.start if isinstance(write, Delete) else write.key
        missed = f"write of {show_key(key)}: read with `txn` or `.within(txn)`"
    return RuntimeError(f"this read would miss the transaction's own {missed}. {OUTSIDE_ADVICE}")


def _record_after_put(write: Put, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=write.value, lease=write.lease)


def _record_after_add(write: Add, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=_encode_sum(write, old.value if old else None))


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
