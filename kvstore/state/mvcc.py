"""MVCC (multi-version concurrency control): versioned records, reads at any revision, and compaction.

For example, if a key is written at revisions 5 and 9, a read at revision 7 returns the first version, until the store
is compacted past revision 7. The old versions make up the *history*.

`Records` is the committed state, with a cache of hot records in front of the storage. `Overlay` buffers changes on top
of it while an entry is applied, and `Records.prepare` turns them into storage operations. See `storage/layout.py` for
the on-disk format.

Rules:
- Packed records are immutable, so the cache, the overlay and the storage can share them.
- `Records` changes only in `mark_committed`, after the batch has been written. A failed write does not affect reads.
- Only revisions determine what is readable. Epochs are the units in which a replica deletes history from disk, and
  never affect a response.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from contextlib import suppress
from heapq import merge
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import Any

from msgspec import Struct

from kvstore.protocol import defaults
from kvstore.state.access.keys import Access
from kvstore.state.budget import BYTES_PER_US, Budget, Pairs
from kvstore.state.index_catalog import DISABLED
from kvstore.state.leases import LeaseChanges, Leases
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    AFTER_TERMINATOR,
    CURRENT,
    FORMAT,
    HISTORY,
    MOD_REVISION,
    NO_LEASE,
    RECORD_LEASE,
    REPLACED,
    REPLACED_PREFIX_BYTES,
    REPLACED_SUFFIX_BYTES,
    TERMINATOR,
    VERSION_HEADER_BYTES,
    WHOLE_RECORD,
    WITHIN_BATCH,
    Epoch,
    Position,
    check_format,
    escape,
    family_end,
    pack_u64,
    pack_version_header,
    replaced_prefix,
    unescape,
    unpack_mod_revision,
    unpack_version_header,
)
from kvstore.state.storage.storage import Batch, Storage
from kvstore.work import pace, paced, paced_sorted

# The cache has two generations of this size. When the hot one fills up, it replaces the cold one.
CACHE_GENERATION_BYTES = 32 * 1024 * 1024
# Overhead per cached record: two bytes objects and a dict slot.
_CACHE_ENTRY_BYTES = 160
# Evicting this many records takes about 1 ms. A whole generation would stall every node for 15 ms at the same entry.
_EVICTION_BATCH_SIZE = 4096
# Prefetching cannot pause and takes 2 to 3 ms per MiB. Records can be 1 MiB each, so it reads small batches and stops
# once it exceeds the byte limit. Only small records benefit anyway.
_PREFETCH_BATCH_SIZE = 16
_PREFETCHED_BYTES_MAX = 4 * 1024 * 1024
# The number of decoded history batches to cache. Reads at an old revision often reuse the same batch.
_BATCH_CACHE_SIZE = 4


class Retention(Struct, frozen=True):
    """How much history automatic compaction retains. The leader's settings apply.

    History covers the last `age_ms` of log time. `batches` (log entries) and `size_bytes` cap it under heavy load.
    """

    age_ms: int = defaults.HISTORY_AGE_S * 1000
    batches: int = 1_000_000
    size_bytes: int = defaults.HISTORY_BYTES


# An epoch covers 1/16 of each limit, so a replica retains at most 1/16 too much, and a read at an old revision searches
# a few dozen epochs.
_RETAINED_EPOCHS = 16
# After this many versions of one key, a history scan seeks to the next key. A seek costs about eight steps.
_STEPS_BEFORE_SEEK = 8

# The cost of starting a scan, and of looking up an old version of a key.
_SEEK_COST_US = 20
_HISTORY_LOOKUP_COST_US = 100
_REVERSE_SEEK_COST_US = 2 * _SEEK_COST_US  # the storage first reads the lowest keys of the range
# Throughput for searching a history batch, and for skipping its changes during a scan.
_EVENT_SLOTS_PER_US = 8
_HISTORY_BYTES_PER_US = 2
# About the size of one change in a history batch. A scan skips one obsolete version for each before it reads them.
_HISTORY_BYTES_PER_SKIP = 32
# For larger writes, re-sorting the changed keys is cheaper than inserting each one.
_INSORT_KEYS_MAX = 256
# Larger entries are sorted by key, which halves the time of the uninterruptible storage write.
_UNSORTED_CHANGES_MAX = 2048
_PACE_INTERVAL_BYTES = 1024 * 1024
# Updating the cache cannot pause. Beyond this many changes, clearing it is faster.
_CACHED_CHANGES_MAX = 65_536

_get_key, _get_size, _get_first_revision = itemgetter(0), attrgetter("size_bytes"), attrgetter("first_revision")
_Charge = Callable[[int], None]
_IndexedBatch = tuple[layout.Events, dict[object, list[int]]]


def _no_charge(_cost_us: int) -> None:
    pass


Pending = dict[bytes, bytes | None]
"""Packed records by key, with None for a key that is deleted or missing."""


class Change(Struct, gc=False):
    """The current entry's net change to one key.

    `record` is the latest record (None if deleted), and `before` is the record before the entry. The entry first wrote
    the key at `first_revision` and last at `revision`. `slot` indexes the last event's content in `Overlay.events`.
    """

    record: bytes | None
    before: bytes | None
    first_revision: int
    revision: int
    slot: int


class Records:
    __slots__ = (
        "_batches",
        "_cold",
        "_first_revisions",
        "_get",
        "_get_many",
        "_hot",
        "_hot_bytes",
        "_retention",
        "_storage",
        "absent",
        "checksum",
        "compacted_revision",
        "epochs",
        "indexes",
        "records_bytes",
        "revision",
    )

    def __init__(self, storage: Storage, position: Position, epochs: list[Epoch], retention: Retention) -> None:
        """Open the records at `position`. `epochs` must be ordered oldest first."""
        self._storage = storage
        self._get = storage.get
        self._get_many = storage.get_many
        self._retention = retention
        self.revision = position.revision
        self.compacted_revision = position.compacted_revision
        self.epochs = epochs
        self.indexes = DISABLED
        self._first_revisions = [epoch.first_revision for epoch in epochs]
        self._hot: dict[bytes, bytes] = {}
        self._cold: dict[bytes, bytes] = {}
        self._hot_bytes = 0
        self.absent: set[bytes] = set()  # prefetched keys without a record; cleared after each entry
        self._batches: deque[_IndexedBatch] = deque(maxlen=_BATCH_CACHE_SIZE)
        self.checksum = self._stored_checksum(self.revision)
        self.records_bytes = position.records_bytes
        if self.records_bytes < 0:
            self.records_bytes = sum(len(key) + len(packed) for key, packed in self.scan(b"", b""))

    @property
    def history_bytes(self) -> int:
        return sum(map(_get_size, self.epochs))

    # --- current reads ------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the packed record for `key`, or None. Costs a dict lookup on a cache hit, and 2 to 5 us on a miss."""
        packed = self._hot.get(key)
        if packed is not None:
            return packed
        packed = self._cold.get(key)
        if packed is None:
            if key in self.absent:
                return None
            packed = self._get(CURRENT + key)
            if packed is None:
                return None
            if packed[0] != FORMAT:
                check_format(packed[0])
        self._hot[key] = packed
        self._hot_bytes += len(key) + len(packed) + _CACHE_ENTRY_BYTES
        if self._hot_bytes > CACHE_GENERATION_BYTES:
            self._rotate_cache()
        return packed

    def peek(self, key: bytes) -> bytes | None:
        """Like `get`, but change nothing, so that any thread can call it. The result is invalid during a commit."""
        packed = self._hot.get(key) or self._cold.get(key) or self._storage.peek(CURRENT + key)
        if packed is not None and packed[0] != FORMAT:
            check_format(packed[0])
        return packed

    def prefetch(self, keys: Iterable[bytes]) -> int:
        """Load records into the cache with batched reads, which cost about half as much as individual ones.

        Returns the number of bytes loaded. Raises `StorageFailed`.
        """
        hot = self._hot
        cold = self._cold
        uncached = set(keys).difference(hot).difference(cold)
        self.absent.clear()
        if len(uncached) < 2:
            return 0
        ordered = sorted(uncached)
        size_bytes = 0
        for offset in range(0, len(ordered), _PREFETCH_BATCH_SIZE):
            if size_bytes > _PREFETCHED_BYTES_MAX:
                break
            chunk = ordered[offset : offset + _PREFETCH_BATCH_SIZE]
            for key, packed in zip(chunk, self._get_many([CURRENT + key for key in chunk]), strict=True):
                if packed is None:
                    self.absent.add(key)
                elif packed[0] == FORMAT:  # other formats are left for `get` to check
                    hot[key] = packed
                    size_bytes += len(key) + len(packed) + _CACHE_ENTRY_BYTES
        self._hot_bytes += size_bytes
        if self._hot_bytes > CACHE_GENERATION_BYTES:
            self._rotate_cache()
        return size_bytes

    def get_uncached(self, keys: list[bytes]) -> list[bytes | None]:
        """Return the packed records with one batched read. Like a scan, this leaves the cache to point reads."""
        records = self._get_many([CURRENT + key for key in keys])
        for packed in records:
            if packed is not None and packed[0] != FORMAT:
                check_format(packed[0])
        return records

    def get_cached(self, keys: Iterable[bytes]) -> Iterable[tuple[bytes, bytes]]:
        hits = list(filter(self._hot.__contains__, keys))
        return zip(hits, map(self._hot.__getitem__, hits), strict=True)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield (key, packed record) in `[start, end)`. If `end` is b"", there is no upper bound."""
        upper = CURRENT + end if end else family_end(CURRENT)
        for key, packed in self._storage.scan(CURRENT + start, upper, reverse):
            if packed[0] != FORMAT:
                check_format(packed[0])
            yield key[1:], packed

    def _rotate_cache(self) -> None:
        """Start a new cache generation. If the cold one is large, evict only part of it and postpone the rotation."""
        cold = self._cold
        if len(cold) > _EVICTION_BATCH_SIZE and self._hot_bytes < CACHE_GENERATION_BYTES * 9 // 8:
            for _ in range(_EVICTION_BATCH_SIZE):
                cold.popitem()
            self._hot_bytes -= _EVICTION_BATCH_SIZE * _CACHE_ENTRY_BYTES // 8
        else:
            self._cold, self._hot, self._hot_bytes = self._hot, {}, 0

    # --- historical reads ---------------------------------------------------------------------------------------------

    def get_at(self, key: bytes, revision: int, charge: _Charge = _no_charge) -> bytes | None:
        """Return the packed record for `key` at `revision`, or None if there was none. The revision must be readable.

        `charge` is called with the cost of searching a history batch, which is the same on all replicas.
        """
        packed = self.get(key)
        if packed is not None and unpack_mod_revision(packed) <= revision:
            return packed
        for epoch in self._epochs_ending_after(revision):
            packed = self._get_from_epoch(epoch, key, revision, charge)
            if packed is not None:
                return packed
        return None

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        """Return whether the key was written or deleted after `revision`. Always true if `revision` is compacted."""
        packed = self.get(key)
        if revision < self.compacted_revision or (packed is not None and unpack_mod_revision(packed) > revision):
            return True
        for epoch in self._epochs_ending_after(revision):
            pace(_SEEK_COST_US)
            prefix = replaced_prefix(epoch.id) + escape(key)
            for _, entry in self._storage.scan(prefix + TERMINATOR, prefix + AFTER_TERMINATOR, reverse=True):
                if unpack_version_header(entry)[2] > revision:
                    return True
                break
        return False

    def scan_at(self, start: bytes, end: bytes, revision: int, reverse: bool = False) -> Pairs:
        """Scan a range at an older revision, by merging its current records with the versions replaced since.

        A stream yields an empty record for a key that it skips. Otherwise the merge would run it on to its next match,
        which may be at the end of the range, and each page would cost as much as all the remaining ones.
        """
        streams: list[Iterable[tuple[bytes, bytes]]] = [self._unchanged_since(start, end, revision, reverse)]
        for epoch in self._epochs_ending_after(revision):
            streams.append(self._scan_epoch(epoch, start, end, revision, reverse))
        # A record appears in two streams if it was replaced during a pause, so skip duplicate keys.
        last = None
        for pair in merge(*streams, key=_get_key, reverse=reverse):
            if pair[1] and pair[0] != last:
                last = pair[0]
                yield pair

    def _unchanged_since(self, start: bytes, end: bytes, revision: int, reverse: bool) -> Pairs:
        for pair in self.scan(start, end, reverse):
            if unpack_mod_revision(pair[1]) <= revision:
                yield pair
            else:
                pace(2 + len(pair[1]) // BYTES_PER_US)
                yield pair[0], b""

    def batch_sizes_since(self, revision: int) -> Iterator[int]:
        """Yield the encoded size of each history batch from `revision` onwards. Sizes are the same on all replicas."""
        for _, encoded in islice(self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True), 1):
            yield len(encoded)
        for _, encoded in self._storage.scan(HISTORY + pack_u64(revision + 1), family_end(HISTORY)):
            yield len(encoded)

    def checksum_at(self, revision: int) -> int:
        """Return the checksum of the history up to `revision`, which must be readable.

        It covers every log entry that changed data, up to the one that produced the revision. For an entry stored
        without a checksum, the log time is used instead. After a restore or recovery, it is 0 until the next change.
        """
        return self.checksum if revision == self.revision else self._stored_checksum(revision)

    def _stored_checksum(self, revision: int) -> int:
        for _, encoded in self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True):
            pace(_SEEK_COST_US + len(encoded) // BYTES_PER_US)
            batch = layout.decode_batch_checksum(encoded)
            return batch.checksum or batch.log_time_ms
        return 0

    def _epochs_ending_after(self, revision: int) -> list[Epoch]:
        """Return the epochs that may contain a version replaced after `revision`."""
        return self.epochs[max(0, bisect_right(self._first_revisions, revision + 1) - 1) :]

    def _get_from_epoch(self, epoch: Epoch, key: bytes, revision: int, charge: _Charge = _no_charge) -> bytes | None:
        prefix = replaced_prefix(epoch.id) + escape(key) + TERMINATOR
        for _, entry in self._storage.scan(prefix, prefix + pack_u64(revision + 1), reverse=True):
            return self._resolve_version(key, entry, revision, charge)
        return None

    def _resolve_version(self, key: bytes, entry: bytes, revision: int, charge: _Charge = _no_charge) -> bytes | None:
        """Return an `i` entry's record if it was still live at `revision`. The entry must not be newer than that."""
        entry_format, kind, replaced_at = unpack_version_header(entry)
        check_format(entry_format)
        if replaced_at <= revision:
            return None
        return entry[VERSION_HEADER_BYTES:] if kind == WHOLE_RECORD else self._get_from_batch(key, revision, charge)

    def _scan_epoch(self, epoch: Epoch, start: bytes, end: bytes, revision: int, reverse: bool) -> Pairs:
        prefix = replaced_prefix(epoch.id)
        low = prefix + escape(start)
        high = prefix + escape(end) if end else replaced_prefix(epoch.id + 1)
        # The epoch containing `revision` also holds versions replaced before it, such as a queue's completed jobs. Once
        # those outnumber the later changes, it is cheaper to look up only the keys that were changed.
        next_index = bisect_right(self._first_revisions, epoch.first_revision)
        last = self._first_revisions[next_index] - 1 if next_index < len(self.epochs) else self.revision
        skips_left = _STEPS_BEFORE_SEEK
        uncounted_batches = self._batches_between(revision, last)
        while True:
            current_escaped = b""
            steps = 0
            is_resolved = False
            pace(_SEEK_COST_US)
            for entry_key, entry in self._storage.scan(low, high, reverse):
                pace(3 + len(entry) // BYTES_PER_US)
                escaped = entry_key[REPLACED_PREFIX_BYTES:-REPLACED_SUFFIX_BYTES]
                if escaped != current_escaped:
                    while skips_left < 0 and (encoded := next(uncounted_batches, None)):
                        skips_left += 1 + len(encoded) // _HISTORY_BYTES_PER_SKIP
                    if skips_left < 0:
                        key = unescape(escaped)
                        start, end = (start, key + b"\0") if reverse else (key, end)
                        yield from self._scan_changed_keys(epoch, start, end, revision, last, reverse)
                        return
                    if not is_resolved:
                        yield unescape(escaped), b""
                    current_escaped = escaped
                    steps = 0
                    is_resolved = False
                steps += 1
                if steps > _STEPS_BEFORE_SEEK:
                    break
                if not is_resolved and int.from_bytes(entry_key[-8:], "big") <= revision:
                    key = unescape(current_escaped)
                    packed = self._resolve_version(key, entry, revision)
                    if packed is not None:
                        is_resolved = True
                        yield key, packed
                    else:
                        skips_left -= 1
            else:
                return
            # This key has many versions: seek to the right one, then continue with the next key.
            if not is_resolved:
                key = unescape(current_escaped)
                packed = self._get_from_epoch(epoch, key, revision)
                if packed is not None:
                    yield key, packed
            if reverse:
                high = prefix + current_escaped + TERMINATOR
            else:
                low = prefix + current_escaped + AFTER_TERMINATOR

    def _scan_changed_keys(
        self, epoch: Epoch, start: bytes, end: bytes, revision: int, last: int, reverse: bool
    ) -> Pairs:
        """Scan like `_scan_epoch`, but visit only the keys changed in the revisions `(revision, last]`."""
        keys: set[bytes] = set()
        for encoded in self._batches_between(revision, last):
            pace(len(encoded) // _HISTORY_BYTES_PER_US)
            events: list[Any] = layout.decode_batch_record(encoded).events
            changed = zip(events[::3], events[1::3], strict=True)
            keys.update(
                key for key, changed_at in changed if changed_at > revision and start <= key and (not end or key < end)
            )
        for key in paced(paced_sorted(keys, reverse=reverse), _SEEK_COST_US):
            packed = self._get_from_epoch(epoch, key, revision)
            if packed is not None:
                yield key, packed

    def _batches_between(self, revision: int, last: int) -> Iterator[bytes]:
        """Yield the encoded history batches that contain the revisions `[revision, last]`."""
        for _, encoded in chain(
            islice(self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True), 1),
            self._storage.scan(HISTORY + pack_u64(revision + 1), HISTORY + pack_u64(last + 1)),
        ):
            pace(2 + len(encoded) // BYTES_PER_US)
            yield encoded

    def _get_from_batch(self, key: bytes, revision: int, charge: _Charge) -> bytes | None:
        events, slots = self._batch_at(revision)
        charge(len(events) // _EVENT_SLOTS_PER_US)  # charged even on a cache hit, to stay deterministic
        packed: bytes | None = None
        for slot in slots.get(key, ()):
            if events[slot + 1] > revision:  # type: ignore[operator]
                break
            content = events[slot + 2]
            assert content is not None, "an event that was replaced within its batch has no record"
            packed = content if isinstance(content, bytes) else None
        return packed

    def _batch_at(self, revision: int) -> _IndexedBatch:
        """Return the events of the log entry that produced `revision`, and an index of their slots by key."""
        for batch in self._batches:
            if batch[0][1] <= revision <= batch[0][-2]:  # type: ignore[operator]
                return batch
        for _, encoded in self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True):
            record = layout.decode_batch_record(encoded)
            check_format(record.format)
            batch = record.events, {}
            for slot in paced(range(0, len(record.events), 3), 1):
                batch[1].setdefault(record.events[slot], []).append(slot)
            self._batches.append(batch)
            return batch
        raise AssertionError(f"no history batch contains revision {revision}")

    # --- writing ----------------------------------------------------------------------------------------------------

    def prepare(self, overlay: Overlay, batch: Batch, log_time_ms: int) -> tuple[list[Epoch], int]:
        """Add an entry's changes to the write batch, without modifying this object.

        Returns the new epochs and `records_bytes`, to be passed to `mark_committed` once the batch is written.
        """
        epochs = self.epochs
        records_bytes = self.records_bytes
        first_revision = self.revision + 1
        if overlay.compacted_revision > self.compacted_revision:
            epochs = self._delete_history(overlay, batch, log_time_ms)
        events = overlay.events
        if not events:
            return epochs, records_bytes
        epoch = epochs[-1]
        retention = self._retention
        if (
            epoch.batches >= retention.batches // _RETAINED_EPOCHS
            or epoch.size_bytes >= retention.size_bytes // _RETAINED_EPOCHS
            or (log_time_ms - epoch.started_ms >= retention.age_ms // _RETAINED_EPOCHS and epoch.batches)
        ):
            epochs = [*epochs, Epoch(epoch.id + 1, first_revision, log_time_ms)]
            epoch = epochs[-1]
        # An epoch opened by a compaction may have been empty for a long time, so date it from its first batch.
        started_ms = epoch.started_ms if epoch.batches else log_time_ms

        put = batch.put
        encoded = layout.encode((FORMAT, log_time_ms, events, overlay.checksum))
        put(HISTORY + pack_u64(first_revision), encoded)  # first, so that a range deletion's batch is in key order
        epoch_prefix = replaced_prefix(epoch.id)
        size_bytes = 0
        changes: Iterable[tuple[bytes, Change]] = overlay.changes.items()
        if len(overlay.changes) > _UNSORTED_CHANGES_MAX:
            changes = ((key, overlay.changes[key]) for key in paced(paced_sorted(overlay.changes), 4))
        next_pace_bytes = _PACE_INTERVAL_BYTES
        for key, change in changes:
            record = change.record
            before = change.before
            first = change.first_revision
            if record is not None:
                put(CURRENT + key, record)
                records_bytes += len(key) + len(record)
            elif before is not None:
                batch.delete(CURRENT + key)
            if before is not None:
                records_bytes -= len(key) + len(before)
                entry = epoch_prefix + escape(key) + TERMINATOR + before[MOD_REVISION]
                put(entry, pack_version_header(FORMAT, WHOLE_RECORD, first) + before)
                size_bytes += len(entry) + len(before)
                if size_bytes > next_pace_bytes:  # only replaced records are copied here
                    next_pace_bytes = size_bytes + _PACE_INTERVAL_BYTES
                    pace(2 * _PACE_INTERVAL_BYTES // BYTES_PER_US)
            if first != change.revision:
                entry = epoch_prefix + escape(key) + TERMINATOR + pack_u64(first)
                put(entry, pack_version_header(FORMAT, WITHIN_BATCH, change.revision))
        updated = Epoch(
            epoch.id,
            epoch.first_revision,
            started_ms,
            epoch.batches + 1,
            epoch.size_bytes + size_bytes + len(encoded),
        )
        return [*epochs[:-1], updated], records_bytes

    def _delete_history(self, overlay: Overlay, batch: Batch, log_time_ms: int) -> list[Epoch]:
        """Add range deletes for the compacted history to the batch, and return the remaining epochs."""
        compacted = overlay.compacted_revision
        first_revision = self.revision + 1
        epochs = list(self.epochs)
        if epochs[-1].batches:
            epochs.append(Epoch(epochs[-1].id + 1, first_revision, log_time_ms))
        # A closed epoch contains only versions replaced before the next epoch's first revision.
        while len(epochs) > 1 and epochs[1].first_revision - 1 <= compacted:
            del epochs[0]
        batch.delete_range(REPLACED, replaced_prefix(epochs[0].id))
        # Keep the batch containing the compacted revision, because a read at that revision may need it.
        if compacted >= first_revision:
            batch.delete_range(HISTORY, HISTORY + pack_u64(first_revision))
        else:
            with suppress(OSError):  # this only frees space, which the next compaction can do too
                for batch_key, _ in self._storage.scan(HISTORY, HISTORY + pack_u64(compacted + 1), reverse=True):
                    batch.delete_range(HISTORY, batch_key)
                    break
        return epochs

    def mark_committed(self, overlay: Overlay, epochs: list[Epoch], records_bytes: int) -> None:
        """Merge an entry's changes once the batch filled by `prepare` has been written."""
        self.absent.clear()
        self.records_bytes = records_bytes
        self.indexes = overlay.indexes
        if epochs is not self.epochs:
            self.epochs = epochs
            self._first_revisions = list(map(_get_first_revision, epochs))
        if overlay.compacted_revision > self.compacted_revision:
            self._batches.clear()
        if overlay.revision != self.revision:
            self.checksum = (overlay.checksum or overlay.leases.now_ms) if overlay.events else 0
        self.revision = overlay.revision
        self.compacted_revision = overlay.compacted_revision
        if len(overlay.changes) > _CACHED_CHANGES_MAX:
            self._hot = {}
            self._cold = {}
            self._hot_bytes = 0
            return
        hot = self._hot
        cold = self._cold
        size_bytes = self._hot_bytes
        for key, change in overlay.changes.items():
            if change.before is None:
                continue  # most new records are not read soon, and would only evict others
            record = change.record
            cached = hot.get(key)
            if record is not None:
                hot[key] = record
                if cached is None:
                    size_bytes += len(key) + len(record) + _CACHE_ENTRY_BYTES
                else:
                    size_bytes += len(record) - len(cached)
            else:
                if cached is not None:
                    del hot[key]
                    size_bytes -= len(key) + len(cached) + _CACHE_ENTRY_BYTES
                cold.pop(key, None)
        self._hot_bytes = size_bytes
        if size_bytes > CACHE_GENERATION_BYTES:
            self._rotate_cache()

    def compaction_due(self, log_time_ms: int) -> int | None:
        """Return the revision for an automatic Compact, or None if there is nothing to compact."""
        batches = size_bytes = 0
        retention = self._retention
        current = self.epochs[-1]
        # The current epoch must age out even if no write closes it. Its last batch was written at most 1/16 of `age_ms`
        # after it started.
        if (
            current.batches
            and current.started_ms + retention.age_ms // _RETAINED_EPOCHS + retention.age_ms < log_time_ms
        ):
            return self.revision if self.revision > self.compacted_revision else None
        oldest_retained = len(self.epochs) - 1
        for index in range(len(self.epochs) - 1, -1, -1):
            epoch = self.epochs[index]
            ended_ms = self.epochs[index + 1].started_ms if index + 1 < len(self.epochs) else log_time_ms
            batches += epoch.batches
            size_bytes += epoch.size_bytes
            if (
                batches > retention.batches
                or size_bytes > retention.size_bytes
                or ended_ms + retention.age_ms < log_time_ms
            ):
                break
            oldest_retained = index
        revision = self.epochs[oldest_retained].first_revision - 1
        return revision if revision > self.compacted_revision else None


class _EntryCache(dict[bytes, bytes | None]):
    """The records that an entry has prefetched or written, with None for missing keys. Misses fall through to `base`.

    Subclassing dict avoids a Python function call for most of a transaction's lookups.
    """

    __slots__ = ("base",)

    base: Records

    def __missing__(self, key: bytes) -> bytes | None:
        return self.base.get(key)


class Overlay:
    """The state while an entry is applied: `Records`, with the changes of the entry on top.

    Its revisions are ahead of the committed ones. Reads between entries use an empty overlay.
    """

    __slots__ = (
        "_base",
        "_base_revision",
        "_cache",
        "_prefetched_bytes",
        "_sorted",
        "access",
        "budget",
        "changes",
        "checksum",
        "compacted_revision",
        "events",
        "get",
        "indexes",
        "leases",
        "revision",
        "version",
    )

    def __init__(self, base: Records, leases: Leases, access: Access, version: int, *, is_entry: bool = False) -> None:
        self._base = base
        self.access = access
        self.indexes = base.indexes
        self.leases = LeaseChanges(leases, version)
        self._base_revision = base.revision
        self.revision = base.revision
        self.version = version
        self.budget = Budget(is_entry=is_entry)
        self.compacted_revision = base.compacted_revision
        self.checksum = 0  # history checksum, including this entry
        self.changes: dict[bytes, Change] = {}
        self.events: layout.Events = []
        self._sorted: list[bytes] | None = None  # sorted changed keys, built by the first scan
        self._prefetched_bytes = 0
        self._cache = _EntryCache()
        self._cache.base = base
        self.get: Callable[[bytes], bytes | None] = self._cache.__getitem__
        """Returns the packed record of a key, or None."""

    def prefetch(self, keys: Collection[bytes]) -> None:
        """Prefetch keys that this entry has not changed (see `Records.prefetch`).

        Caches differ between replicas, so this cannot be charged to the budget. A per-entry byte limit applies instead.
        """
        if self._prefetched_bytes <= _PREFETCHED_BYTES_MAX:
            self._prefetched_bytes += self._base.prefetch(keys)
            self._cache.update(dict.fromkeys(self._base.absent))
            self._cache.update(self._base.get_cached(keys))

    def write(self, records: dict[bytes, bytes | None], replaced: dict[bytes, bytes | None]) -> None:
        """Write packed records, where None deletes the key. Increments the revision if anything changes.

        `replaced` must map each key to its current record, as returned by `get`.
        """
        changes = self.changes
        events = self.events
        revision = self.revision + 1
        has_leases = self.leases.count
        first_slot = slot = len(events) + 2
        written: Iterable[tuple[bytes, bytes | None]] = records.items()
        if len(records) > _INSORT_KEYS_MAX:
            self._sorted, written = None, paced(records.items(), 2)
        for key, record in written:
            before = replaced[key]
            if record is None and before is None:
                continue
            if has_leases and (
                (record is not None and record[RECORD_LEASE] != NO_LEASE)
                or (before is not None and before[RECORD_LEASE] != NO_LEASE)
            ):
                self.leases.track_write(key, record, before)
            if key not in changes:
                changes[key] = Change(record, before, revision, revision, slot)
                if self._sorted is not None:
                    insort(self._sorted, key)
            else:
                change = changes[key]
                if before is not None:
                    events[change.slot] = before
                change.record = record
                change.revision = revision
                change.slot = slot
            events += (key, revision, None if record is not None else False)
            slot += 3
        if slot > first_slot:
            self._cache.update(records)
            self.revision = revision

    def scan(
        self, start: bytes, end: bytes, reverse: bool = False, pending: dict[bytes, bytes | None] | None = None
    ) -> Pairs:
        """Yield (key, packed record) in `[start, end)`, including the current transaction's `pending` writes.

        Raises `Refused(range_too_large)` if the scan skips too many deleted records.
        """
        changed: dict[bytes, bytes | None] = {}
        self.budget.work.spend(_REVERSE_SEEK_COST_US if reverse else _SEEK_COST_US)
        if self.changes:
            if self._sorted is None:
                self._sorted = self.budget.work.sorted(self.changes)
            low = bisect_left(self._sorted, start)
            high = bisect_left(self._sorted, end) if end else len(self._sorted)
            for key in self._sorted[low:high]:
                changed[key] = self.changes[key].record
        if pending:
            self.budget.count_written(len(pending))
            for key, record in pending.items():
                if start <= key and (not end or key < end):
                    changed[key] = record
        base = self._base.scan(start, end, reverse)
        if not changed:
            return base
        self.budget.count_written(len(changed))
        return _merge_changes(base, changed, reverse, self.budget)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        if len(keys) > 1 and self.revision == self._base.revision:
            return self._base.get_uncached(keys)
        return list(map(self.get, keys))

    def get_stored(self, storage_keys: list[bytes]) -> list[bytes | None]:
        """Return what the storage holds under keys that `Records.prepare` changes. Keys of the history are all new."""
        changes = self.changes
        return [changes[key[1:]].before if key[:1] == CURRENT else None for key in storage_keys]

    def get_at(self, key: bytes, revision: int) -> bytes | None:
        if revision <= self._base_revision:
            self.budget.work.spend(_HISTORY_LOOKUP_COST_US)
            return self._base.get_at(key, revision, self.budget.work.spend)
        changed = self._changes_up_to(revision)
        return changed[key] if key in changed else self._base.get(key)

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        """Return whether the key changed after `revision`, which must predate this entry."""
        self.budget.work.spend(2 * _SEEK_COST_US)
        return key in self.changes or self._base.is_changed_since(key, revision)

    def scan_at(self, start: bytes, end: bytes, revision: int, reverse: bool = False) -> Pairs:
        if revision <= self._base_revision:
            if self.budget.is_entry:
                # The scan skips over later changes. Their number varies by replica, so charge for all of them. Reads
                # outside the log are simply cancelled if they take too long (`server/reads/long_reads.py`).
                for size_bytes in self._base.batch_sizes_since(revision):
                    self.budget.work.spend(2 + size_bytes // _HISTORY_BYTES_PER_US)
            return self._base.scan_at(start, end, revision, reverse)
        changed = {
            key: record
            for key, record in self._changes_up_to(revision).items()
            if start <= key and (not end or key < end)
        }
        return _merge_changes(self._base.scan(start, end, reverse), changed, reverse, self.budget)

    def _changes_up_to(self, revision: int) -> dict[bytes, bytes | None]:
        """Return the records written by this entry up to `revision`, with None for deleted keys."""
        changed: dict[bytes, bytes | None] = {}
        events = self.events
        for slot in self.budget.work.each(range(0, len(events), 3), 1):
            if events[slot + 1] > revision:  # type: ignore[operator]
                break
            key = events[slot]
            content = events[slot + 2]
            assert isinstance(key, bytes)
            if content is None:
                changed[key] = self.changes[key].record
            else:
                changed[key] = content if isinstance(content, bytes) else None
        return changed


class ReadView(Overlay):
    """A snapshot for one pausable read, which stays at its revision while entries are applied.

    Once the store has moved on, the view reads from history, so the read must be aborted if that is compacted.
    """

    __slots__ = ()

    def __init__(self, base: Records, leases: Leases, access: Access, version: int) -> None:
        super().__init__(base, leases, access, version)
        self.set_revision(self.revision)

    def is_readable(self, revision: int) -> bool:
        return self._base.compacted_revision <= revision <= self._base.revision

    def checksum_at(self, revision: int) -> int:
        return self._base.checksum_at(revision)

    def set_revision(self, revision: int) -> None:
        """Move the view to `revision`, which must be readable."""
        base = self._base
        self.revision = revision

        def get(key: bytes) -> bytes | None:
            if base.revision == revision:
                return base.get(key)
            pace(_SEEK_COST_US)
            return base.get_at(key, revision)

        self.get = get

    def scan(
        self, start: bytes, end: bytes, reverse: bool = False, pending: dict[bytes, bytes | None] | None = None
    ) -> Pairs:
        return chain.from_iterable(self._start_scan(start, end, reverse))  # cheaper for each pair than `yield from`

    def _start_scan(self, start: bytes, end: bytes, reverse: bool) -> Iterator[Pairs]:
        """Yield the one scan that suits the store's revision when the first pair is needed."""
        self.budget.work.spend(_REVERSE_SEEK_COST_US if reverse else _SEEK_COST_US)
        base = self._base  # nothing pauses between here and the scan's first step, which pins its snapshot
        if base.revision == self.revision:
            yield base.scan(start, end, reverse)
        else:
            yield base.scan_at(start, end, self.revision, reverse)


def _merge_changes(base: Pairs, changed: dict[bytes, bytes | None], reverse: bool, budget: Budget) -> Pairs:
    """Yield `base` merged with `changed`, preserving key order.

    Deleted records are counted as scanned here. The caller counts the records that it consumes.
    """
    keys = budget.work.sorted(changed, reverse=reverse)
    index = 0
    count = len(keys)
    for key, packed in base:
        while index < count and (keys[index] > key if reverse else keys[index] < key):
            record = changed[keys[index]]
            if record is not None:
                yield keys[index], record
            index += 1
        if index < count and keys[index] == key:
            record = changed[key]
            if record is not None:
                yield key, record
            else:
                budget.count_scanned(1, len(key) + len(packed))
            index += 1
        else:
            yield key, packed
    for key in keys[index:]:
        record = changed[key]
        if record is not None:
            yield key, record
