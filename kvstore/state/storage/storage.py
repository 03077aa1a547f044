"""The storage engine: an ordered map of bytes with atomic batches, flushes and checkpoints.

Every implementation provides these guarantees, which a property test checks:

- A batch is applied atomically, with its operations in order.
- Durability is guaranteed only once `flush` returns. After a crash, the storage contains every batch up to the last
  flush, and possibly some later ones. It has no write-ahead log, because the Raft log serves as one.
- A scan sees a snapshot taken when it starts.
- The cost of a scan depends on the live keys, not the deleted ones. The first scan over many deleted keys may pause.
- Every disk failure is raised as `StorageFailed`. Damaged files also set `damage`, so that the node finds out
  regardless of who catches the exception.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterator
from itertools import chain, filterfalse, groupby, islice
from operator import itemgetter
from typing import Any, Protocol

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    CompactOptions,
    DataBlockIndexType,
    DbClosedError,
    DBCompressionType,
    Env,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from kvstore.protocol.errors import StartupError
from kvstore.state.storage.gaps import Gaps
from kvstore.state.storage.tombstones import Marks, RecentDeletions
from kvstore.state.storage.undo import Undo
from kvstore.system.checkpoint import IncompleteCopy, copy_database
from kvstore.system.compactor import Compactor
from kvstore.system.damage_note import read_damage_note, write_damage_note
from kvstore.system.files.disk import flush_drive_cache
from kvstore.system.manifest import check_exists, check_manifest, single_table
from kvstore.system.shortage import errno_from_message, is_io_error
from kvstore.work import pace, paced_sorted

GetMany = Callable[[list[bytes]], list[bytes | None]]


class StorageFailed(OSError):
    """The disk is full, failing or missing. Records in memory can still be read."""


class Batch(Protocol):
    """A set of changes that is applied atomically. A batch must not be shared or reused."""

    def put(self, key: bytes, value: bytes, /) -> None: ...

    def delete(self, key: bytes, /) -> None: ...

    def delete_range(self, begin: bytes, end: bytes, /) -> None:
        """Delete every key in `[begin, end)`, including keys put earlier in this batch."""


class Storage(Protocol):
    """An ordered map of bytes. Only `flush` and `checkpoint` may run in another thread, and never during `close`."""

    damage: str
    """A description of suspected file damage, or empty. Set by a failed read, cleared by the owner once the files have
    been verified, and persisted by `flush`."""

    def get(self, key: bytes, /) -> bytes | None: ...

    def peek(self, key: bytes, /) -> bytes | None:
        """Like `get`, from any thread. It may raise any exception, and never sets `damage`."""

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        """Return the values of `keys` in order, read from a single snapshot."""

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield every pair in `[begin, end)` in key order, or in reverse. Release the iterator before `close`."""

    def batch(self) -> Batch: ...

    def stage_large_batch(self, batch: Any, get_stored: GetMany) -> None:
        """Write most of a large batch ahead of time, in steps that may pause. Raises `StorageFailed`.

        `get_stored` must answer like `get_many` for the batch's keys. The caller knows them without reading the disk.

        Staged changes are invisible, and are rolled back after a crash, until the batch is passed to `write`. No other
        batch may be written in between. If staging is interrupted, the storage can only be read and closed.
        """

    def write(self, batch: Any) -> None:
        """Apply a batch created by this storage. May pause before making any change. Raises `StorageFailed`."""

    def reclaim(self, needed_bytes: int, /) -> None:
        """Reclaim disk space in the background if usage is well above `needed_bytes`, the size of the live data."""

    def is_compacting(self) -> bool:
        """Return whether a background compaction is running. Cheap enough to call on every write."""

    def statistics(self) -> dict[str, int]:
        """Return operational metrics, without reading any files. Raises `StorageFailed`."""

    def flush(self) -> None:
        """Make all batches so far durable. Raises `StorageFailed`."""

    def checkpoint(self, path: str) -> None:
        """Write a durable snapshot, taken at some point during the call, to the new directory `path`."""

    def verify(self, is_cancelled: Callable[[], bool] = ...) -> None:
        """Verify the checksums of all flushed data, including deleted data.

        Raises `StorageFailed` on failure or cancellation.
        """

    def close(self) -> None:
        """Release files and locks, even if `StorageFailed` is raised. Idempotent, and not guaranteed to flush."""


class OpenStorage(Protocol):
    def __call__(self, path: str, read_only: bool = False, /) -> Storage:
        """Open the storage at `path`, creating it if necessary unless `read_only` is set.

        Raises `StartupError` (`data_dir_in_use`, `state_damaged`) or `StorageFailed`.
        """


# --- RocksDB --------------------------------------------------------------------------------------------------------

# Larger than the state machine's 64 MiB flush threshold, so RocksDB rarely flushes on its own.
_WRITE_BUFFER_BYTES = 96 * 1024 * 1024
_WRITE_BUFFERS = 4
# Gives a 1 MiB memtable filter: 10 bits each for 800,000 keys. Writes wait while each flush allocates a new filter,
# which takes under 1 ms at this size and 7 ms at 10 MiB.
_MEMTABLE_BLOOM_RATIO = 0.01
_BLOCK_BYTES = 2048
_INDEX_RESTART_INTERVAL = 16
_BLOCK_CACHE_BYTES = 64 * 1024 * 1024
_BLOOM_BITS_PER_KEY = 10
_OPEN_FILES_MAX = 512
# Opening a database loads only its first 16 tables, and starting RocksDB's default of 16 threads takes longer.
_OPENING_THREADS = 1
# The number of level 0 files (about 30 MiB each) that triggers a compaction. Each compaction rewrites the whole next
# level (up to 256 MiB), so doubling RocksDB's default halves that work. Reads check more filters, at no measurable
# cost. RocksDB throttles writes at 20 files.
_LEVEL0_COMPACTION_TRIGGER = 8
# Flushes and compactions sync in small increments, because every response waits for the Raft log on the same disk. They
# are deliberately not rate-limited: with a limit of 128 MiB/s, writing 16 KiB values at 40 MiB/s stalled all replicas
# for over a second at the same entry. RocksDB's auto-tuned rate limiter also stalls writes.
_BYTES_PER_SYNC = 1024 * 1024
# The manifest grows with each flush, and opening a checkpoint reads all of it while holding the GIL.
_MANIFEST_BYTES_MAX = 1024 * 1024
# Bounds the free space that one compaction step needs, and how long it blocks other compactions.
_COMPACTION_BYTES_MAX = 512 * 1024 * 1024

# How many tombstones and old values a scan step skips before consulting the gap cache. A single hot key must not
# trigger this: RocksDB skips up to 2 * 8 of its values and seeks past the rest.
_SCAN_SKIP_LIMIT = 24
# After this many consecutive keys, a scan opens an iterator that takes one call per pair instead of three. Opening it
# costs about as much as it saves on this many keys.
_LONG_RUN_KEYS = 128
# Probe the gaps around one in this many keys that are deleted or put into a gap, at about 30 us each. This finds gaps
# before the first scan, even on followers, and evicts gaps without tombstones.
_PROBE_INTERVAL = 256
# Probes delay the write, so limit their number and the consecutive tombstones that each one may skip.
_PROBES_MAX = 16
_PROBE_SKIP_LIMIT = 2048
# The cost of stepping from one mark to the next (`tombstones.py`), and the skip limit for a step over several marks.
_MARK_STEP_COST_US = 2500
_MULTI_MARK_SKIP_LIMIT = 256
# Isolated keys between gaps are cheaper to read in batches. A batch of the largest values takes 32 MiB.
_MULTI_GET_KEYS_MAX = 32
# How many edges (keys just before a gap) to cache. With the longest keys, they take 16 MiB.
_EDGES_MAX = 4096
# The time that a tombstone, a jump over a gap and a search cost a scan. `Compactor` weighs this against the cost of
# compacting, so the unit is the bytes that a compaction rewrites in that time (about 128 per microsecond).
_TOMBSTONE_COST = 128
_JUMP_COST = 512
_SEARCH_COST = 4096
# Even fully compacted files are up to 20% larger than their contents, because of indexes and filters.
_SPACE_AMPLIFICATION_MAX = 4 / 3
# The minimum wasted space worth a compaction. Even an empty memtable accounts for a few MiB.
_WASTE_BYTES_MIN = 16 * 1024 * 1024
# Copying a batch of this size takes about 1 ms.
_SMALL_BATCH_KEYS = 2048
_SMALL_BATCH_BYTES = 1024 * 1024
# The reserved prefix for tombstone marks. Callers never use keys this high.
_AFTER_ALL_KEYS = b"\xff" * 8
# The prefix for the undo log of a staged batch (`undo.py`), which sorts after the marks.
_UNDO_PREFIX = _AFTER_ALL_KEYS + b"\xff"
# RocksDB holds the GIL for up to 2 us per key written, so larger batches are staged in steps.
UNSTAGED_KEYS_MAX = 16_384
_STEP_KEYS = 1024
_STEP_US_PER_KEY = 5

# Maps our metric names to RocksDB properties.
_PROPERTIES = {
    "rocksdb_files_bytes": "total-sst-files-size",
    "rocksdb_level0_files": "num-files-at-level0",
    "rocksdb_memtables_bytes": "size-all-mem-tables",
    "rocksdb_cache_bytes": "block-cache-usage",
    "rocksdb_pending_compaction_bytes": "estimate-pending-compaction-bytes",
}
_LEVELS = 7  # RocksDB's default

Pair = tuple[bytes, bytes]


def _options(open_files_max: int) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.set_write_buffer_size(_WRITE_BUFFER_BYTES)
    options.set_max_write_buffer_number(_WRITE_BUFFERS)
    options.set_allow_concurrent_memtable_write(False)  # there is only one writer, so avoid the locking overhead
    # Keys read before a write are rarely in the memtable, and searching it costs as much as a file read. A filter cuts
    # the time for a million reads by a third (measured at 10 MiB).
    options.set_memtable_prefix_bloom_ratio(_MEMTABLE_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)
    # Most transactions create a key, and a Bloom filter shows that it is absent without a disk read.
    table = BlockBasedOptions()
    table.set_bloom_filter(_BLOOM_BITS_PER_KEY, False)
    # The default cache has 64 shards, each too small for a block with a 1 MiB value. Every scan that starts or ends
    # next to such a value would reread it and take 25 times as long.
    table.set_block_cache(Cache.new_hyper_clock_cache(_BLOCK_CACHE_BYTES, _BLOCK_BYTES))
    # In a large store, most reads miss our caches, search a file's index, and copy a block from the OS page cache.
    # Blocks are therefore small, uncompressed and hash-indexed, and the index is delta-encoded so that more of it fits
    # in the CPU cache. With 5,000,000 records, this cuts read time by a third.
    table.set_block_size(_BLOCK_BYTES)
    table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
    table.set_index_block_restart_interval(_INDEX_RESTART_INTERVAL)
    options.set_block_based_table_factory(table)
    options.set_compression_type(DBCompressionType.none())
    options.set_level_zero_file_num_compaction_trigger(_LEVEL0_COMPACTION_TRIGGER)
    options.set_max_background_jobs(2)
    options.set_max_compaction_bytes(_COMPACTION_BYTES_MAX)
    options.set_bytes_per_sync(_BYTES_PER_SYNC)
    # Otherwise, the last scan to release obsolete files and memtables deletes them on the event loop.
    options.set_avoid_unnecessary_blocking_io(True)
    # Compact only in idle CPU time. All nodes compact at the same log entry, which otherwise stalls writes for a second
    # or more when there are more nodes than cores. This affects every RocksDB database in the process.
    Env().lower_thread_pool_cpu_priority()
    options.set_max_open_files(open_files_max)
    options.set_max_file_opening_threads(_OPENING_THREADS)
    options.set_max_manifest_file_size(_MANIFEST_BYTES_MAX)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(4 * 1024 * 1024)
    options.set_stats_dump_period_sec(0)
    return options


def _open_read_only(path: str, open_files_max: int) -> Any:
    """Open a database read-only. Opening holds the GIL, so tables are loaded lazily."""
    check_exists(path)
    check_manifest(path)
    options = Options(raw_mode=True)
    options.set_max_open_files(open_files_max)
    options.set_max_file_opening_threads(_OPENING_THREADS)
    options.set_skip_stats_update_on_db_open(True)
    return Rdict(path, options, {"default": options}, access_type=AccessType.read_only())


def _read_all(path: str, is_cancelled: Callable[[], bool]) -> None:
    db = _open_read_only(path, _OPEN_FILES_MAX)
    try:
        cursor = db.iter()
        cursor.seek_to_first()
        while cursor.valid():
            if is_cancelled():
                raise InterruptedError("the node is stopping")
            cursor.next()
        cursor.status()
    finally:
        cursor = None  # the iterator would keep the table open
        db.close()


def _list_tables(path: str) -> set[str]:
    try:
        db = _open_read_only(path, _OPEN_FILES_MAX)
    except Exception as error:
        if "No such file" in str(error):
            raise IncompleteCopy(str(error)) from error
        raise
    try:
        return {file["name"].lstrip("/") for file in db.live_files()}
    finally:
        db.close()


def _compact_options() -> CompactOptions:
    options = CompactOptions()
    options.set_exclusive_manual_compaction(False)
    # Otherwise RocksDB may simply move a file to the last level without dropping its tombstones.
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
    return options


def _is_damage(error: Exception, *, is_read: bool) -> bool:
    """Return whether an error reports corruption, or a read failure that is not due to resource exhaustion."""
    text = str(error)
    return "Corruption" in text or (is_read and type(error) is Exception and errno_from_message(text) == errno.EIO)


def _scan_options(end: bytes | None, skipped_max: int) -> ReadOptions:
    """Return the options for an iterator over the keys below `end`. A `skipped_max` of 0 means no skip limit.

    The caller must keep a reference to `end` for as long as it uses the iterator. rocksdict gives RocksDB a pointer
    into that object and neither copies nor retains it, so RocksDB would read a temporary bound from freed memory.
    """
    options = ReadOptions()
    if end is not None:
        options.set_iterate_upper_bound(end)
    options.set_max_skippable_internal_keys(skipped_max)
    return options


def _hit_skip_limit(cursor: Any) -> bool:
    """Return whether an iterator stopped because it skipped too many tombstones. Re-raises any other error."""
    try:
        cursor.status()
    except Exception as error:
        if "Too many internal keys skipped" not in str(error):
            raise
        return True
    return False


def _seek_below(cursor: Any, key: bytes) -> None:
    cursor.seek_for_prev(key)
    if cursor.key() == key:
        cursor.prev()


class _RocksBatch:
    """A write batch that tracks its keys. Puts go straight into a dict, to avoid Python calls."""

    __slots__ = ("deleted", "put", "ranges", "written")

    def __init__(self) -> None:
        self.written: dict[bytes, bytes] = {}
        self.put = self.written.__setitem__
        self.deleted: list[bytes] = []
        self.ranges: list[Pair] = []

    def delete(self, key: bytes, /) -> None:
        self.written.pop(key, None)
        self.deleted.append(key)

    def delete_range(self, begin: bytes, end: bytes, /) -> None:
        for key in [key for key in self.written if begin <= key < end]:
            del self.written[key]
        self.ranges.append((begin, end))

    def drain_steps(self) -> Iterator[tuple[list[bytes], _RocksBatch]]:
        """Move the single-key changes into smaller batches, and yield each with its sorted keys.

        Keys inside deleted ranges stay in this batch, because they must be written after the range deletes. May pause.
        """
        written = self.written
        ranges = self.ranges
        keys = map(itemgetter(0), groupby(paced_sorted(chain(written, self.deleted))))
        remaining = (key for key in keys if not any(begin <= key < end for begin, end in ranges)) if ranges else keys
        self.deleted = []
        while step_keys := list(islice(remaining, _STEP_KEYS)):
            step = _RocksBatch()
            step.deleted += filterfalse(written.__contains__, step_keys)
            step.written.update({key: written.pop(key) for key in step_keys if key in written})
            yield step_keys, step

    def to_native(self) -> WriteBatch:
        """Build the RocksDB `WriteBatch`. May pause if the batch is large."""
        native = WriteBatch(raw_mode=True)
        for key in self.deleted:
            native.delete(key)
        for begin, end in self.ranges:
            native.delete_range(begin, end)
        put = native.put
        written = self.written
        if len(written) <= _SMALL_BATCH_KEYS and sum(map(len, written.values())) <= _SMALL_BATCH_BYTES:
            keys = sorted(written)  # RocksDB starts each insert from the position of the previous key
            list(map(put, keys, map(written.__getitem__, keys)))
        else:
            for key, value in written.items():
                put(key, value)
                pace(1 + len(value) // 1024)
            pace(4 * len(written))  # the write cannot pause, so start a long one in a new time slice
        return native


def _build_batch(changes: dict[bytes, bytes | None]) -> _RocksBatch:
    batch = _RocksBatch()
    for key, value in changes.items():
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
    return batch


def _undo_key(step: int) -> bytes:
    return _UNDO_PREFIX + step.to_bytes(4, "big")


class _Snapshot:
    """A lazy snapshot of the storage. Its cursors are opened only if a write occurs while scans are using it.

    The `limited` cursor skips at most `_PROBE_SKIP_LIMIT` tombstones, and `unlimited` skips any number. `deletions` is
    the value of `RecentDeletions.writes` when they were opened.
    """

    __slots__ = ("deletions", "limited", "scans", "unlimited")

    def __init__(self) -> None:
        self.scans = self.deletions = 0
        self.limited: Any = None
        self.unlimited: Any = None


class RocksStorage:
    """RocksDB with a single column family and no WAL. rocksdict raises plain `Exception` for all its errors.

    RocksDB iterators step over every tombstone until a compaction removes it, which can take a long time under load.
    Scans therefore skip only a few tombstones per step. A longer run is recorded as a gap (`gaps.py`), which later
    scans jump over. An isolated key between two gaps is read with a point lookup, which is cheaper than seeking in
    every file.

    Gaps describe the current state, so a scan that outlives a write must also consider the keys deleted since it
    started. Gaps are not persisted: after a restart, the first scan finds them again in short steps (`tombstones.py`).
    """

    __slots__ = (
        "_compactor",
        "_db",
        "_deleted",
        "_edges",
        "_fill_cache_options",
        "_gaps",
        "_get",
        "_is_read_only",
        "_marks",
        "_path",
        "_recent",
        "_snapshot",
        "_splits",
        "_undo",
        "_write_options",
        "_writer",
        "damage",
    )

    _db: Any  # the type stub does not cover raw mode, in which keys and values are always bytes

    def __init__(self, path: str, read_only: bool = False, *, open_files_max: int = _OPEN_FILES_MAX) -> None:
        self._path = path
        self.damage = ""
        known_damage = ""
        self._is_read_only = read_only
        try:
            if read_only:
                self._db = _open_read_only(path, open_files_max)
            else:
                check_manifest(path)
                options = _options(open_files_max)
                known_damage = read_damage_note(path)
                options.set_disable_auto_compactions(bool(known_damage))
                # Unless the column family is named, rocksdict opens an existing database with its saved options and an
                # 8 MiB block cache.
                self._db = Rdict(path, options, {"default": options})
        except Exception as error:
            text = str(error)
            if "lock file" in text or "lock hold" in text:
                holder = "this process itself" if "current process" in text else "another process"
                raise StartupError(f"{path} is in use by {holder}", code="data_dir_in_use") from error
            is_unreadable = ("No such file" in text and "mkdir" not in text) or (read_only and is_io_error(text))
            is_invalid = any(status in text for status in ("Corruption", "Invalid argument", "Not implemented"))
            if (is_unreadable or is_invalid) and errno_from_message(text) == errno.EIO:
                raise StartupError(f"the state in {path} is damaged: {text}", code="state_damaged") from error
            raise self._wrap_error(f"opening {path}", error) from error
        # Reserve the block cache for scans. `mvcc.Records` already caches point reads, and filling the block cache
        # would take a quarter of their time.
        read_options = ReadOptions()
        read_options.fill_cache(False)  # type: ignore[call-arg]  # missing from the type stub
        self._db.set_read_options(read_options)
        self._fill_cache_options = ReadOptions()
        self._get = self._db.get
        self._writer = self._db.write
        self._write_options = WriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]  # actually a property
        self._gaps = Gaps()
        self._edges: set[bytes] = set()  # keys after which a step hit the skip limit; later scans jump instead
        self._snapshot, self._recent = _Snapshot(), RecentDeletions()
        self._deleted = self._splits = 0
        stored = () if read_only else self._db.items(from_key=_AFTER_ALL_KEYS)
        self._marks = Marks((key.removeprefix(_AFTER_ALL_KEYS), mark) for key, mark in stored if key < _UNDO_PREFIX)
        self._undo: Undo | None = None
        self._compactor = Compactor(self._db, _compact_options(), is_paused=bool(known_damage))
        for file in [] if read_only else self._db.live_files():
            if file["num_deletions"]:
                work_bytes = file["num_deletions"] * _TOMBSTONE_COST
                self._compactor.add_debt("deletions", file["start_key"], file["end_key"], work_bytes)
        try:
            self._roll_back_staged(read_only)
        except Exception as error:
            self.close()
            failure = self._wrap_error("reading", error)
            raise (StartupError(self.damage, code="state_damaged") if self.damage else failure) from error
        self.damage = self.damage or known_damage

    def _wrap_error(self, action: str, error: Exception) -> StorageFailed:
        if not self.damage and _is_damage(error, is_read=action in ("reading", "scanning")):
            self.damage = f"the state in {self._path} is damaged: {error}"
        return StorageFailed(errno_from_message(str(error)), f"{action} failed: {error}")

    def _roll_back_staged(self, read_only: bool) -> None:
        """Roll back a staged batch that was never committed. In read-only mode, only hide its changes."""
        number = 0
        while (encoded := self._db.get(_undo_key(number))) is not None:
            self._ensure_undo().load(encoded)
            number += 1
        if self._undo is not None and not read_only:
            self.write(_build_batch(self._undo.values))

    def _ensure_undo(self) -> Undo:
        """Return the undo log, creating it if necessary and routing reads through it to hide staged changes."""
        if self._undo is None:
            self._undo = Undo()
            old_values = self._undo.values
            db_get = self._db.get

            def get(key: Any, *options: Any) -> Any:
                if isinstance(key, list):
                    return [get(single_key) for single_key in key]
                return old_values[key] if key in old_values else db_get(key, *options)

            self._get = get
        return self._undo

    def get(self, key: bytes, /) -> bytes | None:
        try:
            packed: bytes | None = self._get(key)
            return packed
        except Exception as error:
            raise self._wrap_error("reading", error) from error

    def peek(self, key: bytes, /) -> bytes | None:
        packed: bytes | None = self._get(key)  # rocksdict holds the GIL throughout, so `close` cannot interfere
        return packed

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        try:
            packed: list[bytes | None] = self._get(keys)  # RocksDB's batched MultiGet
            return packed
        except Exception as error:
            raise self._wrap_error("reading", error) from error

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._scan_down(begin, end) if reverse else self._scan_up(begin, end)

    def _cursor(self, end: bytes | None, skipped_max: int = 0) -> Any:
        """Return an iterator over the keys below `end`, which the caller must keep alive (`_scan_options`)."""
        return self._db.iter(_scan_options(end, skipped_max))

    def _scan_up(self, begin: bytes, end: bytes, include_staged: bool = False) -> Iterator[Pair]:
        if self._undo is not None and not include_staged:
            yield from self._undo.scan(self._scan_up(begin, end, True), begin, end, False)
            return
        snapshot = self._snapshot
        edges = self._edges
        position = begin
        jumps = 0
        snapshot.scans += 1
        try:
            cursor = self._cursor(end, _SCAN_SKIP_LIMIT)
            get_key = cursor.key
            get_value = cursor.value
            step = cursor.next
            while True:
                if snapshot is self._snapshot:
                    position, high = self._gaps.above(position)
                    if high == position + b"\0" and position < end:
                        # The caller may need only one pair, so increase the batch size gradually.
                        keys, position = self._gaps.isolated_keys(
                            position, end, min(1 + 3 * jumps, _MULTI_GET_KEYS_MAX)
                        )
                        jumps += len(keys)
                        yield from self._read_isolated(keys)
                        continue
                if position >= end:
                    return
                cursor.seek(position)
                last = None
                steps = 0
                while (key := get_key()) is not None:
                    pair = key, get_value()
                    yield pair
                    last = key
                    if key in edges:
                        jumps += 1
                        break
                    steps += 1
                    if steps == _LONG_RUN_KEYS and snapshot is self._snapshot:
                        # This iterator hides why it stops, so the cursor continues from there, and meets any error.
                        for pair in self._db.items(False, key + b"\0", _scan_options(end, _SCAN_SKIP_LIMIT)):
                            yield pair
                        key = pair[0]
                        break
                    step()
                else:
                    if not _hit_skip_limit(cursor):
                        return
                    if last is not None:
                        position = last + b"\0"
                        self._record_edge(last)
                    found = self._search_up(snapshot, position, end)
                    if found is None:
                        return
                    yield found
                    key = found[0]
                position = key + b"\0"
        except Exception as error:
            raise self._wrap_error("scanning", error) from error
        finally:
            snapshot.scans -= 1
            if jumps:
                self._compactor.add_debt("scans", begin, position, jumps * _JUMP_COST)

    def _read_isolated(self, keys: list[bytes]) -> Iterator[Pair]:
        for key, value in zip(keys, self._get(keys, None, self._fill_cache_options), strict=True):
            if value is not None:
                yield key, value

    def _scan_down(self, begin: bytes, end: bytes, include_staged: bool = False) -> Iterator[Pair]:
        if self._undo is not None and not include_staged:
            yield from self._undo.scan(self._scan_down(begin, end, True), begin, end, True)
            return
        # rocksdict 0.3 ignores lower bounds, and a reverse iterator looks one key ahead, so it would run into
        # tombstones below the range. To avoid this, read the two lowest pairs with a forward scan and stop above them.
        snapshot = self._snapshot
        snapshot.scans += 1
        try:
            cursor = self._cursor(end, _SCAN_SKIP_LIMIT)  # must be opened before the first pause
            try:
                lowest = list(islice(self._scan_up(begin, end, True), 2))
            except StorageFailed:  # the caller may stop long before it reaches the damage
                yield from self._scan_down_unbounded(snapshot.unlimited or self._cursor(None), begin, end)
                return
            if len(lowest) == 2:
                yield from self._scan_down_to(snapshot, cursor, lowest[1][0], end)
        except DbClosedError as error:
            raise self._wrap_error("scanning", error) from error
        finally:
            snapshot.scans -= 1
        yield from reversed(lowest)

    def _scan_down_unbounded(self, cursor: Any, begin: bytes, end: bytes) -> Iterator[Pair]:
        try:
            while True:
                _seek_below(cursor, end)  # other scans may have moved the cursor
                cursor.status()
                if not cursor.valid() or (end := cursor.key()) < begin:
                    return
                yield end, cursor.value()
        except Exception as error:
            raise self._wrap_error("scanning", error) from error

    def _scan_down_to(self, snapshot: _Snapshot, cursor: Any, floor: bytes, end: bytes) -> Iterator[Pair]:
        """Yield the pairs strictly between `floor` and `end`, in reverse. `floor` must be an existing key."""
        edges = self._edges
        position = end
        jumps = 0
        try:
            get_key = cursor.key
            get_value = cursor.value
            step = cursor.prev
            while True:
                if snapshot is self._snapshot:
                    low, position = self._gaps.below(position)
                    if position == low + b"\0" and low > floor:
                        if (value := self._get(low, None, self._fill_cache_options)) is not None:
                            yield low, value
                        position, jumps = low, jumps + 1
                        continue
                _seek_below(cursor, position)
                last = None
                while (key := get_key()) is not None:
                    if key <= floor:
                        return
                    yield key, get_value()
                    position = last = key
                    if key in edges:
                        jumps += 1
                        break
                    step()
                else:
                    _hit_skip_limit(cursor)  # the cursor cannot be exhausted here, so this only checks for errors
                    if last is not None:
                        self._record_edge(last)
                    position, value = self._search_down(snapshot, floor, position)
                    if position <= floor:
                        return
                    yield position, value
        except Exception as error:
            raise self._wrap_error("scanning", error) from error
        finally:
            if jumps:
                self._compactor.add_debt("scans", position, end, jumps * _JUMP_COST)

    def _record_edge(self, key: bytes) -> None:
        if len(self._edges) >= _EDGES_MAX:
            self._edges.clear()
        self._edges.add(key)

    def _search_up(self, snapshot: _Snapshot, begin: bytes, end: bytes) -> Pair | None:
        """Return the first pair in `[begin, end)`, however many tombstones precede it. May pause."""
        cursor = snapshot.limited
        if cursor is not None:
            cursor.seek(begin)
        if cursor is None or (not cursor.valid() and _hit_skip_limit(cursor)):
            pair = self._walk_up(begin, end)
            reached = end if pair is None else pair[0]
            self._compactor.add_debt("scans", begin, reached, _SEARCH_COST)
            if snapshot is self._snapshot:
                return pair
            # Below `reached`, the snapshot can only contain keys that have since been deleted.
            reached = min((low for low, _ in self._recent.within(snapshot.deletions, begin, reached)), default=reached)
            if reached >= end:
                return None
            cursor = snapshot.unlimited
            cursor.seek(reached)
            cursor.status()
        return (cursor.key(), cursor.value()) if cursor.valid() and cursor.key() < end else None

    def _walk_up(self, position: bytes, end: bytes) -> Pair | None:
        """Find a pair in `[position, end)` like `_probe_gap`, but step from mark to mark. May pause between steps.

        The stride doubles for as long as the tombstones between the marks turn out to have been compacted.
        """
        stride = 1
        while (position := self._gaps.above(position)[0]) < end:
            high = self._marks.above(position, stride, end)
            pair = self._probe_gap(position, high, 0 if stride == 1 else _MULTI_MARK_SKIP_LIMIT)
            if pair is not None:
                return pair
            if stride == 1 or self._gaps.above(position)[0] >= high:
                position = high
                stride = 2 * stride
            else:
                stride = 1
                pace(_MARK_STEP_COST_US)
        return None

    def _walk_down(self, floor: bytes, position: bytes) -> bytes:
        """Walk like `_walk_up`, but in reverse, and return the lower bound of the range that was found to be empty."""
        stride = 1
        while True:
            position = max(floor, self._gaps.below(position)[1])
            if self._marks.below(position, 1, floor) == floor:
                return position
            low = self._marks.below(position, stride, floor)
            pair = self._probe_gap(low, position, 0 if stride == 1 else _MULTI_MARK_SKIP_LIMIT)
            if pair is None and (stride == 1 or self._gaps.above(low)[0] >= position):
                position = low
                stride = 2 * stride
            elif stride == 1:
                return position
            else:
                stride = 1
                pace(_MARK_STEP_COST_US)

    def _search_down(self, snapshot: _Snapshot, floor: bytes, end: bytes) -> Pair:
        """Return the last pair below `end`, however many tombstones follow it.

        `floor` must be an existing key below `end`. May pause.
        """
        if snapshot.limited is not None:
            _seek_below(snapshot.limited, end)
            if snapshot.limited.valid() or not _hit_skip_limit(snapshot.limited):
                return snapshot.limited.key(), snapshot.limited.value()
        reached = self._walk_down(floor + b"\0", end)
        if snapshot is not self._snapshot:
            cursor = snapshot.unlimited
            deleted = self._recent.within(snapshot.deletions, reached, end)
            _seek_below(cursor, max((high for _, high in deleted), default=reached))
            cursor.status()
            return cursor.key(), cursor.value()
        # The iterator must not run into a known gap, so first either find a key above that gap or extend the gap.
        low, high = self._gaps.below(end)
        while low > floor and self._probe_gap(low, high) is None:
            low, high = self._gaps.below(low)
        cursor = self._cursor(high)
        cursor.seek_for_prev(high)
        cursor.status()
        key = cursor.key()
        self._gaps.add(key + b"\0", end)
        self._compactor.add_debt("scans", key, end, _SEARCH_COST)
        return key, cursor.value()

    def _probe_gap(self, begin: bytes, end: bytes, skipped_max: int = 0) -> Pair | None:
        """Return the first pair in `[begin, end)`, jumping over known gaps, and record the gap before it.

        Returns None if the range is empty, or if more than `skipped_max` consecutive tombstones precede the pair.
        """
        position = begin
        while True:
            low, high = self._gaps.above(position)
            if low >= end:
                return None
            position = end if high is None else min(high, end)
            cursor = self._cursor(position, skipped_max)
            cursor.seek(low)
            if cursor.valid():
                self._gaps.add(begin, cursor.key())
                return cursor.key(), cursor.value()
            if _hit_skip_limit(cursor):
                return None
            self._gaps.add(begin, position)

    def batch(self) -> _RocksBatch:
        return _RocksBatch()

    def stage_large_batch(self, batch: _RocksBatch, get_stored: GetMany) -> None:
        if len(batch.written) + len(batch.deleted) <= UNSTAGED_KEYS_MAX:
            return
        for keys, step in batch.drain_steps():
            old = dict(zip(keys, get_stored(keys), strict=True))
            native, undo = step.to_native(), self._ensure_undo()
            native.put(_undo_key(undo.steps), encoded := undo.add(old))
            self._write(step, native)
            pace(_STEP_US_PER_KEY * len(keys) + len(encoded) // 256)

    def write(self, batch: _RocksBatch) -> None:
        native = batch.to_native()
        undo = self._undo
        if undo is not None:
            for number in range(undo.steps):
                native.delete(_undo_key(number))
        self._write(batch, native)
        if undo is not None:
            self._undo, self._get = None, self._db.get

    def _write(self, batch: _RocksBatch, native: WriteBatch) -> None:
        gaps = self._gaps
        try:
            if self._snapshot.scans:
                snapshot, self._snapshot = self._snapshot, _Snapshot()
                snapshot.limited, snapshot.unlimited = self._cursor(None, _PROBE_SKIP_LIMIT), self._cursor(None)
                snapshot.deletions = self._recent.writes
            if batch.deleted or batch.ranges:
                self._recent.add(batch.deleted, batch.ranges)
                for slot, mark in self._marks.sample(batch.deleted):
                    native.put(_AFTER_ALL_KEYS + slot, mark)
            self._writer(native, self._write_options)
            # Handle puts last, so that a key that was deleted and then rewritten does not end up in a gap.
            for begin, end in batch.ranges:
                gaps.add(begin, end)
            if batch.deleted:
                gaps.deleted(batch.deleted)
            keys_in_gaps = gaps.put(batch.written)
        except Exception as error:
            raise self._wrap_error("writing", error) from error
        try:
            if keys_in_gaps:
                self._probe_splits(keys_in_gaps)
            if batch.deleted:
                self._probe_deleted(batch.deleted)
        except Exception as error:
            failure = self._wrap_error("scanning", error)
            if not self.damage:  # these scans are an optimisation, so a damaged neighbour must not fail the write
                raise failure from error

    def _probe_deleted(self, keys: list[bytes]) -> None:
        """Look for gaps around a sample of the deleted keys."""
        self._compactor.add_debt("deletions", min(keys), max(keys), len(keys) * _TOMBSTONE_COST)
        sample = keys[-self._deleted % _PROBE_INTERVAL :: max(_PROBE_INTERVAL, len(keys) // _PROBES_MAX)]
        self._deleted += len(keys)
        for key in sorted(sample, reverse=True):  # so that each probe stops at the gap found by the previous one
            self._probe_gap(key, _AFTER_ALL_KEYS, _PROBE_SKIP_LIMIT)
            low, high = self._gaps.below(key)
            if low:
                self._probe_gap(low, high, _PROBE_SKIP_LIMIT)

    def _probe_splits(self, keys: list[bytes]) -> None:
        """For a sample of the keys that split a gap, evict the adjacent gaps if they contain few tombstones."""
        sample = keys[-self._splits % _PROBE_INTERVAL :: _PROBE_INTERVAL]
        self._splits += len(keys)
        for key in sample:
            after = key + b"\0"
            for low, high in ((self._gaps.below(key)[1], key), (after, self._gaps.above(after)[0])):
                cursor = self._cursor(high, _SCAN_SKIP_LIMIT)
                cursor.seek(low)
                if _hit_skip_limit(cursor):
                    self._compactor.add_debt("scans", low, high, _PROBE_INTERVAL * _TOMBSTONE_COST)
                elif low < high:
                    self._gaps.evict(low)

    def reclaim(self, needed_bytes: int, /) -> None:
        allowed_bytes = needed_bytes * _SPACE_AMPLIFICATION_MAX + _WASTE_BYTES_MIN
        if self._compactor.size_bytes(b"", _AFTER_ALL_KEYS) > allowed_bytes:
            self._compactor.add_debt("space", b"", _AFTER_ALL_KEYS, math.inf)

    def is_compacting(self) -> bool:
        return self._compactor.is_running()

    def statistics(self) -> dict[str, int]:
        def get_property(name: str) -> int:
            return int(self._db.property_value(f"rocksdb.{name}"))

        try:
            return {name: get_property(property_name) for name, property_name in _PROPERTIES.items()} | {
                "rocksdb_files": sum(get_property(f"num-files-at-level{level}") for level in range(_LEVELS)),
                "rocksdb_writes_slowed": int(
                    get_property("actual-delayed-write-rate") + get_property("is-write-stopped") > 0
                ),
            }
        except Exception as error:
            raise self._wrap_error("reading statistics", error) from error

    def flush(self) -> None:
        try:
            # A compaction that reads a damaged block makes RocksDB reject all further writes.
            if bool(damage := self.damage) != self._compactor.is_paused and not self._is_read_only:
                write_damage_note(self._path, damage)
                self._compactor.set_paused(bool(damage))
            self._db.flush(True)
            flush_drive_cache(self._path)  # the log that holds the same changes may be deleted next
        except Exception as error:
            raise self._wrap_error("flushing", error) from error

    def checkpoint(self, path: str) -> None:
        self.flush()
        try:
            copy_database(self._path, path, _list_tables)
        except Exception as error:
            raise self._wrap_error(f"writing a checkpoint to {path}", error) from error

    def verify(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        try:
            for table in self._db.live_files():
                with single_table(self._path, table["name"].lstrip("/"), table["size"]) as path:
                    _read_all(path, is_cancelled)
        except Exception as error:
            raise self._wrap_error("reading", error) from error

    def close(self) -> None:
        try:
            self._compactor.stop()
            self._db.close()
        except DbClosedError:
            return
        except Exception as error:
            # rocksdict flushes on close. That fails after a cancelled compaction, but the database is still closed.
            if "Shutdown in progress" not in str(error):
                raise self._wrap_error("closing", error) from error
