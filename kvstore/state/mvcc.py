"""MVCC (multi-version concurrency control): records and their old versions, reads at any revision, and compaction.

Example: a key is put at revision 5 and again at 9. A read at revision 7 gets the first version, until a compaction
above 7 removes it. All old versions together are the *history*.

There are two classes. `Records` is the committed state in the storage, with a cache of hot records in front of it.
`Overlay` lies on top of it while an entry is applied: requests read and write there, one after the other. At the end,
`Records.prepare` turns its changes into storage operations. `storage/layout.py` explains how they are stored.

Rules:
- A packed record never changes; a write makes a new one. So the cache, the overlay and the storage share records.
- `Records` changes only in `committed`, after the storage has taken the batch. If a write fails, reads are as before.
- Revisions alone decide what is forgotten, and when. Epochs are the units in which a replica deletes history from its
  disk. They never change a response.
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
from kvstore.state.leases import LeaseChanges, Leases
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    AFTER_TERMINATOR,
    CURRENT,
    ENDED_BYTES,
    FORMAT,
    HISTORY,
    MOD_REVISION,
    NO_LEASE,
    RECORD_LEASE,
    REPLACED,
    REPLACED_PREFIX_BYTES,
    REPLACED_SUFFIX_BYTES,
    TERMINATOR,
    WHOLE_RECORD,
    WITHIN_BATCH,
    Epoch,
    Position,
    check_format,
    escape,
    family_end,
    mod_revision_of,
    pack_ended,
    pack_u64,
    replaced_prefix,
    unescape,
    unpack_ended,
)
from kvstore.state.storage.storage import Batch, Storage
from kvstore.work import pace, paced, paced_sorted

# The cache has two generations of this size. When the newer one is full, it becomes the older one.
CACHE_GENERATION_BYTES = 32 * 1024 * 1024
# The memory of a cached record without its key and value: two bytes objects and a slot in a dict.
_CACHE_ENTRY_BYTES = 160
# To free this many cached records takes about 1 ms. A whole generation would stop all nodes for 15 ms, at one entry.
_FREED_AT_ONCE = 4096
# Prefetching cannot pause, and each MiB takes 2 to 3 ms. So it reads this many keys at a time, whose records may have
# 1 MiB each, and stops once it has exceeded this size. Only small records gain from it anyway.
_PREFETCHED_TOGETHER, _PREFETCHED_BYTES_MAX = 16, 4 * 1024 * 1024
# Decoded batches of history that stay in memory. A read at an old revision often needs the same batch again.
_BATCHES_CACHED = 4


class Retention(Struct, frozen=True):
    """How much history automatic compaction keeps.

    It keeps the last `age_ms` of log time, but at most `batches` log entries and `size_bytes`. The last two
    bound the cost of a busy hour. The leader's values count.
    """

    age_ms: int = defaults.HISTORY_AGE_S * 1000
    batches: int = 1_000_000
    size_bytes: int = defaults.HISTORY_BYTES


# An epoch is a sixteenth of each of these limits. So a replica keeps at most a sixteenth too much, and a read at an old
# revision looks into a few dozen epochs.
_EPOCHS_KEPT = 16
# After this many entries of one key, a scan of history seeks the next key. A seek costs about as much as eight entries.
_STEPS_MAX = 8

# The work to begin a scan, and to find an older version of a key.
_SEEK_US, _PAST_RECORD_US = 20, 100
_REVERSE_SEEK_US = 2 * _SEEK_US  # the storage first reads the lowest keys of the range
# The work to search through a batch of history, and to pass in a scan the changes that it names.
_EVENT_SLOTS_PER_US, _HISTORY_BYTES_PER_US = 8, 2
# If a request writes more records, it is cheaper to sort the changed keys anew than to insert each of them.
_INSERTED_MAX = 256
# The storage writes an entry in one step, which cannot pause. With sorted keys, a large entry needs half the time.
_UNSORTED_MAX = 2048
_PACED_BYTES = 1024 * 1024
# To bring the cache up to date cannot pause. After more changes, it is faster to empty it.
_CACHED_CHANGES_MAX = 65_536

_key_of, _size_of, _first_revision_of = itemgetter(0), attrgetter("size_bytes"), attrgetter("first_revision")
_Count = Callable[[int], None]
_IndexedBatch = tuple[layout.Events, dict[object, list[int]]]


def _uncounted(_cost_us: int) -> None:
    pass


class Change(Struct, gc=False):
    """The change of one key by the current entry.

    `record` is the record now (None: deleted), and `before` that before the entry. The entry wrote the key first at
    `first_revision` and last at `revision`. `slot` is the place of the last event's content in the entry's events.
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
        "records_bytes",
        "revision",
    )

    def __init__(self, storage: Storage, position: Position, epochs: list[Epoch], retention: Retention) -> None:
        """`epochs` are in order, the current one last."""
        self._storage = storage
        self._get = storage.get
        self._get_many = storage.get_many
        self._retention = retention
        self.revision = position.revision
        self.compacted_revision = position.compacted_revision
        self.epochs = epochs
        self._first_revisions = [epoch.first_revision for epoch in epochs]
        self._hot: dict[bytes, bytes] = {}
        self._cold: dict[bytes, bytes] = {}
        self._hot_bytes = 0
        self.absent: set[bytes] = set()  # prefetched keys without a record; cleared after each entry
        self._batches: deque[_IndexedBatch] = deque(maxlen=_BATCHES_CACHED)
        self.checksum = self._stored_checksum(self.revision)
        self.records_bytes = position.records_bytes
        if self.records_bytes < 0:
            self.records_bytes = sum(len(key) + len(packed) for key, packed in self.scan(b"", b""))

    @property
    def history_bytes(self) -> int:
        """The size of the history that is kept."""
        return sum(map(_size_of, self.epochs))

    # --- reading the present ----------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the packed record of `key`, or None. Takes a dict lookup if the record is hot, otherwise 2 to 5 us."""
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
            self._next_generation()
        return packed

    def prefetch(self, keys: Iterable[bytes]) -> int:
        """Read records that `get` will soon be asked for. Together they cost about half of what they cost one by one.

        Returns how many bytes it has read. Changes no response. Raises `StorageFailed`.
        """
        hot, cold = self._hot, self._cold
        wanted = set(keys).difference(hot).difference(cold)
        self.absent.clear()
        if len(wanted) < 2:
            return 0
        ordered = sorted(wanted)
        size_bytes = 0
        for at in range(0, len(ordered), _PREFETCHED_TOGETHER):
            if size_bytes > _PREFETCHED_BYTES_MAX:
                break
            together = ordered[at : at + _PREFETCHED_TOGETHER]
            for key, packed in zip(together, self._get_many([CURRENT + key for key in together]), strict=True):
                if packed is None:
                    self.absent.add(key)
                elif packed[0] == FORMAT:  # `get` checks all others
                    hot[key] = packed
                    size_bytes += len(key) + len(packed) + _CACHE_ENTRY_BYTES
        self._hot_bytes += size_bytes
        if self._hot_bytes > CACHE_GENERATION_BYTES:
            self._next_generation()
        return size_bytes

    def hot(self, keys: Iterable[bytes]) -> Iterable[tuple[bytes, bytes]]:
        """Return (key, packed record) for those of the keys that `get` would find at once."""
        found = list(filter(self._hot.__contains__, keys))
        return zip(found, map(self._hot.__getitem__, found), strict=True)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield (key, packed record) in `[start, end)`. If `end` is b"", there is no upper bound."""
        upper = CURRENT + end if end else family_end(CURRENT)
        for key, packed in self._storage.scan(CURRENT + start, upper, reverse):
            if packed[0] != FORMAT:
                check_format(packed[0])
            yield key[1:], packed

    def _next_generation(self) -> None:
        """Begin a new generation. If the old one has many records, only free some, and let the new one grow a bit."""
        cold = self._cold
        if len(cold) > _FREED_AT_ONCE and self._hot_bytes < CACHE_GENERATION_BYTES * 9 // 8:
            for _ in range(_FREED_AT_ONCE):
                cold.popitem()
            self._hot_bytes -= _FREED_AT_ONCE * _CACHE_ENTRY_BYTES // 8
        else:
            self._cold, self._hot, self._hot_bytes = self._hot, {}, 0

    # --- reading the past -------------------------------------------------------------------------------------------

    def get_at(self, key: bytes, revision: int, count: _Count = _uncounted) -> bytes | None:
        """Return the packed record of `key` as it was at `revision`, which must be readable. None if there was none.

        If a batch of history has to be searched, `count` gets that work. All replicas have the same.
        """
        packed = self.get(key)
        if packed is not None and mod_revision_of(packed) <= revision:
            return packed
        for epoch in self._epochs_ending_after(revision):
            packed = self._replaced_in(epoch, key, revision, count)
            if packed is not None:
                return packed
        return None

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        """Return whether the key was written or deleted after `revision`, or whether that is forgotten."""
        packed = self.get(key)
        if revision < self.compacted_revision or (packed is not None and mod_revision_of(packed) > revision):
            return True
        for epoch in self._epochs_ending_after(revision):
            pace(_SEEK_US)
            prefix = replaced_prefix(epoch.id) + escape(key)
            for _, entry in self._storage.scan(prefix + TERMINATOR, prefix + AFTER_TERMINATOR, reverse=True):
                if unpack_ended(entry)[2] > revision:
                    return True
                break
        return False

    def scan_at(self, start: bytes, end: bytes, revision: int, reverse: bool = False) -> Pairs:
        """Do the same as `scan`, at an older revision. Reads the range as it is now, and its changes since then."""
        streams: list[Iterable[tuple[bytes, bytes]]] = [self._unchanged_since(start, end, revision, reverse)]
        for epoch in self._epochs_ending_after(revision):
            streams.append(self._replaced_scan(epoch, start, end, revision, reverse))
        # Only one record of a key was there at that revision. It is in two streams if it was replaced during a pause.
        last = None
        for pair in merge(*streams, key=_key_of, reverse=reverse):
            if pair[0] != last:
                last = pair[0]
                yield pair

    def _unchanged_since(self, start: bytes, end: bytes, revision: int, reverse: bool) -> Pairs:
        for pair in self.scan(start, end, reverse):
            if mod_revision_of(pair[1]) <= revision:
                yield pair
            else:
                pace(2 + len(pair[1]) // BYTES_PER_US)

    def changes_since(self, revision: int) -> Iterator[int]:
        """Yield the stored size of each batch of history from that of `revision` on. All replicas have the same."""
        for _, encoded in islice(self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True), 1):
            yield len(encoded)
        for _, encoded in self._storage.scan(HISTORY + pack_u64(revision + 1), family_end(HISTORY)):
            yield len(encoded)

    def checksum_at(self, revision: int) -> int:
        """Return the checksum of history up to a revision, which must be readable.

        It covers all log entries with changes, up to the one that made the revision. If that entry was stored without a
        checksum, it is its log time. From a restore or recovery to the next change, it is 0.
        """
        return self.checksum if revision == self.revision else self._stored_checksum(revision)

    def _stored_checksum(self, revision: int) -> int:
        for _, encoded in self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True):
            pace(_SEEK_US + len(encoded) // BYTES_PER_US)
            batch = layout.decode_batch_checksum(encoded)
            return batch.checksum or batch.log_time_ms
        return 0

    def _epochs_ending_after(self, revision: int) -> list[Epoch]:
        """Return the epochs that may have a version that was replaced after `revision`."""
        return self.epochs[max(0, bisect_right(self._first_revisions, revision + 1) - 1) :]

    def _replaced_in(self, epoch: Epoch, key: bytes, revision: int, count: _Count = _uncounted) -> bytes | None:
        prefix = replaced_prefix(epoch.id) + escape(key) + TERMINATOR
        for _, entry in self._storage.scan(prefix, prefix + pack_u64(revision + 1), reverse=True):
            return self._held(key, entry, revision, count)
        return None

    def _held(self, key: bytes, entry: bytes, revision: int, count: _Count = _uncounted) -> bytes | None:
        """Return the record of an `i` entry if it was there at `revision`. It must not have begun later."""
        entry_format, kind, ended = unpack_ended(entry)
        check_format(entry_format)
        if ended <= revision:
            return None
        return entry[ENDED_BYTES:] if kind == WHOLE_RECORD else self._within_batch(key, revision, count)

    def _replaced_scan(self, epoch: Epoch, start: bytes, end: bytes, revision: int, reverse: bool) -> Pairs:
        prefix = replaced_prefix(epoch.id)
        low = prefix + escape(start)
        high = prefix + escape(end) if end else replaced_prefix(epoch.id + 1)
        # The epoch of `revision` also has versions that were replaced before it, such as all the done jobs of a queue.
        # If there are more of them than revisions after it, it is cheaper to ask these revisions which keys they have
        # changed.
        following = bisect_right(self._first_revisions, epoch.first_revision)
        last = self._first_revisions[following] - 1 if following < len(self.epochs) else self.revision
        older_max = last - revision + _STEPS_MAX
        while True:
            name, steps, held = b"", 0, False
            pace(_SEEK_US)
            for entry_key, entry in self._storage.scan(low, high, reverse):
                pace(3 + len(entry) // BYTES_PER_US)
                entry_name = entry_key[REPLACED_PREFIX_BYTES:-REPLACED_SUFFIX_BYTES]
                if entry_name != name:
                    if older_max < 0:
                        key = unescape(entry_name)
                        start, end = (start, key + b"\0") if reverse else (key, end)
                        yield from self._replaced_between(epoch, start, end, revision, last, reverse)
                        return
                    name, steps, held = entry_name, 0, False
                steps += 1
                if steps > _STEPS_MAX:
                    break
                if not held and int.from_bytes(entry_key[-8:], "big") <= revision:
                    key = unescape(name)
                    packed = self._held(key, entry, revision)
                    if packed is not None:
                        held = True
                        yield key, packed
                    else:
                        older_max -= 1
            else:
                return
            # This key has many entries: seek the right one, then go on after the key.
            if not held:
                key = unescape(name)
                packed = self._replaced_in(epoch, key, revision)
                if packed is not None:
                    yield key, packed
            if reverse:
                high = prefix + name + TERMINATOR
            else:
                low = prefix + name + AFTER_TERMINATOR

    def _replaced_between(
        self, epoch: Epoch, start: bytes, end: bytes, revision: int, last: int, reverse: bool
    ) -> Pairs:
        """Do the same as `_replaced_scan`, but only look at the keys that changed after `revision`, up to `last`."""
        batches = chain(
            islice(self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True), 1),
            self._storage.scan(HISTORY + pack_u64(revision + 1), HISTORY + pack_u64(last + 1)),
        )
        keys: set[bytes] = set()
        for _, encoded in batches:
            pace(2 + len(encoded) // _HISTORY_BYTES_PER_US)
            events: list[Any] = layout.decode_batch_record(encoded).events
            changed = zip(events[::3], events[1::3], strict=True)
            keys.update(key for key, at in changed if at > revision and start <= key and (not end or key < end))
        for key in paced(paced_sorted(keys, reverse=reverse), _SEEK_US):
            packed = self._replaced_in(epoch, key, revision)
            if packed is not None:
                yield key, packed

    def _within_batch(self, key: bytes, revision: int, count: _Count) -> bytes | None:
        events, slots = self._batch_at(revision)
        count(len(events) // _EVENT_SLOTS_PER_US)  # even if the batch is cached, because another replica may lack it
        found: bytes | None = None
        for at in slots.get(key, ()):
            if events[at + 1] > revision:  # type: ignore[operator]
                break
            content = events[at + 2]
            assert content is not None, "an event that was replaced within its batch has no record"
            found = content if isinstance(content, bytes) else None
        return found

    def _batch_at(self, revision: int) -> _IndexedBatch:
        """Return the events of the log entry that made `revision`, and for each key the places of its events."""
        for batch in self._batches:
            if batch[0][1] <= revision <= batch[0][-2]:  # type: ignore[operator]
                return batch
        for _, encoded in self._storage.scan(HISTORY, HISTORY + pack_u64(revision + 1), reverse=True):
            record = layout.decode_batch_record(encoded)
            check_format(record.format)
            batch = record.events, {}
            for at in paced(range(0, len(record.events), 3), 1):
                batch[1].setdefault(record.events[at], []).append(at)
            self._batches.append(batch)
            return batch
        raise AssertionError(f"no batch in history made revision {revision}")

    # --- writing ----------------------------------------------------------------------------------------------------

    def prepare(self, overlay: Overlay, batch: Batch, log_time_ms: int) -> tuple[list[Epoch], int]:
        """Put the changes of an entry into the write batch of the storage. Changes nothing here.

        Returns the epochs and the `records_bytes` after the entry. Pass them to `committed` when the batch is written.
        """
        epochs, records_bytes = self.epochs, self.records_bytes
        first_revision = self.revision + 1
        if overlay.compacted_revision > self.compacted_revision:
            epochs = self._forget(overlay, batch, log_time_ms)
        events = overlay.events
        if not events:
            return epochs, records_bytes
        epoch, retention = epochs[-1], self._retention
        if (
            epoch.batches >= retention.batches // _EPOCHS_KEPT
            or epoch.size_bytes >= retention.size_bytes // _EPOCHS_KEPT
            or (log_time_ms - epoch.started_ms >= retention.age_ms // _EPOCHS_KEPT and epoch.batches)
        ):
            epochs = [*epochs, Epoch(epoch.id + 1, first_revision, log_time_ms)]
            epoch = epochs[-1]
        # An epoch that a compaction has begun may have waited long for its first batch.
        started_ms = epoch.started_ms if epoch.batches else log_time_ms

        put = batch.put
        replaced = replaced_prefix(epoch.id)
        size_bytes = 0
        changes: Iterable[tuple[bytes, Change]] = overlay.changes.items()
        if len(overlay.changes) > _UNSORTED_MAX:
            changes = ((key, overlay.changes[key]) for key in paced(paced_sorted(overlay.changes), 4))
        paced_bytes = _PACED_BYTES
        for key, change in changes:
            record, before, first = change.record, change.before, change.first_revision
            if record is not None:
                put(CURRENT + key, record)
                records_bytes += len(key) + len(record)
            elif before is not None:
                batch.delete(CURRENT + key)
            if before is not None:
                records_bytes -= len(key) + len(before)
                entry = replaced + escape(key) + TERMINATOR + before[MOD_REVISION]
                put(entry, pack_ended(FORMAT, WHOLE_RECORD, first) + before)
                size_bytes += len(entry) + len(before)
                if size_bytes > paced_bytes:  # only replaced records are copied here
                    paced_bytes = size_bytes + _PACED_BYTES
                    pace(2 * _PACED_BYTES // BYTES_PER_US)
            if first != change.revision:
                entry = replaced + escape(key) + TERMINATOR + pack_u64(first)
                put(entry, pack_ended(FORMAT, WITHIN_BATCH, change.revision))
        encoded = layout.encode((FORMAT, log_time_ms, events, overlay.checksum))
        put(HISTORY + pack_u64(first_revision), encoded)
        grown = Epoch(
            epoch.id,
            epoch.first_revision,
            started_ms,
            epoch.batches + 1,
            epoch.size_bytes + size_bytes + len(encoded),
        )
        return [*epochs[:-1], grown], records_bytes

    def _forget(self, overlay: Overlay, batch: Batch, log_time_ms: int) -> list[Epoch]:
        """Delete the history that nobody may read any more, by range deletes. Returns the epochs that stay."""
        compacted, first_revision = overlay.compacted_revision, self.revision + 1
        epochs = list(self.epochs)
        if epochs[-1].batches:
            epochs.append(Epoch(epochs[-1].id + 1, first_revision, log_time_ms))
        # A closed epoch has only versions that were replaced before the first revision of the next one.
        while len(epochs) > 1 and epochs[1].first_revision - 1 <= compacted:
            del epochs[0]
        batch.delete_range(REPLACED, replaced_prefix(epochs[0].id))
        # The batch of the compacted revision stays, because a read at that revision may need it.
        if compacted >= first_revision:
            batch.delete_range(HISTORY, HISTORY + pack_u64(first_revision))
        else:
            with suppress(OSError):  # this only frees space, which the next compaction can do too
                for batch_key, _ in self._storage.scan(HISTORY, HISTORY + pack_u64(compacted + 1), reverse=True):
                    batch.delete_range(HISTORY, batch_key)
                    break
        return epochs

    def committed(self, overlay: Overlay, epochs: list[Epoch], records_bytes: int) -> None:
        """Take over the changes of an entry, after the storage has taken what `prepare` put into its batch."""
        self.absent.clear()
        self.records_bytes = records_bytes
        if epochs is not self.epochs:
            self.epochs = epochs
            self._first_revisions = list(map(_first_revision_of, epochs))
        if overlay.compacted_revision > self.compacted_revision:
            self._batches.clear()
        if overlay.revision != self.revision:
            self.checksum = (overlay.checksum or overlay.leases.now_ms) if overlay.events else 0
        self.revision = overlay.revision
        self.compacted_revision = overlay.compacted_revision
        if len(overlay.changes) > _CACHED_CHANGES_MAX:
            self._hot, self._cold, self._hot_bytes = {}, {}, 0
            return
        hot, cold = self._hot, self._cold
        size_bytes = self._hot_bytes
        for key, change in overlay.changes.items():
            if change.before is None:
                continue  # most new records are not read soon, and would only drive others out of the cache
            record = change.record
            held = hot.get(key)
            if record is not None:
                hot[key] = record
                if held is None:
                    size_bytes += len(key) + len(record) + _CACHE_ENTRY_BYTES
                else:
                    size_bytes += len(record) - len(held)
            else:
                if held is not None:
                    del hot[key]
                    size_bytes -= len(key) + len(held) + _CACHE_ENTRY_BYTES
                cold.pop(key, None)
        self._hot_bytes = size_bytes
        if size_bytes > CACHE_GENERATION_BYTES:
            self._next_generation()

    def compaction_due(self, log_time_ms: int) -> int | None:
        """Return the revision for an automatic Compact, or None if there is nothing to compact."""
        batches = size_bytes = 0
        retention = self._retention
        current = self.epochs[-1]
        # The current epoch took its last batch within a sixteenth of the age. Without new writes, it must end as well.
        if current.batches and current.started_ms + retention.age_ms // _EPOCHS_KEPT + retention.age_ms < log_time_ms:
            return self.revision if self.revision > self.compacted_revision else None
        keep = len(self.epochs) - 1
        for at in range(len(self.epochs) - 1, -1, -1):
            epoch = self.epochs[at]
            ended_ms = self.epochs[at + 1].started_ms if at + 1 < len(self.epochs) else log_time_ms
            batches += epoch.batches
            size_bytes += epoch.size_bytes
            if (
                batches > retention.batches
                or size_bytes > retention.size_bytes
                or ended_ms + retention.age_ms < log_time_ms
            ):
                break
            keep = at
        revision = self.epochs[keep].first_revision - 1
        return revision if revision > self.compacted_revision else None


class _Known(dict[bytes, bytes | None]):
    """The records that an entry has prefetched or written (None: no record). A lookup of any other key reads `base`.

    Most keys of a transaction are found here, without a call of a Python function.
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
        "_known",
        "_prefetched_bytes",
        "_sorted",
        "access",
        "budget",
        "changes",
        "checksum",
        "compacted_revision",
        "events",
        "get",
        "leases",
        "revision",
        "version",
    )

    def __init__(self, base: Records, leases: Leases, access: Access, version: int, *, is_entry: bool = False) -> None:
        self._base = base
        self.access = access
        self.leases = LeaseChanges(leases, version)
        self._base_revision = base.revision
        self.revision = base.revision
        self.version = version
        self.budget = Budget(is_entry=is_entry)
        self.compacted_revision = base.compacted_revision
        self.checksum = 0  # of history with this entry
        self.changes: dict[bytes, Change] = {}
        self.events: layout.Events = []
        self._sorted: list[bytes] | None = None  # the changed keys in order; made by the first scan
        self._prefetched_bytes = 0
        self._known = _Known()
        self._known.base = base
        self.get: Callable[[bytes], bytes | None] = self._known.__getitem__
        """Returns the packed record of a key, or None."""

    def prefetch(self, keys: Collection[bytes]) -> None:
        """Do the same as `Records` does. The entry must not have changed these keys.

        No budget can count this, because each replica has another cache. So all calls for one entry share one limit.
        """
        if self._prefetched_bytes <= _PREFETCHED_BYTES_MAX:
            self._prefetched_bytes += self._base.prefetch(keys)
            self._known.update(dict.fromkeys(self._base.absent))
            self._known.update(self._base.hot(keys))

    def write(self, records: dict[bytes, bytes | None], replaced: dict[bytes, bytes | None]) -> None:
        """Set packed records, and delete the keys with None. If this changes something, it takes the next revision.

        `replaced` has the record that `get` returns now for each key.
        """
        changes, events, revision, has_leases = self.changes, self.events, self.revision + 1, self.leases.count
        first_slot = slot = len(events) + 2
        written: Iterable[tuple[bytes, bytes | None]] = records.items()
        if len(records) > _INSERTED_MAX:
            self._sorted, written = None, paced(records.items(), 2)
        for key, record in written:
            before = replaced[key]
            if record is None and before is None:
                continue
            if has_leases and (
                (record is not None and record[RECORD_LEASE] != NO_LEASE)
                or (before is not None and before[RECORD_LEASE] != NO_LEASE)
            ):
                self.leases.written(key, record, before)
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
            self._known.update(records)
            self.revision = revision

    def scan(
        self, start: bytes, end: bytes, reverse: bool = False, pending: dict[bytes, bytes | None] | None = None
    ) -> Pairs:
        """Yield (key, packed record) in `[start, end)`, with the `pending` writes of the current transaction.

        Raises `Refused(range_too_large)` if the scan passes too many deleted records.
        """
        changed: dict[bytes, bytes | None] = {}
        self.budget.work.spend(_REVERSE_SEEK_US if reverse else _SEEK_US)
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
        return _patched(base, changed, reverse, self.budget)

    def get_at(self, key: bytes, revision: int) -> bytes | None:
        if revision <= self._base_revision:
            self.budget.work.spend(_PAST_RECORD_US)
            return self._base.get_at(key, revision, self.budget.work.spend)
        changed = self._changed_by(revision)
        return changed[key] if key in changed else self._base.get(key)

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        """Do the same as `Records` does. No change of this entry is as old as `revision`."""
        self.budget.work.spend(2 * _SEEK_US)
        return key in self.changes or self._base.is_changed_since(key, revision)

    def scan_at(self, start: bytes, end: bytes, revision: int, reverse: bool = False) -> Pairs:
        if revision <= self._base_revision:
            if self.budget.is_entry:
                # The scan passes what has changed since then. Replicas differ in how much of it they pass, so all
                # changes count. A read is simply cancelled when it takes too long (`server/reads/reads.py`).
                for size_bytes in self._base.changes_since(revision):
                    self.budget.work.spend(2 + size_bytes // _HISTORY_BYTES_PER_US)
            return self._base.scan_at(start, end, revision, reverse)
        changed = {
            key: record for key, record in self._changed_by(revision).items() if start <= key and (not end or key < end)
        }
        return _patched(self._base.scan(start, end, reverse), changed, reverse, self.budget)

    def _changed_by(self, revision: int) -> dict[bytes, bytes | None]:
        """Return the records that this entry had written when it was at `revision` (None: deleted)."""
        changed: dict[bytes, bytes | None] = {}
        events = self.events
        for at in self.budget.work.each(range(0, len(events), 3), 1):
            if events[at + 1] > revision:  # type: ignore[operator]
                break
            key, content = events[at], events[at + 2]
            assert isinstance(key, bytes)
            if content is None:
                changed[key] = self.changes[key].record
            else:
                changed[key] = content if isinstance(content, bytes) else None
        return changed


class ReadView(Overlay):
    """The state for one read that may pause. It stays at its revision, even if entries are applied meanwhile.

    It then reads from history. So the read must end if history is compacted.
    """

    __slots__ = ()

    def __init__(self, base: Records, leases: Leases, access: Access, version: int) -> None:
        super().__init__(base, leases, access, version)
        self.go_to(self.revision)

    def is_readable(self, revision: int) -> bool:
        return self._base.compacted_revision <= revision <= self._base.revision

    def checksum_at(self, revision: int) -> int:
        return self._base.checksum_at(revision)

    def go_to(self, revision: int) -> None:
        """Read at this revision from now on. It must be readable."""
        base, self.revision = self._base, revision

        def get(key: bytes) -> bytes | None:
            if base.revision == revision:
                return base.get(key)
            pace(_SEEK_US)
            return base.get_at(key, revision)

        self.get = get

    def scan(
        self, start: bytes, end: bytes, reverse: bool = False, pending: dict[bytes, bytes | None] | None = None
    ) -> Pairs:
        self.budget.work.spend(_REVERSE_SEEK_US if reverse else _SEEK_US)
        base = self._base  # there is no pause from here to the first step of the scan, which fixes what it sees
        if base.revision == self.revision:
            yield from base.scan(start, end, reverse)
        else:
            yield from base.scan_at(start, end, self.revision, reverse)


def _patched(base: Pairs, changed: dict[bytes, bytes | None], reverse: bool, budget: Budget) -> Pairs:
    """Yield `base` with the changes on top, in the same order of keys.

    Records of `base` that were deleted are counted as scanned here. The caller counts all that it takes.
    """
    keys = budget.work.sorted(changed, reverse=reverse)
    at, count = 0, len(keys)
    for key, packed in base:
        while at < count and (keys[at] > key if reverse else keys[at] < key):
            record = changed[keys[at]]
            if record is not None:
                yield keys[at], record
            at += 1
        if at < count and keys[at] == key:
            record = changed[key]
            if record is not None:
                yield key, record
            else:
                budget.count_scanned(1, len(key) + len(packed))
            at += 1
        else:
            yield key, packed
    for key in keys[at:]:
        record = changed[key]
        if record is not None:
            yield key, record
