"""The interface to the disk: an ordered map of bytes, with atomic batches, flushes and checkpoints.

Every storage keeps these rules, and a property test checks them:

- A batch is applied whole or not at all, in the order in which it was filled.
- Nothing is durable before `flush` returns. After a crash, the storage has some number of whole batches: all up to the
  last flush, and perhaps later ones. (It has no write-ahead log, because the Raft log is one.)
- A scan sees the storage as it was when the scan began.
- A scan costs what is there, and not what was deleted. If it has to pass many deleted keys once, it may pause.
- When the disk fails, `StorageFailed` is raised, whatever the library reports. If the files are damaged, `damage` is
  set as well, so the node learns of it whoever handles the exception.

`RocksStorage` is the real one. Tests have others, which can lose power. None of them knows what the bytes mean.
"""

from __future__ import annotations

import errno
import math
from collections.abc import Callable, Iterator
from itertools import chain, groupby, islice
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
from kvstore.system.checkpoint import Incomplete, copy_database
from kvstore.system.compactor import Compactor
from kvstore.system.damage_note import read_damage_note, write_damage_note
from kvstore.system.files.disk import complete_fsyncs
from kvstore.system.manifest import check_exists, check_manifest, single_table
from kvstore.system.shortage import errno_in, is_io_error
from kvstore.work import pace, paced_sorted


class StorageFailed(OSError):
    """The disk is full, broken or gone. Records in memory can still be read."""


class Batch(Protocol):
    """Changes that take effect together. One owner fills it, and uses it once."""

    def put(self, key: bytes, value: bytes, /) -> None: ...

    def delete(self, key: bytes, /) -> None: ...

    def delete_range(self, begin: bytes, end: bytes, /) -> None:
        """Delete every key in `[begin, end)`, also those that this batch has put before."""


class Storage(Protocol):
    """Used from one thread. Only `flush` and `checkpoint` may run in another one, beside all but `close`."""

    damage: str
    """Describes suspected damage in the files, or is empty. A failed read sets it, and the owner clears it once the
    files verify. `flush` saves it."""

    def get(self, key: bytes, /) -> bytes | None: ...

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        """Return what `get` returns for each key, in the order of `keys` and all at one moment."""

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield every pair in `[begin, end)`, in the order of keys or in reverse. Drop the iterator before `close`."""

    def batch(self) -> Batch: ...

    def stage_large_batch(self, batch: Any) -> None:
        """Do most of the work for a large batch now, in steps that may pause. Raises `StorageFailed`.

        Nothing of it can be read, or survives a crash, before `write` gets the same batch. Write no other batch in
        between. If this does not return, the storage can only be read and closed.
        """

    def write(self, batch: Any) -> None:
        """Apply a batch that this storage has made. May pause before it changes anything. Raises `StorageFailed`."""

    def reclaim(self, needed_bytes: int, /) -> None:
        """Give disk space back soon, if the storage takes much more than its content of about `needed_bytes`."""

    def is_compacting(self) -> bool:
        """Return whether files are being rewritten in the background. Cheap enough to ask for every write."""

    def statistics(self) -> dict[str, int]:
        """Return numbers for operators, by name. Reads no file. Raises `StorageFailed`."""

    def flush(self) -> None:
        """Make all batches so far durable. Raises `StorageFailed`."""

    def checkpoint(self, path: str) -> None:
        """Write a durable copy into the new directory `path`. It is of some moment during the call."""

    def verify(self, is_cancelled: Callable[[], bool] = ...) -> None:
        """Read all flushed data, also what is deleted, and check its checksums.

        Raises `StorageFailed`, also as soon as `is_cancelled()`.
        """

    def close(self) -> None:
        """Release files and locks, also if it raises `StorageFailed`. May be called twice. It need not flush."""


class OpenStorage(Protocol):
    def __call__(self, path: str, read_only: bool = False, /) -> Storage:
        """Open the storage at `path`. If there is none, make it, unless `read_only`.

        Raises `StartupError` (`data_dir_in_use`, `state_damaged`) or `StorageFailed`.
        """


# --- RocksDB --------------------------------------------------------------------------------------------------------

# Above the 64 MiB at which the machine flushes. So RocksDB seldom has to flush by itself.
_WRITE_BUFFER_BYTES = 96 * 1024 * 1024
_WRITE_BUFFERS = 4
# The filter of a memtable has 1 MiB: 10 bits for each of 800,000 keys. Each flush makes a new one, and writes wait for
# that. With 10 MiB they waited 7 ms, now they wait less than 1 ms.
_MEMTABLE_BLOOM_RATIO = 0.01
_BLOCK_BYTES = 2048
_INDEX_RESTART_INTERVAL = 16
_BLOCK_CACHE_BYTES = 64 * 1024 * 1024
_BLOOM_BITS_PER_KEY = 10
_OPEN_FILES_MAX = 512
# When there are this many flushed files, of about 30 MiB each, they are merged into the next level. A merge rewrites
# that whole level, which has up to 256 MiB. With twice RocksDB's default, there are half as many merges. A read then
# asks the filters of more files; a measurement showed no difference. Writes are slowed down from 20 files on.
_FLUSHED_FILES_MERGED = 8
# Flushes and merges write to the disk a little at a time, because the log is on the same disk and every response waits
# for it. Their throughput has no limit. With a limit of 128 MiB a second, and 40 MiB a second of values of 16 KiB, all
# replicas waited for over a second at the same entry. RocksDB's limit that tunes itself also stops writes.
_BYTES_PER_SYNC = 1024 * 1024
# The manifest grows with each flush. To open a checkpoint reads all of it, and holds the interpreter meanwhile.
_MANIFEST_BYTES_MAX = 1024 * 1024
# One step of a compaction needs this much free space at most, and other compactions wait for it.
_COMPACTION_BYTES_MAX = 512 * 1024 * 1024

# A step of a scan passes at most this many tombstones and old values. Then it asks for the known gaps. One key that is
# written often must stay below this: RocksDB passes up to twice 8 of its values, and seeks past the others.
_SKIPPED_MAX = 24
# After this many deleted keys, or keys that were put into gaps, the gaps around one of them are checked. A check takes
# some 30 us. So gaps are known before the first scan, also on a follower, and gaps without tombstones are forgotten.
_CHECK_EVERY = 256
# A write waits for its checks. So it makes at most 16, and each gives up after 2,048 tombstones in a row.
_CHECKS_MAX, _CHECKED_MAX = 16, 2048
# A step from one mark to the next (`tombstones.py`). A step over several marks gives up after this many tombstones.
_MARK_TO_MARK_US, _SKIPPED_PAST_MARKS_MAX = 2500, 256
# Single keys between gaps are read together, which costs less. With the largest values, they take 32 MiB.
_READ_AT_ONCE_MAX = 32
# Keys that are remembered as the last ones before a gap. With the longest keys, they take 16 MiB.
_EDGES_MAX = 4096
# Lost work, in bytes that a compaction rewrites in the same time (`Compactor`): about 128 in a microsecond.
_TOMBSTONE_WORK, _JUMP_WORK, _SEARCH_WORK = 128, 512, 4096
# Files that hold no waste are up to a fifth larger than their content, because of indexes and filters.
_DISK_PER_NEEDED_BYTE_MAX = 4 / 3
# Smaller waste is not worth a compaction. An empty memtable already counts with some MiB.
_WASTE_BYTES_MIN = 16 * 1024 * 1024
# Copying a batch of this size takes about 1 ms.
_PACKED_AT_ONCE, _PACKED_BYTES_AT_ONCE = 2048, 1024 * 1024
# The marks are stored under this prefix. No caller uses such keys.
_AFTER_ALL_KEYS = b"\xff" * 8
# After the marks come the old values of a batch that is written in steps (`undo.py`).
_UNDO = _AFTER_ALL_KEYS + b"\xff"
# RocksDB holds the interpreter while it writes, for up to 2 us a key. So a batch with more keys is written in steps.
WRITTEN_AT_ONCE_MAX = 16_384
_STEP_KEYS, _STEP_US_PER_KEY = 1024, 5

# The names of our statistics, and those of RocksDB's properties.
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
    options.set_allow_concurrent_memtable_write(False)  # there is one writer, so it need not pay for locks
    # A key that is read before it is written is seldom in the memtable, and a search there costs as much as a read from
    # a file. With a filter (measured at 10 MiB), a million reads took two thirds of the time.
    options.set_memtable_prefix_bloom_ratio(_MEMTABLE_BLOOM_RATIO)
    options.set_memtable_whole_key_filtering(True)
    # Most transactions create a key. The filter tells without the disk that a key is not there.
    table = BlockBasedOptions()
    table.set_bloom_filter(_BLOOM_BITS_PER_KEY, False)
    # The default cache has 64 shards, and none keeps a block with a value of 1 MiB. Each scan that began or ended
    # beside such a value would read it again, which takes 25 times as long.
    table.set_block_cache(Cache.new_hyper_clock_cache(_BLOCK_CACHE_BYTES, _BLOCK_BYTES))
    # In a large store, most reads miss our caches. They search the index of a file, then copy a block from the system's
    # cache. So blocks are small, not compressed, and searched by hash. The index only stores the difference between
    # neighbouring keys, so more of it fits into the CPU cache. With 5,000,000 records, a read takes two thirds
    # of the time that it took before.
    table.set_block_size(_BLOCK_BYTES)
    table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
    table.set_index_block_restart_interval(_INDEX_RESTART_INTERVAL)
    options.set_block_based_table_factory(table)
    options.set_compression_type(DBCompressionType.none())
    options.set_level_zero_file_num_compaction_trigger(_FLUSHED_FILES_MERGED)
    options.set_max_background_jobs(2)
    options.set_max_compaction_bytes(_COMPACTION_BYTES_MAX)
    options.set_bytes_per_sync(_BYTES_PER_SYNC)
    # Otherwise the last scan that has used old files and memtables removes them, on the loop.
    options.set_avoid_unnecessary_blocking_io(True)
    # Merging uses only idle CPU time. Before, all nodes merged at the same log entry. With more nodes than cores,
    # every write waited for a second or more. (This applies to all RocksDB databases of the process.)
    Env().lower_thread_pool_cpu_priority()
    options.set_max_open_files(open_files_max)
    options.set_max_manifest_file_size(_MANIFEST_BYTES_MAX)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(4 * 1024 * 1024)
    options.set_stats_dump_period_sec(0)
    return options


def _open_to_read(path: str, open_files_max: int) -> Any:
    """Open a database to read. That holds the interpreter, so tables are opened only when they are needed."""
    check_exists(path)
    check_manifest(path)
    options = Options(raw_mode=True)
    options.set_max_open_files(open_files_max)
    options.set_skip_stats_update_on_db_open(True)
    return Rdict(path, options, {"default": options}, access_type=AccessType.read_only())


def _read_all(path: str, is_cancelled: Callable[[], bool]) -> None:
    db = _open_to_read(path, _OPEN_FILES_MAX)
    try:
        cursor = db.iter()
        cursor.seek_to_first()
        while cursor.valid():
            if is_cancelled():
                raise InterruptedError("the node is stopping")
            cursor.next()
        cursor.status()
    finally:
        cursor = None  # it keeps the table open
        db.close()


def _tables_of(path: str) -> set[str]:
    try:
        db = _open_to_read(path, _OPEN_FILES_MAX)
    except Exception as error:
        if "No such file" in str(error):
            raise Incomplete(str(error)) from error
        raise
    try:
        return {file["name"].lstrip("/") for file in db.live_files()}
    finally:
        db.close()


def _compact_options() -> CompactOptions:
    options = CompactOptions()
    options.set_exclusive_manual_compaction(False)
    # Otherwise RocksDB may only move a file to the last level, with all its tombstones.
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
    return options


def _is_damage(error: Exception, *, is_read: bool) -> bool:
    """Return whether RocksDB reports a wrong checksum, or cannot read its files for another reason than a shortage."""
    text = str(error)
    return "Corruption" in text or (is_read and type(error) is Exception and errno_in(text) == errno.EIO)


def _gave_up(cursor: Any) -> bool:
    """Return why an iterator has no key: True if it passed too many tombstones, False at its end. Raises its error."""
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
    """A write batch that remembers its keys. Puts wait in a dict until `packed`, so they call no Python code."""

    __slots__ = ("_native", "deleted", "put", "ranges", "written")

    def __init__(self) -> None:
        self._native = WriteBatch(raw_mode=True)
        self.written: dict[bytes, bytes] = {}
        self.put = self.written.__setitem__
        self.deleted: list[bytes] = []
        self.ranges: list[Pair] = []

    def delete(self, key: bytes, /) -> None:
        self.written.pop(key, None)
        self._native.delete(key)
        self.deleted.append(key)

    def delete_range(self, begin: bytes, end: bytes, /) -> None:
        for key in [key for key in self.written if begin <= key < end]:
            del self.written[key]
        self._native.delete_range(begin, end)
        self.ranges.append((begin, end))

    def take_steps(self) -> Iterator[dict[bytes, bytes | None]]:
        """Take the changes of single keys out of this batch, and yield them in parts, in order. None: a deletion.

        Keys in deleted ranges stay, because they have to be put after these. May pause.
        """
        written, ranges = self.written, self.ranges
        keys = (key for key, _ in groupby(paced_sorted(chain(written, self.deleted))))
        if ranges:
            keys = (key for key in keys if not any(begin <= key < end for begin, end in ranges))
        self._native, self.deleted = WriteBatch(raw_mode=True), []
        for begin, end in ranges:
            self._native.delete_range(begin, end)
        while step := {key: written.pop(key, None) for key in islice(keys, _STEP_KEYS)}:
            yield step

    def packed(self) -> WriteBatch:
        """Return the batch for RocksDB. May pause if it is large."""
        put, written = self._native.put, self.written
        if len(written) <= _PACKED_AT_ONCE and sum(map(len, written.values())) <= _PACKED_BYTES_AT_ONCE:
            keys = sorted(written)  # RocksDB searches for the place of a key from that of the key before
            list(map(put, keys, map(written.__getitem__, keys)))
        else:
            for key, value in written.items():
                put(key, value)
                pace(1 + len(value) // 1024)
            pace(4 * len(written))  # the write is one step, so let it begin a slice if it is long
        return self._native


def _batch_of(changes: dict[bytes, bytes | None]) -> _RocksBatch:
    batch = _RocksBatch()
    for key, value in changes.items():
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value)
    return batch


def _undo_key(step: int) -> bytes:
    return _UNDO + step.to_bytes(4, "big")


class _Moment:
    """The time between two writes. If scans outlast it, the write gives them two cursors on the storage as it was.

    `near` gives up after `_CHECKED_MAX` tombstones, and `far` never. `deletions` is `RecentDeletions.writes` as it was.
    """

    __slots__ = ("deletions", "far", "near", "scans")

    def __init__(self) -> None:
        self.scans = self.deletions = 0
        self.near: Any = None
        self.far: Any = None


class RocksStorage:
    """RocksDB with one column family and without its own log. rocksdict reports all its errors as `Exception`.

    RocksDB deletes a key by writing a tombstone, and its iterators walk over each tombstone until a compaction removes
    it. On a busy machine that may be late. So scans here pass only a few tombstones in one step. Where there are more,
    the range up to the next key is noted as a gap (`gaps.py`), and later scans jump over it. The gaps describe the
    present, so a scan that has outlasted a write uses them only together with what was deleted since. A single key
    between two gaps is read by its key, which costs less than a seek in every file. After a restart no gap is known,
    and the first scan finds it in short steps (`tombstones.py`).
    """

    __slots__ = (
        "_caching",
        "_compactor",
        "_db",
        "_deleted",
        "_edges",
        "_gaps",
        "_get",
        "_is_read_only",
        "_marks",
        "_moment",
        "_path",
        "_recent",
        "_splits",
        "_undo",
        "_write_options",
        "_writer",
        "damage",
    )

    _db: Any  # the stub does not know raw mode, in which every key and value is bytes

    def __init__(self, path: str, read_only: bool = False, *, open_files_max: int = _OPEN_FILES_MAX) -> None:
        self._path, self.damage, known_damage = path, "", ""
        self._is_read_only = read_only
        try:
            if read_only:
                self._db = _open_to_read(path, open_files_max)
            else:
                check_manifest(path)
                options, known_damage = _options(open_files_max), read_damage_note(path)
                options.set_disable_auto_compactions(bool(known_damage))
                # Without the family's name, rocksdict would open an existing database with the options that RocksDB has
                # written beside it, and with a block cache of 8 MiB.
                self._db = Rdict(path, options, {"default": options})
        except Exception as error:
            text = str(error)
            if "lock file" in text or "lock hold" in text:
                whose = "this process itself" if "current process" in text else "another process"
                raise StartupError(f"{path} is in use by {whose}", code="data_dir_in_use") from error
            is_unreadable = ("No such file" in text and "mkdir" not in text) or (read_only and is_io_error(text))
            is_invalid = any(status in text for status in ("Corruption", "Invalid argument", "Not implemented"))
            if (is_unreadable or is_invalid) and errno_in(text) == errno.EIO:
                raise StartupError(f"the state in {path} is damaged: {text}", code="state_damaged") from error
            raise self._failed(f"opening {path}", error) from error
        # `mvcc.Records` caches records that are read by key. So the block cache is only for scans. To put a block there
        # would take a quarter of the time of a read.
        reading = ReadOptions()
        reading.fill_cache(False)  # type: ignore[call-arg]  # its stub lacks the argument
        self._db.set_read_options(reading)
        self._caching = ReadOptions()
        self._get = self._db.get
        self._writer = self._db.write
        self._write_options = WriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]  # a property in truth
        self._gaps = Gaps()
        self._edges: set[bytes] = set()  # a step from these keys gave up. The next time, a scan jumps without trying
        self._moment, self._recent = _Moment(), RecentDeletions()
        self._deleted = self._splits = 0
        stored = () if read_only else self._db.items(from_key=_AFTER_ALL_KEYS)
        self._marks = Marks((key.removeprefix(_AFTER_ALL_KEYS), mark) for key, mark in stored if key < _UNDO)
        self._undo: Undo | None = None
        self._compactor = Compactor(self._db, _compact_options(), is_paused=bool(known_damage))
        for file in [] if read_only else self._db.live_files():
            if file["num_deletions"]:
                work_bytes = file["num_deletions"] * _TOMBSTONE_WORK
                self._compactor.owe("deletions", file["start_key"], file["end_key"], work_bytes)
        try:
            self._undo_steps(read_only)
        except Exception as error:
            self.close()
            failure = self._failed("reading", error)
            raise (StartupError(self.damage, code="state_damaged") if self.damage else failure) from error
        self.damage = self.damage or known_damage

    def _failed(self, what: str, error: Exception) -> StorageFailed:
        if not self.damage and _is_damage(error, is_read=what in ("reading", "scanning")):
            self.damage = f"the state in {self._path} is damaged: {error}"
        return StorageFailed(errno_in(str(error)), f"{what} failed: {error}")

    def _undo_steps(self, read_only: bool) -> None:
        """Undo the steps of a batch that was not written to its end. If nothing may be written, only hide them."""
        number = 0
        while (encoded := self._db.get(_undo_key(number))) is not None:
            self._hide().load(encoded)
            number += 1
        if self._undo is not None and not read_only:
            self.write(_batch_of(self._undo.values))

    def _hide(self) -> Undo:
        """Let reads see the old values of what the next steps change. Returns these."""
        if self._undo is None:
            self._undo = Undo()
            old, present = self._undo.values, self._db.get

            def get(key: Any, *options: Any) -> Any:
                if isinstance(key, list):
                    return [get(one) for one in key]
                return old[key] if key in old else present(key, *options)

            self._get = get
        return self._undo

    def get(self, key: bytes, /) -> bytes | None:
        try:
            packed: bytes | None = self._get(key)
            return packed
        except Exception as error:
            raise self._failed("reading", error) from error

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        try:
            packed: list[bytes | None] = self._get(keys)  # RocksDB's batched MultiGet
            return packed
        except Exception as error:
            raise self._failed("reading", error) from error

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._scan_down(begin, end) if reverse else self._scan_up(begin, end)

    def _cursor(self, end: bytes | None, skipped_max: int = 0) -> Any:
        """Return an iterator over the keys below `end`. With `skipped_max` 0, it never gives up."""
        options = ReadOptions()
        if end is not None:
            options.set_iterate_upper_bound(end)
        options.set_max_skippable_internal_keys(skipped_max)
        return self._db.iter(options)

    def _scan_up(self, begin: bytes, end: bytes, with_steps: bool = False) -> Iterator[Pair]:
        if self._undo is not None and not with_steps:
            yield from self._undo.scan(self._scan_up(begin, end, True), begin, end, False)
            return
        moment, edges, position, jumps = self._moment, self._edges, begin, 0
        moment.scans += 1
        try:
            cursor = self._cursor(end, _SKIPPED_MAX)
            key_of, value_of, step = cursor.key, cursor.value, cursor.next
            while True:
                if moment is self._moment:
                    position, high = self._gaps.above(position)
                    if high == position + b"\0" and position < end:
                        # The caller may want only one pair. So read more at once only as the scan goes on.
                        keys, position = self._gaps.single_keys(position, end, min(1 + 3 * jumps, _READ_AT_ONCE_MAX))
                        jumps += len(keys)
                        for key, value in zip(keys, self._get(keys, None, self._caching), strict=True):
                            if value is not None:
                                yield key, value
                        continue
                if position >= end:
                    return
                cursor.seek(position)
                last = None
                while (key := key_of()) is not None:
                    yield key, value_of()
                    last = key
                    if key in edges:
                        jumps += 1
                        break
                    step()
                else:
                    if not _gave_up(cursor):
                        return
                    if last is not None:
                        position = last + b"\0"
                        self._note_edge(last)
                    pair = self._search_up(moment, position, end)
                    if pair is None:
                        return
                    yield pair
                    key = pair[0]
                position = key + b"\0"
        except Exception as error:
            raise self._failed("scanning", error) from error
        finally:
            moment.scans -= 1
            if jumps:
                self._compactor.owe("scans", begin, position, jumps * _JUMP_WORK)

    def _scan_down(self, begin: bytes, end: bytes, with_steps: bool = False) -> Iterator[Pair]:
        if self._undo is not None and not with_steps:
            yield from self._undo.scan(self._scan_down(begin, end, True), begin, end, True)
            return
        # rocksdict 0.3 ignores a lower bound, and an iterator that goes down looks one key ahead. So it would walk over
        # what was deleted below the range. To prevent that, read the two lowest pairs upwards, and stop above them.
        moment = self._moment
        moment.scans += 1
        try:
            cursor = self._cursor(end, _SKIPPED_MAX)  # before the first pause
            try:
                lowest = list(islice(self._scan_up(begin, end, True), 2))
            except StorageFailed:  # the caller may stop long before it reaches the damage
                yield from self._scan_down_unbounded(moment.far or self._cursor(None), begin, end)
                return
            if len(lowest) == 2:
                yield from self._scan_down_to(moment, cursor, lowest[1][0], end)
        except DbClosedError as error:
            raise self._failed("scanning", error) from error
        finally:
            moment.scans -= 1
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
            raise self._failed("scanning", error) from error

    def _scan_down_to(self, moment: _Moment, cursor: Any, floor: bytes, end: bytes) -> Iterator[Pair]:
        """Yield the pairs below `end` and above `floor`, which is a key that exists."""
        edges, position, jumps = self._edges, end, 0
        try:
            key_of, value_of, step = cursor.key, cursor.value, cursor.prev
            while True:
                if moment is self._moment:
                    low, position = self._gaps.below(position)
                    if position == low + b"\0" and low > floor:
                        if (value := self._get(low, None, self._caching)) is not None:
                            yield low, value
                        position, jumps = low, jumps + 1
                        continue
                _seek_below(cursor, position)
                last = None
                while (key := key_of()) is not None:
                    if key <= floor:
                        return
                    yield key, value_of()
                    position = last = key
                    if key in edges:
                        jumps += 1
                        break
                    step()
                else:
                    _gave_up(cursor)  # it cannot be at its end, but it may have failed
                    if last is not None:
                        self._note_edge(last)
                    position, value = self._search_down(moment, floor, position)
                    if position <= floor:
                        return
                    yield position, value
        except Exception as error:
            raise self._failed("scanning", error) from error
        finally:
            if jumps:
                self._compactor.owe("scans", position, end, jumps * _JUMP_WORK)

    def _note_edge(self, key: bytes) -> None:
        if len(self._edges) >= _EDGES_MAX:
            self._edges.clear()
        self._edges.add(key)

    def _search_up(self, moment: _Moment, begin: bytes, end: bytes) -> Pair | None:
        """Return the first pair in `[begin, end)`, however many tombstones are before it. May pause."""
        cursor = moment.near
        if cursor is not None:
            cursor.seek(begin)
        if cursor is None or (not cursor.valid() and _gave_up(cursor)):
            pair = self._walk_up(begin, end)
            reached = end if pair is None else pair[0]
            self._compactor.owe("scans", begin, reached, _SEARCH_WORK)
            if moment is self._moment:
                return pair
            # Below `reached`, that moment had only the keys that were deleted since.
            reached = min((low for low, _ in self._recent.within(moment.deletions, begin, reached)), default=reached)
            if reached >= end:
                return None
            cursor = moment.far
            cursor.seek(reached)
            cursor.status()
        return (cursor.key(), cursor.value()) if cursor.valid() and cursor.key() < end else None

    def _walk_up(self, position: bytes, end: bytes) -> Pair | None:
        """Find a pair in `[position, end)` as `_note_gap` does, but from mark to mark. May pause between two steps.

        If the tombstones between marks were compacted, each step passes twice as many marks as the one before.
        """
        marks = 1
        while (position := self._gaps.above(position)[0]) < end:
            high = self._marks.above(position, marks, end)
            pair = self._note_gap(position, high, 0 if marks == 1 else _SKIPPED_PAST_MARKS_MAX)
            if pair is not None:
                return pair
            if marks == 1 or self._gaps.above(position)[0] >= high:
                position, marks = high, 2 * marks
            else:
                marks = 1
                pace(_MARK_TO_MARK_US)
        return None

    def _walk_down(self, floor: bytes, position: bytes) -> bytes:
        """Do the same as `_walk_up`, downwards. Returns the lowest position from which on no key was found."""
        marks = 1
        while True:
            position = max(floor, self._gaps.below(position)[1])
            if self._marks.below(position, 1, floor) == floor:
                return position
            low = self._marks.below(position, marks, floor)
            pair = self._note_gap(low, position, 0 if marks == 1 else _SKIPPED_PAST_MARKS_MAX)
            if pair is None and (marks == 1 or self._gaps.above(low)[0] >= position):
                position, marks = low, 2 * marks
            elif marks == 1:
                return position
            else:
                marks = 1
                pace(_MARK_TO_MARK_US)

    def _search_down(self, moment: _Moment, floor: bytes, end: bytes) -> Pair:
        """Return the last pair below `end`, however many tombstones are after it. `floor` is a key below `end`. May
        pause."""
        if moment.near is not None:
            _seek_below(moment.near, end)
            if moment.near.valid() or not _gave_up(moment.near):
                return moment.near.key(), moment.near.value()
        reached = self._walk_down(floor + b"\0", end)
        if moment is not self._moment:
            cursor, deleted = moment.far, self._recent.within(moment.deletions, reached, end)
            _seek_below(cursor, max((high for _, high in deleted), default=reached))
            cursor.status()
            return cursor.key(), cursor.value()
        # The iterator must not run into a known gap. So first find a key above that gap, or let the gap grow.
        low, high = self._gaps.below(end)
        while low > floor and self._note_gap(low, high) is None:
            low, high = self._gaps.below(low)
        cursor = self._cursor(high)
        cursor.seek_for_prev(high)
        cursor.status()
        key = cursor.key()
        self._gaps.add(key + b"\0", end)
        self._compactor.owe("scans", key, end, _SEARCH_WORK)
        return key, cursor.value()

    def _note_gap(self, begin: bytes, end: bytes, skipped_max: int = 0) -> Pair | None:
        """Find the first pair in `[begin, end)`, note the gap before it, and return it. Walks only outside known gaps.

        Returns None if there is no pair, or if more than `skipped_max` tombstones in a row are before it.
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
            if _gave_up(cursor):
                return None
            self._gaps.add(begin, position)

    def batch(self) -> _RocksBatch:
        return _RocksBatch()

    def stage_large_batch(self, batch: _RocksBatch) -> None:
        if len(batch.written) + len(batch.deleted) <= WRITTEN_AT_ONCE_MAX:
            return
        for changes in batch.take_steps():
            try:
                old = dict(zip(changes, self._db.get(list(changes)), strict=True))
            except Exception as error:
                raise self._failed("reading", error) from error
            step = _batch_of(changes)
            packed, undo = step.packed(), self._hide()
            packed.put(_undo_key(undo.steps), encoded := undo.add(old))
            self._write(step, packed)
            pace(_STEP_US_PER_KEY * len(changes) + len(encoded) // 256)

    def write(self, batch: _RocksBatch) -> None:
        packed, undo = batch.packed(), self._undo
        if undo is not None:
            for number in range(undo.steps):
                packed.delete(_undo_key(number))
        self._write(batch, packed)
        if undo is not None:
            self._undo, self._get = None, self._db.get

    def _write(self, batch: _RocksBatch, packed: WriteBatch) -> None:
        gaps = self._gaps
        try:
            if self._moment.scans:
                moment, self._moment = self._moment, _Moment()
                moment.near, moment.far = self._cursor(None, _CHECKED_MAX), self._cursor(None)
                moment.deletions = self._recent.writes
            if batch.deleted or batch.ranges:
                self._recent.add(batch.deleted, batch.ranges)
                for slot, mark in self._marks.choose(batch.deleted):
                    packed.put(_AFTER_ALL_KEYS + slot, mark)
            self._writer(packed, self._write_options)
            # The puts come last. If the batch has deleted and then put a key, that key is not in a gap.
            for begin, end in batch.ranges:
                gaps.add(begin, end)
            if batch.deleted:
                gaps.deleted(batch.deleted)
            inside = gaps.put(batch.written)
        except Exception as error:
            raise self._failed("writing", error) from error
        try:
            if inside:
                self._check_split(inside)
            if batch.deleted:
                self._check_deleted(batch.deleted)
        except Exception as error:
            failure = self._failed("scanning", error)
            if not self.damage:  # these scans are an optimisation, so a damaged neighbour must not fail the write
                raise failure from error

    def _check_deleted(self, keys: list[bytes]) -> None:
        """Note the gaps at some of the deleted keys, and let the gaps below them grow."""
        self._compactor.owe("deletions", min(keys), max(keys), len(keys) * _TOMBSTONE_WORK)
        chosen = keys[-self._deleted % _CHECK_EVERY :: max(_CHECK_EVERY, len(keys) // _CHECKS_MAX)]
        self._deleted += len(keys)
        for key in sorted(chosen, reverse=True):  # so that each walk ends at the gap that was noted before it
            self._note_gap(key, _AFTER_ALL_KEYS, _CHECKED_MAX)
            low, high = self._gaps.below(key)
            if low:
                self._note_gap(low, high, _CHECKED_MAX)

    def _check_split(self, keys: list[bytes]) -> None:
        """Forget the gaps beside some of the keys that were put into gaps, if these gaps have few tombstones."""
        chosen = keys[-self._splits % _CHECK_EVERY :: _CHECK_EVERY]
        self._splits += len(keys)
        for key in chosen:
            after = key + b"\0"
            for low, high in ((self._gaps.below(key)[1], key), (after, self._gaps.above(after)[0])):
                cursor = self._cursor(high, _SKIPPED_MAX)
                cursor.seek(low)
                if _gave_up(cursor):
                    self._compactor.owe("scans", low, high, _CHECK_EVERY * _TOMBSTONE_WORK)
                elif low < high:
                    self._gaps.forget(low)

    def reclaim(self, needed_bytes: int, /) -> None:
        allowed_bytes = needed_bytes * _DISK_PER_NEEDED_BYTE_MAX + _WASTE_BYTES_MIN
        if self._compactor.size_bytes(b"", _AFTER_ALL_KEYS) > allowed_bytes:
            self._compactor.owe("space", b"", _AFTER_ALL_KEYS, math.inf)

    def is_compacting(self) -> bool:
        return self._compactor.is_running()

    def statistics(self) -> dict[str, int]:
        def number(name: str) -> int:
            return int(self._db.property_value(f"rocksdb.{name}"))

        try:
            return {name: number(asked) for name, asked in _PROPERTIES.items()} | {
                "rocksdb_files": sum(number(f"num-files-at-level{level}") for level in range(_LEVELS)),
                "rocksdb_writes_slowed": int(number("actual-delayed-write-rate") + number("is-write-stopped") > 0),
            }
        except Exception as error:
            raise self._failed("reading statistics", error) from error

    def flush(self) -> None:
        try:
            # A compaction that reads a damaged block makes RocksDB reject all further writes.
            if bool(damage := self.damage) != self._compactor.is_paused and not self._is_read_only:
                write_damage_note(self._path, damage)
                self._compactor.set_paused(bool(damage))
            self._db.flush(True)
            complete_fsyncs(self._path)  # the log that holds the same changes may be deleted next
        except Exception as error:
            raise self._failed("flushing", error) from error

    def checkpoint(self, path: str) -> None:
        self.flush()
        try:
            copy_database(self._path, path, _tables_of)
        except Exception as error:
            raise self._failed(f"writing a checkpoint to {path}", error) from error

    def verify(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        try:
            for table in self._db.live_files():
                with single_table(self._path, table["name"].lstrip("/"), table["size"]) as path:
                    _read_all(path, is_cancelled)
        except Exception as error:
            raise self._failed("reading", error) from error

    def close(self) -> None:
        try:
            self._compactor.stop()
            self._db.close()
        except DbClosedError:
            return
        except Exception as error:
            # rocksdict flushes first. After a compaction was broken off, that fails, but it still closes.
            if "Shutdown in progress" not in str(error):
                raise self._failed("closing", error) from error
