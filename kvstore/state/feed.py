"""The change feed that watches read, in revision order.

Changes from the last few entries are cached in memory (`Feed.recent_changes`), and older ones are read from the stored
history (`Feed.read`). History entries generally omit the records, which `Feed.event` looks up on demand.

A revision can contain tens of thousands of changes. If it exceeds the reader's limit, `Feed.recent_changes` returns
only its keys, and the reader pages through the history using a `Cursor`.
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
from kvstore.state.storage.layout import HISTORY, check_format, family_end, pack_u64, record_of
from kvstore.state.storage.storage import Storage
from kvstore.work import pace, paced

# Limits for the cache of recent entries, which must cover the few entries that a node applies before serving watches.
# Entries also reference the records that they replaced. Most of those are in the record cache anyway, but not the ones
# from a large range delete.
_FRESH_BATCHES = 8
_FRESH_BYTES = 48 * 1024 * 1024
# Memory per change, excluding its records. Significant only in large batches.
_FRESH_CHANGE_BYTES = 256
# Decoding 50,000 changes takes 5 ms, so large batches stay cached while a reader pages through them. The cache is
# limited by encoded size. With short keys, a decoded batch is four times as large.
_LARGE_BATCH_CHANGES = 256
_HALF_READ_BYTES = 16 * 1024 * 1024

# Maximum encoding overhead per change in a page of commits.
_CHANGE_OVERHEAD_BYTES = 48
# The cost of looking up a change's record.
_LOOK_UP_US = 10

_AT_BITS = 32
Place = int
"""A position in the feed: a revision and an offset into its changes. It is packed into an int, which is comparable and
adds no garbage collection overhead."""

_NO_EARLIER: dict[int, int] = {}


def place_of(revision: int, at: int = 0) -> Place:
    return revision << _AT_BITS | at


def revision_of(place: Place) -> int:
    return place >> _AT_BITS


class Changed(Struct, gc=False):
    """A change to one key by one transaction. `cursor` points at this change, and `next_cursor` just past it.

    - `content`: the packed record, False for a deletion, or None for a put whose record must be looked up.
    - `before`: the previous packed record, valid only if `before_known`.
    """

    key: bytes
    revision: int
    place: Place
    after: Place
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


class FreshBatch(Struct):
    """The changes made by one entry. The extension may cache its own encoding of them in `mirror_payload`."""

    first_revision: int
    last_revision: int
    events: layout.Events
    changes: dict[bytes, Change]
    replaced_bytes: int
    for_mirrors: bytes | None = None


class _LargeBatch:
    """A decoded and indexed history batch that is read incrementally."""

    __slots__ = ("earlier", "events", "first_revision", "last_revision", "revisions", "size_bytes")

    def __init__(self, events: layout.Events, size_bytes: int) -> None:
        self.events = events
        self.size_bytes = size_bytes
        self.revisions: list[int] = events[1::3]  # type: ignore[assignment]
        self.first_revision, self.last_revision = self.revisions[0], self.revisions[-1]
        # Maps an event to the previous event for the same key in this batch, which contains the old record.
        self.earlier: dict[int, int] = {}
        keys = events[::3]
        if len(set(keys)) < len(keys):
            newest: dict[object, int] = {}
            for slot in range(0, len(events), 3):
                key = events[slot]
                if key in newest:
                    self.earlier[slot] = newest[key]
                newest[key] = slot


class Feed:
    __slots__ = ("_fresh", "_fresh_bytes", "_half_read", "_records", "_storage")

    def __init__(self, storage: Storage, records: Records) -> None:
        self._storage = storage
        self._records = records
        self._fresh: deque[FreshBatch] = deque()
        self._fresh_bytes = 0
        # Keyed by first revision. A batch larger than the whole cache evicts all others.
        self._half_read: FIFOCache[int, _LargeBatch] = FIFOCache(
            _HALF_READ_BYTES, lambda batch: min(batch.size_bytes, _HALF_READ_BYTES)
        )

    def committed(self, overlay: Overlay, replaced_bytes: int) -> None:
        """Cache the changes of an applied entry. `replaced_bytes` is the approximate size of the replaced records."""
        events = overlay.events
        if events:
            first, last = events[1], events[-2]
            assert isinstance(first, int)
            assert isinstance(last, int)
            fresh = self._fresh
            replaced_bytes += _FRESH_CHANGE_BYTES * max(0, len(overlay.changes) - _LARGE_BATCH_CHANGES)
            fresh.append(FreshBatch(first, last, events, overlay.changes, replaced_bytes))
            self._fresh_bytes += replaced_bytes
            while len(fresh) > _FRESH_BATCHES or (self._fresh_bytes > _FRESH_BYTES and len(fresh) > 1):
                self._fresh_bytes -= fresh.popleft().replaced_bytes

    def fresh(self, first: int, most: int, keys: Set[bytes] | None = None) -> list[Changed | LargeRevision] | None:
        """Return all changes starting at revision `first`, or None if they are no longer cached.

        A revision with more than `limit` changes is returned as a `LargeRevision`. If `keys` is given, individual
        changes to other keys are omitted.
        """
        if not self._fresh or self._fresh[0].first_revision > first:
            return None
        batches = [batch for batch in self._fresh if batch.last_revision >= first]  # the deque may grow during a pause
        return [part for batch in batches for part in _parts(batch, first, most, keys)]

    def fresh_keys(self, first: int, most: int) -> list[bytes] | None:
        """Return a superset of the keys changed at or after revision `first`.

        Returns None if there are more than `limit`, or if they are no longer cached.
        """
        if not self._fresh or self._fresh[0].first_revision > first:
            return None
        keys: list[bytes] = []
        for batch in reversed(self._fresh):
            if batch.last_revision < first:
                break
            if len(keys) + len(batch.changes) > most:
                return None
            keys += batch.changes
        return keys

    def fresh_batches(self, after: int, last: int) -> list[FreshBatch] | None:
        """Return the batches that cover the revisions in `(after, last]`.

        Returns None if they are no longer cached, or if no batch ends at `last`.
        """
        if after == last:
            return []
        found = [batch for batch in self._fresh if after < batch.last_revision <= last]
        return found if found and found[0].first_revision <= after + 1 and found[-1].last_revision == last else None

    def of_key(self, key: bytes, first: int) -> list[Changed] | None:
        """Return the changes to `key` starting at revision `first`, without scanning the feed.

        Returns None unless the record predates `first` and has been replaced at most once since. Raises
        `StorageFailed`.
        """
        records = self._records
        if (packed := records.get(key)) is None or first <= records.compacted_revision:
            return None
        if (revision := layout.mod_revision_of(packed)) < first:
            return []
        before = records.get_at(key, revision - 1)
        if before is None or layout.mod_revision_of(before) >= first:
            return None
        return [Changed(key, revision, place_of(revision), place_of(revision + 1), packed, before, True)]

    def read(self, place: Place) -> Generator[Changed, None, None]:
        """Yield every change starting at `cursor`, whose revision must not be compacted.

        Iteration may raise `StorageFailed`. Release the iterator before closing the storage.
        """
        first = revision_of(place)
        start = HISTORY + pack_u64(first)
        half_read = self._half_read_with(first)
        if half_read is not None:
            yield from self._read_large(half_read, place)
            start = HISTORY + pack_u64(half_read.last_revision + 1)
        else:
            for batch_key, _ in self._storage.scan(HISTORY, HISTORY + pack_u64(first + 1), reverse=True):
                start = batch_key  # the batch containing `first` may start at an earlier revision
                break
        for _, encoded in self._storage.scan(start, family_end(HISTORY)):
            batch = layout.decode_batch_record(encoded)
            check_format(batch.format)
            events = batch.events
            if len(events) > 3 * _LARGE_BATCH_CHANGES:
                yield from self._read_large(_LargeBatch(events, len(encoded)), place)
            else:
                yield from _stored_changes(events, events[1::3], _NO_EARLIER, place)  # type: ignore[arg-type]

    def commits(self, place: Place, last: int) -> tuple[list[model.Commit], Place]:
        """Return a page of changes from `cursor` up to revision `last`, and the cursor for the next page.

        The cursor's revision must not be compacted. May pause. Raises `StorageFailed`.
        """
        found: dict[tuple[int, int], tuple[list[model.Record], list[bytes]]] = {}
        size_bytes = 0
        with closing(self._stamped(place, last)) as changes:
            for changed, log_time_ms in islice(changes, model.EXPORT_RECORDS_MAX):
                key, revision, content = changed.key, changed.revision, changed.content
                packed = self._records.get_at(key, revision) if content is None else content
                assert packed is not None, f"history has no record of {key!r} at revision {revision}"
                if not isinstance(packed, bytes):
                    packed = b""
                size_bytes += len(key) + len(packed) + _CHANGE_OVERHEAD_BYTES
                if found and size_bytes > model.RESULT_BYTES_MAX:
                    break
                records, deleted = found.setdefault((revision, log_time_ms), ([], []))
                if packed:
                    records.append(record_of(key, packed))
                else:
                    deleted.append(key)
                place = changed.after
                pace(_LOOK_UP_US + len(packed) // BYTES_PER_US)
        return [model.Commit(*at, tuple(records), tuple(deleted)) for at, (records, deleted) in found.items()], place

    def _stamped(self, place: Place, last: int) -> Generator[tuple[Changed, int], None, None]:
        """Yield (change, log time) from `cursor` up to `last`, which must be the final revision of an entry."""
        first = revision_of(place)
        if first > last:
            return
        start, _ = next(self._storage.scan(HISTORY, HISTORY + pack_u64(first + 1), reverse=True))
        for _, encoded in self._storage.scan(start, HISTORY + pack_u64(last + 1)):
            batch = layout.decode_batch_record(encoded)
            check_format(batch.format)
            pace(len(batch.events) // 8)
            for changed in _stored_changes(batch.events, batch.events[1::3], _NO_EARLIER, place):  # type: ignore[arg-type]
                yield changed, batch.log_time_ms

    def _read_large(self, batch: _LargeBatch, place: Place) -> Iterator[Changed]:
        """Yield a large batch's changes starting at `cursor`, keeping the batch cached until it is fully read."""
        half_read, name = self._half_read, batch.first_revision
        if name not in half_read:
            half_read[name] = batch
        yield from _stored_changes(batch.events, batch.revisions, batch.earlier, place)
        half_read.pop(name, None)

    def _half_read_with(self, revision: int) -> _LargeBatch | None:
        for batch in self._half_read.values():
            if batch.first_revision <= revision <= batch.last_revision:
                return batch
        return None

    def event(self, changed: Changed, prev: bool) -> bytes:
        """Return the encoded `model.Event`, including the previous record if `prev`. Raises `StorageFailed`."""
        key, revision, content = changed.key, changed.revision, changed.content
        record = before = None
        if content is not False:
            packed = self._records.get_at(key, revision) if content is None else content
            assert isinstance(packed, bytes), f"history has no record of {key!r} at revision {revision}"
            record = record_of(key, packed)
        if prev:
            packed_before = changed.before if changed.before_known else self._records.get_at(key, revision - 1)
            before = None if packed_before is None else record_of(key, packed_before)
        return codec.encode_event(model.Event(key, revision, record, before))


def _stored_changes(
    events: layout.Events, revisions: list[int], earlier: dict[int, int], place: Place
) -> Iterator[Changed]:
    """Yield the batch's changes at or after `cursor`. Seeking takes O(log n)."""
    end, begin = len(events), revisions[0] << _AT_BITS
    slot = 0
    if place > begin:
        first = revision_of(place)
        slot = 3 * (bisect_left(revisions, first) + place - place_of(first))
    else:
        place = begin
    for at in range(slot, end, 3):
        key, revision, content = events[at : at + 3]
        is_last = at + 3 == end or events[at + 4] != revision
        after = (revision + 1) << _AT_BITS if is_last else place + 1  # type: ignore[operator]
        if at in earlier:
            replaced = events[earlier[at] + 2] or None
            yield Changed(key, revision, place, after, content, replaced, True)  # type: ignore[arg-type]
        else:
            yield Changed(key, revision, place, after, content)  # type: ignore[arg-type]
        place = after


def _parts(batch: FreshBatch, first: int, most: int, wanted: Set[bytes] | None) -> Sequence[Changed | LargeRevision]:
    """Return one batch's contribution to `Feed.recent_changes`."""
    events = batch.events
    count = len(events) // 3
    before: dict[bytes, bytes | None] = {}
    if count - (batch.last_revision - batch.first_revision) <= most:
        return _changes(batch, first, wanted, before, 0, count)
    revisions: list[int] = events[1::3]  # type: ignore[assignment]
    parts: list[Changed | LargeRevision] = []
    done = begin = 0
    while begin < count:
        revision = revisions[begin]
        end = bisect_right(revisions, revision, begin)
        if end - begin > most:
            parts += _changes(batch, first, wanted, before, done, begin)
            keys: list[bytes] = events[3 * begin : 3 * end : 3]  # type: ignore[assignment]
            if revision >= first:
                parts.append(LargeRevision(revision, keys))
            if end < count:
                contents = events[3 * begin + 2 : 3 * end : 3]
                before.update({key: content or None for key, content in zip(keys, contents, strict=True)})  # type: ignore[misc]
            done = end
        begin = end
    parts += _changes(batch, first, wanted, before, done, count)
    return parts


def _changes(
    batch: FreshBatch, first: int, wanted: Set[bytes] | None, before: dict[bytes, bytes | None], begin: int, end: int
) -> list[Changed]:
    """Return the changes for events `[start, end)` that match `key_filter` and are at revision `first` or later.

    `before` holds the records written by earlier events in the batch, and is updated in place.
    """
    changes: list[Changed] = []
    events = batch.events
    revisions: list[int] = events[3 * begin + 1 : 3 * end : 3]  # type: ignore[assignment]
    slots: Sequence[int] = range(3 * begin, 3 * end, 3)
    if wanted is not None:
        slots = [slot for slot in slots if events[slot] in wanted]
    for slot in paced(slots, 2):
        key, revision, content = events[slot : slot + 3]
        assert isinstance(key, bytes)
        assert isinstance(revision, int)
        change = batch.changes[key]
        packed = change.record if content is None else content
        if revision >= first:
            place = revision << _AT_BITS | slot // 3 - begin - bisect_left(revisions, revision)
            is_last = slot + 3 == 3 * end or events[slot + 4] != revision
            after = (revision + 1) << _AT_BITS if is_last else place + 1
            changes.append(Changed(key, revision, place, after, packed, before.get(key, change.before), True))  # type: ignore[arg-type]
        before[key] = packed if isinstance(packed, bytes) else None
    return changes
