"""In-memory state machine storage. It loses unflushed writes when its `MemoryDisk` crashes."""

from __future__ import annotations

import errno
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from typing import Any

from kvstore.protocol.errors import StartupError
from kvstore.state.storage.storage import GetMany, StorageFailed


class MemoryBatch:
    __slots__ = ("steps",)

    def __init__(self) -> None:
        # (key, value) is a put, (key, None) a deletion, and (begin, end, True) a range deletion.
        self.steps: list[tuple[Any, ...]] = []

    def put(self, key: bytes, value: bytes, /) -> None:
        self.steps.append((key, value))

    def delete(self, key: bytes, /) -> None:
        self.steps.append((key, None))

    def delete_range(self, begin: bytes, end: bytes, /) -> None:
        self.steps.append((begin, end, True))


class SortedMap:
    """A dict with sorted keys. Insertions and deletions are O(n), but run in C."""

    __slots__ = ("keys", "values")

    def __init__(self, values: dict[bytes, bytes]) -> None:
        self.values = values
        self.keys = sorted(values)

    def apply(self, steps: list[tuple[Any, ...]]) -> None:
        values = self.values
        keys = self.keys
        for step in steps:
            if len(step) == 3:
                low, high = bisect_left(keys, step[0]), bisect_left(keys, step[1])
                for key in keys[low:high]:
                    del values[key]
                del keys[low:high]
                continue
            key, value = step
            if value is not None:
                if key not in values:
                    insort(keys, key)
                values[key] = value
            elif key in values:
                del values[key]
                del keys[bisect_left(keys, key)]


class BaseMemoryStorage:
    """Reads and batch creation. Subclasses implement `_check` to raise `StorageFailed` once closed."""

    _map: SortedMap
    damage = ""

    def verify(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        self._check("reading")

    def get(self, key: bytes, /) -> bytes | None:
        self._check("reading")
        return self._map.values.get(key)

    peek = get

    def get_many(self, keys: list[bytes], /) -> list[bytes | None]:
        self._check("reading")
        return [self._map.values.get(key) for key in keys]

    def scan(self, begin: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self._check("scanning")
        keys = self._map.keys
        values = self._map.values
        in_range = keys[bisect_left(keys, begin) : bisect_left(keys, end)]
        if reverse:
            in_range.reverse()
        return zip(in_range, list(map(values.__getitem__, in_range)), strict=True)

    def stage_large_batch(self, batch: MemoryBatch, get_stored: GetMany) -> None:
        """Do nothing, because staging is invisible to readers."""

    def batch(self) -> MemoryBatch:
        return MemoryBatch()

    def reclaim(self, needed_bytes: int, /) -> None:
        """Do nothing: a deleted key takes no space here."""

    def statistics(self) -> dict[str, int]:
        return {}

    def is_compacting(self) -> bool:
        return False

    def _check(self, action: str) -> None:
        raise NotImplementedError


class MemoryDisk:
    """The durable state behind `MemoryStorage`. Pass its `open` method to a state machine as `open_storage`."""

    __slots__ = ("_durable", "_failure", "_open")

    def __init__(self) -> None:
        self._durable: dict[str, dict[bytes, bytes]] = {}
        self._open: dict[str, MemoryStorage] = {}
        self._failure: str | None = None

    def open(self, path: str, read_only: bool = False, /) -> MemoryStorage:
        if not read_only and path in self._open:
            raise StartupError(f"{path} is in use by another process", code="data_dir_in_use")
        if read_only and path not in self._durable:
            raise StartupError(f"no state found in {path}", code="state_damaged")
        storage = MemoryStorage(self, path, dict(self._durable.setdefault(path, {})), read_only)
        if not read_only:
            self._open[path] = storage
        return storage

    def crash(self) -> None:
        """Simulate a power loss: close every storage and discard unflushed writes."""
        for storage in list(self._open.values()):
            storage.is_closed = True
        self._open.clear()

    def fail(self, reason: str | None) -> None:
        """Make writes, flushes and checkpoints fail as if the disk were full. Pass None to recover."""
        self._failure = reason

    def remove(self, path: str) -> None:
        self._durable.pop(path, None)

    def paths(self) -> list[str]:
        return sorted(self._durable)

    # The methods below are for MemoryStorage.

    def check(self, action: str) -> None:
        if self._failure is not None:
            raise StorageFailed(errno.ENOSPC, f"{action} failed: {self._failure}")

    def make_durable(self, path: str, steps: list[tuple[Any, ...]]) -> None:
        durable = self._durable[path]
        for step in steps:
            if len(step) == 3:
                for key in [key for key in durable if step[0] <= key < step[1]]:
                    del durable[key]
            elif step[1] is None:
                durable.pop(step[0], None)
            else:
                durable[step[0]] = step[1]

    def add_copy(self, path: str, values: dict[bytes, bytes]) -> None:
        if path in self._durable:
            raise StorageFailed(errno.EEXIST, f"writing a checkpoint to {path} failed: directory exists")
        self._durable[path] = values

    def release(self, path: str) -> None:
        self._open.pop(path, None)


class MemoryStorage(BaseMemoryStorage):
    def __init__(self, disk: MemoryDisk, path: str, values: dict[bytes, bytes], read_only: bool) -> None:
        self._disk = disk
        self._path = path
        self._map = SortedMap(values)
        self._unflushed: list[tuple[Any, ...]] = []
        self._read_only = read_only
        self.is_closed = False

    def write(self, batch: MemoryBatch) -> None:
        self._check("writing")
        self._disk.check("writing")
        self._map.apply(batch.steps)
        self._unflushed += batch.steps

    def flush(self) -> None:
        self._check("flushing")
        self._disk.check("flushing")
        steps, self._unflushed = self._unflushed, []
        self._disk.make_durable(self._path, steps)

    def checkpoint(self, path: str) -> None:
        self._check("writing a checkpoint")
        self._disk.check(f"writing a checkpoint to {path}")
        self._disk.add_copy(path, dict(self._map.values))

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            if not self._read_only:
                self._disk.release(self._path)

    def _check(self, action: str) -> None:
        if self.is_closed:
            raise StorageFailed(errno.EBADF, f"{action} failed: the storage is closed")


class RecordingStorage:
    def __init__(self, storage: MemoryStorage) -> None:
        self.storage = storage
        self.gets: list[bytes] = []
        self.multi_gets: list[list[bytes]] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self.storage, name)

    def get(self, key: bytes) -> bytes | None:
        self.gets.append(key)
        return self.storage.get(key)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        self.multi_gets.append(keys)
        return self.storage.get_many(keys)

    def reset(self) -> None:
        self.gets.clear()
        self.multi_gets.clear()
