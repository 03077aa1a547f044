"""Validates the *plain* reads of a transaction: those that its body makes through the client instead of `txn`.

A plain read returns the latest committed state, not the transaction's snapshot or its buffered writes. The commit
checks that the result is still current. Changes that the body itself made with `kv.txn` do not count.

If that `kv.txn` had a condition or ran under a lock, the body has protected its update of the key by other means, and a
retry would repeat it. The key is then validated only if the transaction writes it too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from itertools import chain
from typing import NamedTuple, cast

from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import ENTRIES, source_range
from kvstore.protocol.model import (
    SCANNED_BYTES_MAX,
    SCANNED_MAX,
    Add,
    Append,
    AppendResult,
    Compare,
    Delete,
    DeleteResult,
    Put,
    Range,
    RangeResult,
    ReadIndex,
    Record,
    Relation,
    SortBy,
    Target,
    Txn,
    TxnResult,
    in_range,
    key_after,
    unchanged,
)

PLAIN_READ_ADVICE = (
    "plain reads (`get`, `get_many`, `range`, `scan` or `page` on the client) are validated too. To leave one out, "
    'read before the transaction, or pass level="local" or a `revision`'
)


class Seen(NamedTuple):
    """A key (if `end` is None) or range that was read at `revision`. For a key, `record_count` is 0 or 1."""

    start: bytes
    end: bytes | None
    revision: int
    record_count: int
    mod_revision: int = 0  # of a key

    @classmethod
    def of_key(cls, key: bytes, revision: int, record: Record | None) -> Seen:
        return cls(key, None, revision, 0) if record is None else cls(key, None, revision, 1, record.mod_revision)

    @classmethod
    def of_page(cls, request: Range, page: RangeResult, revision: int) -> Seen:
        """Return the part of the requested range on which `page` depends."""
        start = request.start
        end = key_after(start) if request.end is None else request.end
        if not page.more or request.sort is not SortBy.KEY:
            return cls(start, end, revision, page.count)
        last = page.records[-1].key
        if request.reverse:
            return cls(last, end, revision, len(page.records))
        return cls(start, key_after(last), revision, len(page.records))

    def conditions(self) -> list[Compare]:
        """Return the conditions that hold while no record has been changed, added or deleted."""
        if self.end is None:
            return [unchanged(self.start, self.mod_revision)]
        return [
            Compare(self.start, Target.MOD_REVISION, Relation.LESS, self.revision + 1, self.end),
            Compare(self.start, Target.COUNT, Relation.EQUAL, self.record_count, self.end),
        ]


class _Span(NamedTuple):
    start: bytes
    end: bytes | None

    def overlap(self, other: _Span) -> _Span | None:
        if self.end is None:
            return self if in_range(self.start, *other) else None
        if other.end is None:
            return other.overlap(self)
        start = max(self.start, other.start)
        end = min(self.end, other.end) if self.end and other.end else self.end or other.end
        return _Span(start, end) if in_range(start, start, end) else None


ReadAt = Callable[[Range | ReadIndex], Awaitable[RangeResult]]


class PlainReads:
    """The plain reads of one transaction, and the writes that its body has sent with `kv.txn`."""

    __slots__ = ("_all", "_kept_bytes", "_own_writes", "_seen", "_taken_out", "records")

    def __init__(self) -> None:
        self._all: list[Seen] = []
        self._seen: dict[_Span, Seen] = {}  # the oldest read of each key and range
        self._taken_out: dict[bytes, Seen] = {}  # reads of keys that a conditional `kv.txn` has written since
        self.records: dict[bytes, Record] = {}  # lets a collection check that a put drops no unknown field
        self._kept_bytes = 0
        self._own_writes: dict[int, list[_Span]] = {}  # by revision

    def __len__(self) -> int:
        return len(self._all)

    def add(self, seen: Seen) -> None:
        self._all.append(seen)
        seen = self._join_pages(seen)
        earlier = self._seen.setdefault(_Span(seen.start, seen.end), seen)
        if seen.revision < earlier.revision:
            self._seen[_Span(seen.start, seen.end)] = seen

    def keep(self, records: Iterable[Record]) -> None:
        """Remember the records that were read, but no more than a commit could validate."""
        for record in records:
            if len(self.records) == SCANNED_MAX or self._kept_bytes > SCANNED_BYTES_MAX:
                return
            if record.value and record.key not in self.records:
                self.records[record.key] = record
                self._kept_bytes += len(record.value)

    def _join_pages(self, seen: Seen) -> Seen:
        """Merge a page with the previous one if they are adjacent, so that a whole scan needs only two conditions."""
        last = next(reversed(self._seen.values()), None)
        if last is None or last.end is None or seen.end is None or last.revision != seen.revision:
            return seen
        low, high = (last, seen) if last.start < seen.start else (seen, last)
        if not low.end or low.end != high.start:
            return seen
        self._seen.popitem()
        return Seen(low.start, high.end, seen.revision, low.record_count + high.record_count)

    def add_own_writes(self, request: Txn, result: TxnResult, *, is_conditional: bool) -> None:
        spans = list(_changed_spans(request, result))
        if spans:
            self._own_writes[result.revision] = spans
        for span in spans:
            if is_conditional and span.end is None and span in self._seen:
                self._taken_out.setdefault(span.start, self._seen.pop(span))

    async def agree_with(self, snapshot: int | None, read_at: ReadAt) -> bool:
        """Return whether every read would give the same result at `snapshot`, or without one, at the first read."""
        revision = self._all[0].revision if snapshot is None else snapshot
        for seen in dict.fromkeys(self._all):
            if (seen.mod_revision or seen.revision) <= revision <= seen.revision:
                continue
            if seen.start.startswith(ENTRIES):  # a condition can check a range of an index of any size
                return False
            spans = [_Span(seen.start, seen.end)]
            if await _mod_revisions(read_at, spans, revision) != await _mod_revisions(read_at, spans, seen.revision):
                return False
        return True

    def includes(self, key: bytes) -> bool:
        """Return whether `key` is a key, or the start of a range, that was read."""
        return any(span.start == key for span in self._seen)

    def is_written_outside(self, start: bytes, end: bytes | None) -> bool:
        """Return whether `kv.txn` wrote a single key in this range. Range deletes never wait for intents."""
        writes = chain.from_iterable(self._own_writes.values())
        return any(write.end is None and in_range(write.start, start, end) for write in writes)

    async def conditions(self, written_keys: Container[bytes], read_at: ReadAt) -> list[Compare]:
        """Return the conditions that hold unless someone else has changed what was read."""
        compares = []
        for seen in [*self._seen.values(), *(seen for key, seen in self._taken_out.items() if key in written_keys)]:
            compares += (await self._skip_own_writes(seen, read_at) if self._own_writes else seen).conditions()
        return compares

    async def _skip_own_writes(self, seen: Seen, read_at: ReadAt) -> Seen:
        """Return `seen` as of the body's last write to it, or unchanged if history shows another writer before then."""
        span = _Span(seen.start, seen.end)
        steps = {
            revision: overlaps
            for revision, writes in sorted(self._own_writes.items())
            if revision > seen.revision and (overlaps := _overlaps(span, writes))
        }
        if not steps:
            return seen
        expected = await _mod_revisions(read_at, [span], seen.revision)
        for revision, overlaps in steps.items():
            before = await _mod_revisions(read_at, overlaps, revision - 1)
            if any(expected.pop(key, 0) != mod_revision for key, mod_revision in before.items()):
                return seen
            after = await _mod_revisions(read_at, overlaps, revision)
            if any(key in expected for key in after):  # someone else had deleted it
                return seen
            expected |= after
        last = max(steps)
        if expected != await _mod_revisions(read_at, [span], last):
            return seen
        return Seen(seen.start, seen.end, last, len(expected), expected.get(seen.start, 0))


def _overlaps(span: _Span, writes: list[_Span]) -> list[_Span]:
    """Return the parts of `span` that `writes` may have changed. Any write to its collection may change an index."""
    source = _Span(*source_range(*span))
    parts = [part for write in writes if (part := write.overlap(source))]
    return [span] if parts and source != span else parts


def _changed_spans(request: Txn, result: TxnResult) -> Iterator[_Span]:
    operations = request.success if result.succeeded else request.failure
    for operation, outcome in zip(operations, result.results, strict=True):
        if isinstance(operation, Txn):
            yield from _changed_spans(operation, cast(TxnResult, outcome))
        elif isinstance(operation, (Put, Add)):
            yield _Span(operation.key, None)
        elif isinstance(operation, Append):
            yield _Span(cast(AppendResult, outcome).key, None)
        elif isinstance(operation, Delete) and cast(DeleteResult, outcome).deleted:
            yield _Span(operation.start, operation.end)


async def _mod_revisions(read_at: ReadAt, spans: list[_Span], revision: int) -> dict[bytes, int]:
    """Return the `mod_revision` of each key that existed in `spans` at `revision`."""
    mod_revisions: dict[bytes, int] = {}
    for start, end in spans:
        more = revision > 0  # the store was empty at 0, which a request would take for the latest revision
        while more:
            if start.startswith(ENTRIES) and end:
                page = await read_at(ReadIndex(start, end, 0, revision))
                if page.more:
                    message = f"this transaction read over 1 MiB of an index that it changed, and {PLAIN_READ_ADVICE}"
                    raise Refused(message, code="result_too_large")
            else:
                page = await read_at(Range(start, end, 0, revision, keys_only=True))
            mod_revisions |= {record.key: record.mod_revision for record in page.records}
            more = page.more
            if more:
                start = key_after(page.records[-1].key)
    return mod_revisions
