"""The interface to the disk: an ordered map of bytes, with atomic batches, flushes and checkpoints.

Every storage keeps these rules, and a property test checks them:

- A batch is applied whole or not at all, in the order in which it was filled.
- Nothing is durable before `flush` returns. After a crash, the storage has some number of whole batches: all up to the
  last flush, and perhaps later ones. (It has no write-ahead log, because the Raft log is one.)
- A scan sees the storage as it was when the scan began.
- When the disk fails, `StorageFailed` is raised, whatever the library reports.

`RocksStorage` is the real one. Tests have others, which can lose power. None of them knows what the bytes mean.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Protocol

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    Cache,
    Checkpoint,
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

from kvstore.errors import StartupError
from kvstore.system.shortage import errno_in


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

    def get(self, key: bytes, /) -> bytes | None: ...

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        """Return what `get` returns for each key, in the order of `keys` and all at one moment."""

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield every pair in `[begin, end)`, in the order of keys or in reverse. Drop the iterator before `close`."""

    def batch(self) -> Batch: ...

    def write(self, batch: Any) -> None:
        """Apply a batch that this storage has made. Raises `StorageFailed`."""

    def flush(self) -> None:
        """Make all batches so far durable. Raises `StorageFailed`."""

    def checkpoint(self, path: str) -> None:
        """Write a durable copy into the new directory `path`. It is of some moment during the call."""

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
# Flushes and merges write to the disk a little at a time, because the log is on the same disk and every answer waits
# for it. Their rate has no limit. With a limit of 128 MiB a second, and 40 MiB a second of values of 16 KiB, all
# replicas waited for over a second at the same entry.
_BYTES_PER_SYNC = 1024 * 1024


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
    table.set_block_cache(Cache(_BLOCK_CACHE_BYTES))
    # In a large store, most reads miss our caches. They search the index of a file, then copy a block from the system's
    # cache. So blocks are small, not compressed, and searched by hash. The index only stores the difference between
    # neighbouring keys, so more of it fits into the processor's cache. With 5,000,000 records, a read takes two thirds
    # of the time that it took before.
    table.set_block_size(_BLOCK_BYTES)
    table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
    table.set_index_block_restart_interval(_INDEX_RESTART_INTERVAL)
    options.set_block_based_table_factory(table)
    options.set_compression_type(DBCompressionType.none())
    options.set_level_zero_file_num_compaction_trigger(_FLUSHED_FILES_MERGED)
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(_BYTES_PER_SYNC)
    # Merging uses only idle processor time. Before, all nodes merged at the same log entry. With more nodes than cores,
    # every write waited for a second or more. (This applies to all RocksDB databases of the process.)
    Env().lower_thread_pool_cpu_priority()
    options.set_max_open_files(open_files_max)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(4 * 1024 * 1024)
    options.set_stats_dump_period_sec(0)
    return options


def _failed(what: str, error: Exception) -> StorageFailed:
    text = str(error)
    return StorageFailed(errno_in(text), f"{what} failed: {text}")


class RocksStorage:
    """RocksDB with one column family and without its own log. rocksdict reports all its errors as `Exception`."""

    __slots__ = ("_db", "_get", "_path", "_write_options", "_writer")

    _db: Any  # the stub does not know raw mode, in which every key and value is bytes

    def __init__(self, path: str, read_only: bool = False, *, open_files_max: int = _OPEN_FILES_MAX) -> None:
        try:
            if read_only:
                self._db = Rdict(path, Options(raw_mode=True), access_type=AccessType.read_only())
            else:
                options = _options(open_files_max)
                # Without the family's name, rocksdict would open an existing database with the options that RocksDB has
                # written beside it, and with a block cache of 8 MiB.
                self._db = Rdict(path, options, {"default": options})
        except Exception as error:
            text = str(error)
            if "lock file" in text or "lock hold" in text:
                whose = "this process itself" if "current process" in text else "another process"
                raise StartupError(f"{path} is in use by {whose}", code="data_dir_in_use") from error
            missing = "No such file" in text and "mkdir" not in text
            if missing or "Corruption" in text or "Invalid argument" in text:
                raise StartupError(f"the state in {path} is damaged: {text}", code="state_damaged") from error
            raise _failed(f"opening {path}", error) from error
        self._path = path
        # `mvcc.Records` caches records that are read by key. So the block cache is only for scans. To put a block there
        # would take a quarter of the time of a read.
        reading = ReadOptions()
        reading.fill_cache(False)  # type: ignore[call-arg]  # its stub lacks the argument
        self._db.set_read_options(reading)
        self._get = self._db.get
        self._writer = self._db.write
        self._write_options = WriteOptions()
        self._write_options.disable_wal = True  # type: ignore[method-assign, assignment]  # a property in truth

    def get(self, key: bytes, /) -> bytes | None:
        try:
            packed: bytes | None = self._get(key)
            return packed
        except Exception as error:
            raise _failed("reading", error) from error

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        try:
            packed: list[bytes | None] = self._get(keys)  # RocksDB's batched MultiGet
            return packed
        except Exception as error:
            raise _failed("reading", error) from error

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        # rocksdict 0.3 ignores a lower bound, and a reverse scan includes the key that it starts from. So only the
        # upper bound is set, and the lower one is checked here.
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(end)
        try:
            if not reverse:
                yield from self._db.items(from_key=begin, read_opt=bounds)
                return
            for pair in self._db.items(backwards=True, from_key=end, read_opt=bounds):
                if pair[0] < begin:
                    return
                yield pair
        except Exception as error:
            raise _failed("scanning", error) from error

    def batch(self) -> WriteBatch:
        return WriteBatch(raw_mode=True)

    def write(self, batch: WriteBatch) -> None:
        try:
            self._writer(batch, self._write_options)
        except Exception as error:
            raise _failed("writing", error) from error

    def flush(self) -> None:
        try:
            self._db.flush(True)
        except Exception as error:
            raise _failed("flushing", error) from error

    def checkpoint(self, path: str) -> None:
        # Right after a flush this takes milliseconds. If RocksDB must flush first, the interpreter waits.
        try:
            Checkpoint(self._db).create_checkpoint(path)
        except Exception as error:
            raise _failed(f"writing a checkpoint to {path}", error) from error

    def close(self) -> None:
        try:
            self._db.close()
        except DbClosedError:
            return
        except Exception as error:
            raise _failed("closing", error) from error
