"""State machine storage that persists to a simulated machine's files.

`FileStorage` implements `kvstore.state.storage.storage.Storage`, and a property test compares it with the other
implementations. All data is held in memory and backed by these files:

    LOCK          locked by the process that has the storage open for writing
    N.part        numbered lists of writes, applied in order; a base file supersedes all earlier ones
    N.tmp         a file being written, which is synced and then renamed to N.part

- A flush writes the pending changes to one new file. Occasionally it writes the whole map instead, and removes the
  older files. A checkpoint is split into several files, so that a transfer can be interrupted between them.
- Each file contains its number, the number of files remaining in the same copy, and a checksum. A power loss can tear
  only a `.tmp` file, which the next open removes. An invalid `.part` raises `StartupError(state_damaged)`.
- The writes of a failed flush are included in the next one.
- Opening for writing makes all the data found durable.
- Once the owning process has died (`generation` has changed), every call raises `StorageFailed(EBADF)`.

Reads are served from memory, so damage is detected only on opening, by `verify`, and by a flush that replaces the older
files. A checkpoint silently inherits damage, which a read-only open does not detect either. This imitates RocksDB,
which verifies a block only when it is read, and whose checkpoints link to the live files.
"""

from __future__ import annotations

import errno
import re
from collections.abc import Callable
from typing import Any

import google_crc32c
import msgspec

from kvstore.protocol.errors import StartupError
from kvstore.state.storage.storage import OpenStorage, StorageFailed
from tests.support.fakes.files import FaultyFiles
from tests.support.fakes.storage import BaseMemoryStorage, MemoryBatch, SortedMap

# Few enough for a fast open, but enough that the whole map is rarely rewritten.
PARTS_MAX = 8
# Enough files for a checkpoint transfer to be interrupted partway.
CHECKPOINT_PARTS = 3

_MAGIC = b"part"
_CHECKSUM_BYTES = 4
_PART = re.compile(r"(\d{1,15})\.part")


class _Content(msgspec.Struct, array_like=True):
    number: int
    is_base: bool  # supersedes all earlier files
    remaining: int  # files remaining in the same copy of the map
    steps: list[tuple[Any, ...]]


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Content).decode


class FileStorage(BaseMemoryStorage):
    def __init__(self, files: FaultyFiles, path: str, read_only: bool = False) -> None:
        self._files = files
        self._path = path
        self._read_only = read_only
        self._generation = files.generation
        self._is_open = True
        self._map = SortedMap({})
        self._unflushed: list[tuple[Any, ...]] = []
        self._first_part = self._next_part = 0  # numbers of the first live file and the next file
        self._release_lock: Callable[[], None] = _noop
        try:
            if not read_only:
                files.make_dirs(path)
                release = files.lock(f"{path}/LOCK")
                if release is None:
                    raise StartupError(f"{path} is in use by another process", code="data_dir_in_use")
                self._release_lock = release
            self._load()
        except OSError as error:
            self._release_lock()
            raise _io_error(f"opening {path}", error) from error
        except StartupError:
            self._release_lock()
            raise

    @staticmethod
    def opener(files: FaultyFiles) -> OpenStorage:

        def open_storage(path: str, read_only: bool = False, /) -> FileStorage:
            return FileStorage(files, path, read_only)

        return open_storage

    def get(self, key: bytes, /) -> bytes | None:
        if not self._is_open or self._generation != self._files.generation:
            raise _closed_error("reading")
        return self._map.values.get(key)

    def write(self, batch: MemoryBatch) -> None:
        self._check("writing")
        assert not self._read_only
        self._map.apply(batch.steps)
        self._unflushed += batch.steps

    def flush(self) -> None:
        self._check("flushing")
        if not self._unflushed:
            return
        is_compaction = (
            self._next_part - self._first_part >= PARTS_MAX and not self.damage
        )  # known damage pauses compactions
        if is_compaction:
            self.verify()
        steps, self._unflushed = self._unflushed, []
        try:
            if is_compaction:
                self._write_part(self._path, self._next_part, True, 0, list(self._map.values.items()))
            else:
                self._write_part(self._path, self._next_part, False, 0, steps)
            self._files.sync_dir(self._path)
        except OSError as error:
            self._unflushed = steps + self._unflushed
            raise _io_error("flushing", error) from error
        self._next_part += 1
        if is_compaction:
            obsolete = range(self._first_part, self._next_part - 1)
            self._first_part = self._next_part - 1
            self._remove([f"{number}.part" for number in obsolete])

    def checkpoint(self, path: str) -> None:
        self._check("writing a checkpoint")
        files = self._files
        try:
            if files.exists(path):
                raise FileExistsError(errno.EEXIST, "File exists", path)
            files.make_dirs(path)
            pairs = list(self._map.values.items())
            part_size = -(-len(pairs) // CHECKPOINT_PARTS)
            is_intact = not self.damaged_files()
            for part in range(CHECKPOINT_PARTS):
                steps = pairs[part * part_size : (part + 1) * part_size]
                self._write_part(path, part, part == 0, CHECKPOINT_PARTS - 1 - part, steps, is_intact=is_intact)
            files.sync_dir(path)
            files.sync_dir(path.rpartition("/")[0])
        except OSError as error:
            raise _io_error(f"writing a checkpoint to {path}", error) from error

    def verify(self, is_cancelled: Callable[[], bool] = lambda: False) -> None:
        self._check("verifying")
        if damaged := self.damaged_files():
            self.damage = self.damage or f"checksum mismatch in {damaged[0]}"
            raise StorageFailed(errno.EIO, self.damage)

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._release_lock()

    def damaged_files(self) -> list[str]:
        """Return the paths of live files with a bad checksum. Unlike `verify`, this does not set `damage`."""
        paths = [f"{self._path}/{number}.part" for number in range(self._first_part, self._next_part)]
        return [path for path in paths if not _has_valid_checksum(self._files.read(path))]

    def _write_part(
        self, path: str, number: int, is_base: bool, remaining: int, steps: list[Any], *, is_intact: bool = True
    ) -> None:
        """Write, sync and rename a file, without syncing its directory. Raises OSError."""
        files = self._files
        name = f"{path}/{number}"
        temporary = f"{name}.tmp"
        if files.exists(temporary):
            files.remove(temporary)  # left by a failed flush
        body = _MAGIC + _encode(_Content(number, is_base, remaining, steps))
        file = files.open(temporary, create=True)
        try:
            file.write_at(0, [_checksum(body if is_intact else b""), body])
            file.sync()
        finally:
            file.close()
        files.rename(temporary, f"{name}.part")

    def _load(self) -> None:
        files = self._files
        path = self._path
        numbers = []
        leftovers = []
        for name in files.list_dir(path):
            match = _PART.fullmatch(name)
            if match is not None:
                numbers.append(int(match[1]))
            elif not name.isupper():  # like RocksDB, keep the lock file and the state's notes
                leftovers.append(name)
        numbers.sort()
        if self._read_only and not numbers:
            raise _damage_error(path, "it contains no files")
        contents = [self._read_part(number) for number in numbers]
        # An interrupted flush may not have removed the files that it replaced.
        base = max((index for index, content in enumerate(contents) if content.is_base), default=0)
        remaining = 0
        for content, expected in zip(contents[base:], range(numbers[base] if numbers else 0, 2**62), strict=False):
            if content.number != expected:
                raise _damage_error(path, f"{expected}.part is missing")
            if remaining and content.remaining != remaining - 1:
                raise _damage_error(path, f"{expected}.part is out of sequence")
            remaining = content.remaining
            self._map.apply(content.steps)
        if remaining:
            raise _damage_error(path, f"{remaining} files are missing at the end")
        if numbers and not contents[base].is_base and numbers[base] != 0:
            raise _damage_error(path, "the first files are missing")
        if numbers:
            self._first_part, self._next_part = numbers[base], numbers[-1] + 1
        if not self._read_only:
            if numbers:
                files.sync_dir(path)  # an earlier process may have died between a rename and its sync
            self._remove(leftovers + [f"{number}.part" for number in numbers[:base]])

    def _read_part(self, number: int) -> _Content:
        name = f"{self._path}/{number}.part"
        try:
            raw = self._files.read(name)
        except OSError as error:
            raise _io_error(f"reading {name}", error) from error
        body = raw[_CHECKSUM_BYTES:]
        is_latent = self._read_only and raw.startswith(_checksum(b""))  # inherited by a checkpoint
        if not body.startswith(_MAGIC) or not (is_latent or _has_valid_checksum(raw)):
            raise _damage_error(self._path, f"checksum mismatch in {number}.part")
        try:
            content = _decode(body[len(_MAGIC) :])
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise _damage_error(self._path, f"{number}.part cannot be read: {error}") from None
        if content.number != number:
            raise _damage_error(self._path, f"{number}.part identifies itself as part {content.number}")
        return content

    def _remove(self, names: list[str]) -> None:
        for name in names:
            self._files.remove(f"{self._path}/{name}")

    def _check(self, operation: str) -> None:
        if not self._is_open or self._generation != self._files.generation:
            raise _closed_error(operation)


def _checksum(body: bytes) -> bytes:
    return int(google_crc32c.value(body)).to_bytes(_CHECKSUM_BYTES, "big")


def _has_valid_checksum(raw: bytes) -> bool:
    return raw[:_CHECKSUM_BYTES] == _checksum(raw[_CHECKSUM_BYTES:])


def _noop() -> None:
    pass


def _closed_error(operation: str) -> StorageFailed:
    return StorageFailed(errno.EBADF, f"{operation} failed: the storage is closed, or its process has exited")


def _io_error(operation: str, error: OSError) -> StorageFailed:
    return StorageFailed(error.errno or errno.EIO, f"{operation} failed: {error}")


def _damage_error(path: str, reason: str) -> StartupError:
    return StartupError(f"the state in {path} is damaged: {reason}", code="state_damaged")
