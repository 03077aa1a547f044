"""Optimistic transactions: read from an MVCC snapshot, buffer the writes, and commit one `Txn` that checks the reads.

Rules

- The first read is linearizable. It fixes R, the revision of the transaction. Every later read is at R.
- Reads see the transaction's own writes, except for its appends: they get their keys at the commit.
- The commit is one `Txn`. Its conditions check that nothing that was read has changed since R. A key must still have
  the `mod_revision` that was read (0 if it was absent). In a range, no record may be newer than R, and there must be as
  many records as before. So a record that appeared, changed or was deleted is always noticed, and there are no
  phantoms. A range that was read up to a limit is checked only up to there.
- This makes committed transactions strictly serializable: they take effect at their commit.
- A transaction that only reads needs no commit. All its reads are of one revision, and the first was linearizable.
- Nothing is sent before the commit, so an abandoned transaction leaves no trace.

The scheme is backward validation, as in Kung and Robinson, "On Optimistic Methods for Concurrency Control" (1981). The
check is in the same atomic step as the writes, as in FoundationDB's resolvers.

Cost: one condition for each key that was read, two for each range, and one operation for each key that is written.
There may be 1,024 in all. The server reads each checked range twice, and a request may read only `model.SCANNED_MAX`
records. So the ranges of a transaction may hold 50,000 records or 32 MiB in all. Above that, the commit is refused with
`range_too_large`. For a counter that many clients change, use `add` on a key that the transaction does not read. Such
an `add` needs no condition and has no conflicts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from types import TracebackType
from typing import NamedTuple, overload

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
from kvstore.protocol.errors import Conflict, InternalError, KvError, Refused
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
)

Read = Callable[[Range, "float | None"], Awaitable[RangeResult]]
Commit = Callable[[Txn, "float | None"], Awaitable[TxnResult]]
FindChanged = Callable[[list[Compare], "float | None"], Awaitable["bytes | None"]]


class _RangeSeen(NamedTuple):
    """A part of the key space that was read, and how many records it held at R."""

    start: bytes
    end: bytes
    held: int


class Transaction(AsyncOnlyContext):
    """One attempt at an optimistic transaction, returned by `Client.transaction` for an `async with` block.

    Only one task at a time may use it. After the block, only `revision`, `result` and `conflicted` can be used.
    """

    __slots__ = (
        "_appends",
        "_commit",
        "_conditions",
        "_covered",
        "_find_changed",
        "_points",
        "_ranges",
        "_read",
        "_read_error",
        "_snapshot",
        "_state",
        "_timeout",
        "_writes",
        "conflicted",
        "result",
    )

    def __init__(
        self, read: Read, commit: Commit, timeout: float | None, find_changed: FindChanged | None = None
    ) -> None:
        """`find_changed` finds the key that a `Conflict` names."""
        self._find_changed = find_changed
        self._read = read
        self._read_error: KvError | None = None  # of the last read that has failed
        self._commit = commit
        self._timeout = timeout
        self._snapshot: int | None = None
        self._state = "new"
        self._points: dict[bytes, Record | None] = {}  # keys that were read one by one; the commit compares them
        self._covered: dict[bytes, Record] = {}  # records from ranges that were read; the commit compares the ranges
        self._ranges: list[_RangeSeen] = []
        self._conditions: tuple[Compare, ...] = ()  # further ones for the commit: a worker still has its job
        self._writes: dict[bytes, Put | Add | Delete] = {}
        self._appends: list[Append] = []
        self.conflicted = False
        """True if the commit failed because of a conflict with another client. A retry may succeed."""
        self.result: TxnResult | None = None
        """The response to the commit, with one result for each key that was written, in the order of the first writes.
        The results of the appends follow. None before the commit, and if nothing was written."""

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
        missing = default_record(key, default)
        write = self._writes.get(key)
        if isinstance(write, Delete):
            return missing
        if isinstance(write, Put):
            return _as_written(write, self._known(key))
        base = await self._base(key)
        write = self._writes.get(key)
        if isinstance(write, Add):
            return _as_added(write, base)
        return missing if base is None else base

    async def get_many(self, keys: Iterable[Key]) -> list[Record | None]:
        """Return the result of `get` for each key, in order. The reads are sent concurrently."""
        wanted = encode_keys("keys", keys)
        found: list[Record | None] = []
        while len(found) < len(wanted):
            at_once = 1 if self._snapshot is None else TXN_OPERATIONS_MAX  # the first read decides R
            reads = map(self.get, wanted[len(found) : len(found) + at_once])
            for record in await asyncio.gather(*reads, return_exceptions=True):  # no read goes on after an error
                if isinstance(record, BaseException):
                    raise record
                found.append(record)
        return found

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
        merged = self._merged(base, start, end, keys_only, reverse)
        if limit and len(merged) > limit:
            del merged[limit:]
            more = True
        if keys_only:
            merged = [replace(record, value=b"") for record in merged]
        return RangeResult(self._snapshot or 0, tuple(merged), len(merged), more)

    # --- writes: kept here until the commit ---------------------------------------------------------------------------

    def put(self, key: Key, value: Value, *, ttl: float | None = None, lease: int = 0) -> None:
        """Set `key` to `value` at the commit. See `Client.put` for `ttl` and `lease`."""
        self._check_open()
        self._write(Put(key, value, resolve_lease(lease, ttl)))

    def delete(self, key: Key) -> None:
        """Delete one key at the commit. A missing key is ignored."""
        self._check_open()
        self._write(Delete(key))

    async def delete_range(self, start: Key | None = None, end: Key | None = None, *, prefix: Key | None = None) -> int:
        """Delete every key of a range or prefix at the commit. Returns how many keys there are.

        The keys are read now, and the commit checks the range. Each key counts as one operation. An empty prefix
        raises `ValueError`.
        """
        if prefix is not None or (start is None and end is None):
            prefix = encode_delete_prefix(b"" if prefix is None else prefix)
        found = await self.range(start, end, prefix=prefix, keys_only=True)
        for record in found.records:
            self._write(Delete(record.key))
        return found.count

    def add(self, key: Key, delta: int, *, min: int | None = None, max: int | None = None) -> None:
        """Add `delta` to the number at `key` at the commit. A missing key counts as 0. See `Client.add`.

        If the transaction has not read the key, this never conflicts with other clients. The store then checks `min`
        and `max` at the commit, which raises `Refused` with the code `out_of_range`. If the transaction has read the
        key, the sum is checked at once.
        """
        self._check_open()
        key = key_bytes(key)
        for name, number in (("delta", delta), ("min", min), ("max", max)):
            if number is None:
                continue
            check_int(name, number)
            if not INT64_MIN <= number <= INT64_MAX:
                raise Refused(f"{name} of Add does not fit into 64 bits", code="invalid_request")
        added = Add(key, delta, min, max)
        earlier = self._writes.get(key)
        if isinstance(earlier, Put):
            self._writes[key] = Put(key, _sum_text(added, earlier.value), earlier.lease)
        elif isinstance(earlier, Delete):
            self._writes[key] = Put(key, _sum_text(added, None))
        else:
            if isinstance(earlier, Add):
                added = combine(earlier, added)
            if self._is_known(key):
                _as_added(added, self._known(key))
            self._write(added)

    def append(self, prefix: Key, value: Value, *, ttl: float | None = None, lease: int = 0) -> None:
        """Create a record at the commit, whose key is `prefix` and the revision of the commit. See `Client.append`.

        This never conflicts with other clients. The reads of this transaction do not see the record. After the commit,
        its key is in `result`.
        """
        self._check_open()
        self._check_room()
        self._appends.append(Append(prefix, value, resolve_lease(lease, ttl)))

    # --- life ---------------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Transaction:
        if self._state != "new":
            raise ValueError("a transaction can be used only once; make a new one")
        self._state = "open"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._state = "ended"
        if error is None and (self._writes or self._appends):
            await self._try_commit()

    async def _try_commit(self) -> None:
        compares = [unchanged(key, record.mod_revision if record else 0) for key, record in self._points.items()]
        compares += self._conditions
        for start, end, held in self._ranges:
            newest = (self._snapshot or 0) + 1
            compares.append(Compare(start, Target.MOD_REVISION, Relation.LESS, newest, end))
            compares.append(Compare(start, Target.COUNT, Relation.EQUAL, held, end))
        writes: tuple[Operation, ...] = (*self._writes.values(), *self._appends)
        if len(compares) + len(writes) > TXN_OPERATIONS_MAX:
            raise Refused(
                f"this transaction has {len(writes)} writes and {len(compares)} checks of what it read; the limit is "
                f"{TXN_OPERATIONS_MAX} in all: split the transaction",
                code="too_many_operations",
            )
        result = await self._commit(Txn(tuple(compares), writes), self._timeout)
        if not result.succeeded:
            self.conflicted = True
            raise Conflict(
                "another client has changed something that this transaction read, so nothing was written: run it again "
                "(run_transaction does that by itself)",
                key=await self._find_changed(compares, self._timeout) if self._find_changed else None,
            )
        self.result = result

    # --- inside -------------------------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._state != "open":
            raise ValueError("this transaction is not open: use it inside its block (`async with` or `with`)")

    def _write(self, operation: Put | Add | Delete) -> None:
        key = operation.start if isinstance(operation, Delete) else operation.key
        if key not in self._writes:
            self._check_room()
        self._writes[key] = operation

    def _check_room(self) -> None:
        if len(self._writes) + len(self._appends) == TXN_OPERATIONS_MAX:
            raise Refused(
                f"a transaction writes at most {TXN_OPERATIONS_MAX} keys: split it", code="too_many_operations"
            )

    def _is_used(self) -> bool:
        return self._snapshot is not None or bool(self._writes or self._appends)

    def _is_known(self, key: bytes) -> bool:
        return key in self._points or key in self._covered

    def _known(self, key: bytes) -> Record | None:
        """Return the record at R if the transaction has read it."""
        return self._points.get(key) or self._covered.get(key)

    def _replaced(self, key: bytes) -> Record | None:
        """Return the record that a `put` of `key` would replace, if the transaction has read it and not written it."""
        return None if key in self._writes else self._known(key)

    async def _base(self, key: bytes) -> Record | None:
        """Return the record of a key at R. From then on, the commit compares it."""
        if self._is_known(key):
            return self._known(key)
        found = await self._fetch(Range(key))
        record = found.records[0] if found.records else None
        self._points[key] = record
        return record

    async def _fetch(self, request: Range) -> RangeResult:
        """Read at R. The first read decides R."""
        if self._snapshot == 0:
            # The store was empty at R. In a request, revision 0 would mean the newest one.
            return RangeResult(0, (), 0)
        revision = self._snapshot or 0
        at = Range(request.start, request.end, request.limit, revision, request.keys_only, False, request.reverse)
        try:
            found = await self._read(at, self._timeout)
        except KvError as error:
            self._read_error = error
            # The store forgot R while the transaction ran. A new attempt may succeed, as after a conflict.
            self.conflicted = revision > 0 and error.code == "revision_compacted"
            raise
        if self._snapshot is None:
            self._snapshot = found.revision
        return found

    async def _read_range(
        self, start: bytes, end: bytes, limit: int, keys_only: bool, reverse: bool
    ) -> tuple[list[Record], bytes, bytes, bool]:
        """Read records of a range at R, and note the part that the commit has to check.

        The result has enough records that `limit` are left after the transaction's own deletions. With the records come
        the start and end of the part that was read, and whether the range has more.
        """
        # The transaction's own deletions hide records, so read as many more.
        hidden = sum(1 for write in self._writes.values() if isinstance(write, Delete)) if limit else 0
        wanted = limit + hidden if limit else 0
        records: list[Record] = []
        at_start, at_end, more = start, end, True
        while more and (not wanted or len(records) < wanted):
            page_limit = wanted - len(records) if wanted else 0
            page = await self._fetch(Range(at_start, at_end, page_limit, keys_only=keys_only, reverse=reverse))
            records.extend(page.records)
            more = page.more
            if more and not page.records:
                raise InternalError("the server returned a page without records")
            if more and reverse:
                at_end = page.records[-1].key
            elif more:
                at_start = key_after(page.records[-1].key)
        if more:
            start, end = (at_end, end) if reverse else (start, at_start)
        seen = _RangeSeen(start, end, len(records))
        if seen not in self._ranges:
            self._ranges.append(seen)
        if not keys_only:
            for record in records:
                self._covered.setdefault(record.key, record)
        return records, start, end, more

    def _merged(self, base: list[Record], start: bytes, end: bytes, keys_only: bool, reverse: bool) -> list[Record]:
        """Return `base`, the records of `[start, end)` at R, with the transaction's own writes in that range."""
        if not self._writes:
            return base
        by_key = {record.key: record for record in base}
        for key, write in self._writes.items():
            if key < start or (end and key >= end):
                continue
            if isinstance(write, Delete):
                by_key.pop(key, None)
            elif isinstance(write, Put):
                by_key[key] = _as_written(write, by_key.get(key))
            else:
                old = by_key.get(key)
                # With keys_only the value was not read, and nobody needs the sum.
                by_key[key] = old if old is not None and keys_only else _as_added(write, old)
        return [by_key[key] for key in sorted(by_key, reverse=reverse)]


# The client and the transaction whose function runs. Tasks that the function starts inherit it.
_running: ContextVar[tuple[object, Transaction] | None] = ContextVar("transaction", default=None)


@contextmanager
def in_function(client: object, txn: Transaction) -> Iterator[None]:
    """Mark a block as the function of a transaction, for `check_not_in_transaction`."""
    token = _running.set((client, txn))
    try:
        yield
    finally:
        with suppress(ValueError):  # the garbage collector has closed a coroutine, in another context
            _running.reset(token)


def check_not_in_transaction(client: object) -> None:
    """Raise `RuntimeError` if the function of one of this client's transactions is the caller."""
    running = _running.get()
    if running is not None and running[0] is client and running[1]._state == "open":
        raise RuntimeError(
            "this call is in the function of a transaction, but would be no part of it, and would take effect again in "
            "each attempt: write with `txn` or `.within(txn)`, and pass `txn` to other functions. If you mean to write "
            "outside the transaction, use `kv.txn`"
        )


def _as_written(write: Put, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=write.value, lease=write.lease)


def _as_added(write: Add, old: Record | None) -> Record:
    return replace(old or Record(write.key, b"", 0, 0, 0), value=_sum_text(write, old.value if old else None))


def _sum_text(add: Add, value: bytes | None) -> bytes:
    try:
        return b"%d" % apply_add(add, value)
    except Refused as refusal:
        refusal.key = add.key
        raise
