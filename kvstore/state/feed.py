"""The change feed that watches read, in revision order.

Changes from the last few entries are cached in memory (`Feed.recent_changes`), and older ones are read from the stored
history (`Feed.read`). History entries generally omit the records, which `Feed.event` looks up on demand.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Generator, Iterator, Sequence, Set
from contextlib import closing
from itertools import islice

from cachetools import FIFOCache
from msgspec import Struct

from kvstore.protocol import codec, model
from kvstore.state.budget import BYTES_PER_US
from kvstore.state.mvcc import Change, Overlay, Records
from kvstore.state.storage import layout
from kvstore.state.storage.layout import HISTORY, check_format, family_end, pack_u64, unpack_record
from kvstore.state.storage.storage import Storage
from kvstore.work import pace, paced

# Limits for the cache of recent entries, which must cover the few entries that a node applies before serving watches.
# Entries also reference the records that they replaced. Most of those are in the record cache anyway, but not the ones
# from a large range delete.
_RECENT_BATCHES_MAX = 8
_RECENT_BYTES_MAX = 48 * 1024 * 1024
# Memory per change, excluding its records. Significant only in large batches.
_CHANGE_MEMORY_BYTES = 256
# Decoding 50,000 changes takes 5 ms, so large batches stay cached while a reader pages through them. The cache is
# limited by encoded size. With short keys, a decoded batch is four times as large.
_LARGE_BATCH_CHANGES = 256
_BATCH_CACHE_BYTES = 16 * 1024 * 1024

# Maximum encoding overhead per change in a page of commits.
_CHANGE_OVERHEAD_BYTES = 48
# The cost of looking up a change's record.
_LOOKUP_COST_US = 10

_OFFSET_BITS = 32
Cursor = int
"""A position in the feed: a revision and an offset into its changes. It is packed into an int, which is comparable and
adds no garbage collection overhead."""

_NO_PREVIOUS_SLOTS: dict[int, int] = {}


def make_cursor(revision: int, offset: int = 0) -> Cursor:
    return revision << _OFFSET_BITS | offset


def cursor_revision(cursor: Cursor) -> int:
    return cursor >> _OFFSET_BITS


class KeyChange(Struct, gc=False):
    """A change to one key by one transaction. The cursor `place` points at it, and `after` just past it.

    - `content`: the packed record, False for a deletion, or None for a put whose record must be looked up.
    - `before`: the previous packed record, valid only if `before_known`.
    """

    key: bytes
    revision: int
    place: Cursor
    after: Cursor
    content: bytes | bool | None
    before: bytes | None = None
    before_known: bool = False

    @property
    def deleted(self) -> bool:
        return self.content is False


class LargeRevision(Struct):
    """A placeholder for a revision with too many changes. It lists only the keys, so read the changes from history."""

    revision: int
    keys: list[bytes]


class RecentBatch(Struct):
    """The changes made by one entry. The extension may cache its own encoding of them in `for_mirrors`."""

    first_revision: int
    last_revision: int
    events: layout.Events
    changes: dict[bytes, Change]
    replaced_bytes: int
    for_mirrors: bytes | None = None


class _LargeBatch:
    """A decoded and indexed history batch that is read incrementally."""

    __slots__ = ("events", "first_revision", "last_revision", "previous_slots", "revisions", "size_bytes")

    def __init__(self, events: layout.Events, size_bytes: int) -> None:
        self.events = events
        self.size_bytes = size_bytes
        self.revisions: list[int] = events[1::3]  # type: ignore[assignment]
        self.first_revision, self.last_revision = self.revisions[0], self.revisions[-1]
        # Maps an event to the previous event for the same key in this batch, which contains the old record.
        self.previous_slots: dict[int, int] = {}
        keys = events[::3]
        if len(set(keys)) < len(keys):
            last_slots: dict[object, int] = {}
            for slot in range(0, len(events), 3):
                key = events[slot]
                if key in last_slots:
                    self.previous_slots[slot] = last_slots[key]
                last_slots[key] = slot


class Feed:
    __slots__ = ("_batch_cache", "_recent", "_recent_bytes", "_records", "_storage")

    def __init__(self, storage: Storage, records: Records) -> None:
        self._storage = storage
        self._records = records
        self._recent: deque[RecentBatch] = deque()
        self._recent_bytes = 0
        # Keyed by first revision. A batch larger than the whole cache evicts all others.
        self._batch_cache: FIFOCache[int, _LargeBatch] = FIFOCache(
            _BATCH_CACHE_BYTES, lambda batch: min(batch.size_bytes, _BATCH_CACHE_BYTES)
        )

    def mark_committed(self, overlay: Overlay, replaced_bytes: int) -> None:
        """Cache the changes of an applied entry. `replaced_bytes` is the approximate size of the replaced records."""
        events = overlay.events
        if events:
            first = events[1]
            last = events[-2]
            assert isinstance(first, int)
            assert isinstance(last, int)
            recent = self._recent
            replaced_bytes += _CHANGE_MEMORY_BYTES * max(0, len(overlay.changes) - _LARGE_BATCH_CHANGES)
            recent.append(RecentBatch(first, last, events, overlay.changes, replaced_bytes))
            self._recent_bytes += replaced_bytes
            while len(recent) > _RECENT_BATCHES_MAX or (self._recent_bytes > _RECENT_BYTES_MAX and len(recent) > 1):
                self._recent_bytes -= recent.popleft().replaced_bytes

    def recent_changes(
        self, first: int, limit: int, keys: Set[bytes] | None = None
    ) -> list[KeyChange | LargeRevision] | None:
        """Return all changes starting at revision `first`, or None if they are no longer cached.

        A revision with more than `limit` changes is returned as a `LargeRevision`. If `keys` is given, individual
        changes to other keys are omitted.
        """
        if not self._recent or self._recent[0].first_revision > first:
            return None
        batches = [batch for batch in self._recent if batch.last_revision >= first]  # the deque may grow during a pause
        return [part for batch in batches for part in _batch_changes(batch, first, limit, keys)]

    def recent_keys(self, first: int, limit: int) -> list[bytes] | None:
        """Return a superset of the keys changed from revision `first` on, or None if over `limit` or not cached."""
        if not self._recent or self._recent[0].first_revision > first:
            return None
        keys: list[bytes] = []
        for batch in reversed(self._recent):
            if batch.last_revision < first:
                break
            if len(keys) + len(batch.changes) > limit:
                return None
            keys += batch.changes
        return keys

    def recent_batches(self, after: int, last: int) -> list[RecentBatch] | None:
        """Return the batches that cover the revisions in `(after, last]`.

        Returns None if they are no longer cached, or if no batch ends at `last`.
        """
        if after == last:
            return []
        batches = [batch for batch in self._recent if after < batch.last_revision <= last]
        return (
            batches
            if batches and batches[0].first_revision <= after + 1 and batches[-1].last_revision == last
            else None
        )

    def changes_for_key(self, key: bytes, first: int) -> list[KeyChange] | None:
        """Return the changes to `key` starting at revision `first`, without scanning the feed.

        Returns None unless the record predates `first` and has been replaced at most once since. Raises
        `StorageFailed`.
        """
        records = self._records
        if (packed := records.get(key)) is None or first <= records.compacted_revision:
            return None
        if (revision := layout.unpack_mod_revision(packed)) < first:
            return []
        before = records.get_at(key, revision - 1)
        if before is None or layout.unpack_mod_revision(before) >= first:
            return None
        return [KeyChange(key, revision, make_cursor(revision), make_cursor(revision + 1), packed, before, True)]

    def read(self, cursor: Cursor) -> Generator[KeyChange, None, None]:
        """Yield every change starting at `cursor`, whose revision must not be compacted.

        Iteration may raise `StorageFailed`. Release the iterator before closing the storage.
        """
        first = cursor_revision(cursor)
        start = HISTORY + pack_u64(first)
        cached = self._find_cached_batch(first)
        if cached is not None:
            yield from self._read_large(cached, cursor)
            start = HISTORY + pack_u64(cached.last_revision + 1)
        else:
            for batch_key, _ in self._storage.scan(HISTORY, HISTORY + pack_u64(first + 1), reverse=True):
                start = batch_key  # the batch containing `first` may start at an earlier revision
                break
        for _, encoded in self._storage.scan(start, family_end(HISTORY)):
            batch = layout.decode_batch_record(encoded)
            check_format(batch.format)
            events = batch.events
            if len(events) > 3 * _LARGE_BATCH_CHANGES:
                yield from self._read_large(_LargeBatch(events, len(encoded)), cursor)
            else:
                yield from _stored_changes(events, events[1::3], _NO_PREVIOUS_SLOTS, cursor)  # type: ignore[arg-type]

    def commits(self, cursor: Cursor, last: int) -> tuple[list[model.Commit], Cursor]:
        """Return a page of changes from `cursor` up to revision `last`, and the cursor for the next page.

        The cursor's revision must not be compacted. May pause. Raises `StorageFailed`.
        """
        by_commit: dict[tuple[int, int], tuple[list[model.Record], list[bytes]]] = {}
        size_bytes = 0
        with closing(self._read_with_log_time(cursor, last)) as changes:
            for change, log_time_ms in islice(changes, model.EXPORT_RECORDS_MAX):
                key = change.key
                revision = change.revision
                content = change.content
                packed = self._records.get_at(key, revision) if content is None else content
                assert packed is not None, f"history has no record of {key!r} at revision {revision}"
                if not isinstance(packed, bytes):
                    packed = b""
                size_bytes += len(key) + len(packed) + _CHANGE_OVERHEAD_BYTES
                if by_commit and size_bytes > model.RESULT_BYTES_MAX:
                    break
                records, deleted = by_commit.setdefault((revision, log_time_ms), ([], []))
                if packed:
                    records.append(unpack_record(key, packed))
                else:
                    deleted.append(key)
                cursor = change.after
                pace(_LOOKUP_COST_US + len(packed) // BYTES_PER_US)
        return [
            model.Commit(*header, tuple(records), tuple(deleted)) for header, (records, deleted) in by_commit.items()
        ], cursor

    def _read_with_log_time(self, cursor: Cursor, last: int) -> Generator[tuple[KeyChange, int], None, None]:
        """Yield (change, log time) from `cursor` up to `last`, which must be the final revision of an entry."""
        first = cursor_revision(cursor)
        if first > last:
            return
        start, _ = next(self._storage.scan(HISTORY, HISTORY + pack_u64(first + 1), reverse=True))
        for _, encoded in self._storage.scan(start, HISTORY + pack_u64(last + 1)):
            batch = layout.decode_batch_record(encoded)
            check_format(batch.format)
            pace(len(batch.events) // 8)
            for change in _stored_changes(batch.events, batch.events[1::3], _NO_PREVIOUS_SLOTS, cursor):  # type: ignore[arg-type]
                yield change, batch.log_time_ms

    def _read_large(self, batch: _LargeBatch, cursor: Cursor) -> Iterator[KeyChange]:
        """Yield a large batch's changes starting at `cursor`, keeping the batch cached until it is fully read."""
        cache = self._batch_cache
        cache_key = batch.first_revision
        if cache_key not in cache:
            cache[cache_key] = batch
        yield from _stored_changes(batch.events, batch.revisions, batch.previous_slots, cursor)
        cache.pop(cache_key, None)

    def _find_cached_batch(self, revision: int) -> _LargeBatch | None:
        for batch in self._batch_cache.values():
            if batch.first_revision <= revision <= batch.last_revision:
                return batch
        return None

    def event(self, change: KeyChange, prev: bool) -> bytes:
        """Return the encoded `model.Event`, including the previous record if `prev`. Raises `StorageFailed`."""
        key = change.key
        revision = change.revision
        content = change.content
        record = before = None
        if content is not False:
            packed = self._records.get_at(key, revision) if content is None else content
            assert isinstance(packed, bytes), f"history has no record of {key!r} at revision {revision}"
            record = unpack_record(key, packed)
        if prev:
            packed_before = change.before if change.before_known else self._records.get_at(key, revision - 1)
            before = None if packed_before is None else unpack_record(key, packed_before)
        return codec.encode_event(model.Event(key, revision, record, before))


def _stored_changes(
    events: layout.Events, revisions: list[int], previous_slots: dict[int, int], cursor: Cursor
) -> Iterator[KeyChange]:
    """Yield the batch's changes at or after `cursor`. Seeking takes O(log n)."""
    end = len(events)
    batch_start = revisions[0] << _OFFSET_BITS
    first_slot = 0
    if cursor > batch_start:
        first = cursor_revision(cursor)
        first_slot = 3 * (bisect_left(revisions, first) + cursor - make_cursor(first))
    else:
        cursor = batch_start
    for slot in range(first_slot, end, 3):
        key, revision, content = events[slot : slot + 3]
        is_last = slot + 3 == end or events[slot + 4] != revision
        next_cursor = (revision + 1) << _OFFSET_BITS if is_last else cursor + 1  # type: ignore[operator]
        if slot in previous_slots:
            replaced = events[previous_slots[slot] + 2] or None
            yield KeyChange(key, revision, cursor, next_cursor, content, replaced, True)  # type: ignore[arg-type]
        else:
            yield KeyChange(key, revision, cursor, next_cursor, content)  # type: ignore[arg-type]
        cursor = next_cursor


def _batch_changes(
    batch: RecentBatch, first: int, limit: int, key_filter: Set[bytes] | None
) -> Sequence[KeyChange | LargeRevision]:
    """Return one batch's contribution to `Feed.recent_changes`."""
    events = batch.events
    count = len(events) // 3
    before: dict[bytes, bytes | None] = {}
    if count - (batch.last_revision - batch.first_revision) <= limit:
        return _build_changes(batch, first, key_filter, before, 0, count)
    revisions: list[int] = events[1::3]  # type: ignore[assignment]
    parts: list[KeyChange | LargeRevision] = []
    consumed = start = 0
    while start < count:
        revision = revisions[start]
        end = bisect_right(revisions, revision, start)
        if end - start > limit:
            parts += _build_changes(batch, first, key_filter, before, consumed, start)
            keys: list[bytes] = events[3 * start : 3 * end : 3]  # type: ignore[assignment]
            if revision >= first:
                parts.append(LargeRevision(revision, keys))
            if end < count:
                contents = events[3 * start + 2 : 3 * end : 3]
                before.update({key: content or None for key, content in zip(keys, contents, strict=True)})  # type: ignore[misc]
            consumed = end
        start = end
    parts += _build_changes(batch, first, key_filter, before, consumed, count)
    return parts


def _build_changes(
    batch: RecentBatch,
    first: int,
    key_filter: Set[bytes] | None,
    before: dict[bytes, bytes | None],
    start: int,
    end: int,
) -> list[KeyChange]:
    """Return the changes for events `[start, end)` that match `key_filter` and are at revision `first` or later.

    `before` holds the records written by earlier events in the batch, and is updated in place.
    """
    changes: list[KeyChange] = []
    events = batch.events
    revisions: list[int] = events[3 * start + 1 : 3 * end : 3]  # type: ignore[assignment]
    slots: Sequence[int] = range(3 * start, 3 * end, 3)
    if key_filter is not None:
        slots = [slot for slot in slots if events[slot] in key_filter]
    for slot in paced(slots, 2):
        key, revision, content = events[slot : slot + 3]
        assert isinstance(key, bytes)
        assert isinstance(revision, int)
        change = batch.changes[key]
        packed = change.record if content is None else content
        if revision >= first:
            cursor = revision << _OFFSET_BITS | slot // 3 - start - bisect_left(revisions, revision)
            is_last = slot + 3 == 3 * end or events[slot + 4] != revision
            next_cursor = (revision + 1) << _OFFSET_BITS if is_last else cursor + 1
            changes.append(KeyChange(key, revision, cursor, next_cursor, packed, before.get(key, change.before), True))  # type: ignore[arg-type]
        before[key] = packed if isinstance(packed, bytes) else None
    return changes
