"""An `env.Files` for real processes that makes SIGKILL behave like a power loss.

A killed process normally loses no writes, because they are already in the page cache. `PowerLossFiles` buffers writes
in process memory until they are synced. SIGKILL then discards exactly the unsynced data, which exposes any program that
acknowledges too early.

- `File.write_at`, `truncate` and `allocate` are buffered until `File.sync`. A kill during the sync may persist only
  some of them.
- File creations, renames and removals are buffered until `sync_dir`, and applied in order. Until a file's creation is
  synced, even its synced data stays in memory.
- Reads, sizes and listings include buffered changes.
- `replace` is durable when it returns.
- With `sync_does_nothing`, syncs succeed but nothing reaches the disk. This is a negative control, and must fail.

Sector reordering (see `files.FaultyFiles`) is not modelled. Creating, renaming or removing a directory takes effect
immediately, as do locks and RocksDB's own writes. Space is allocated on sync, so that is where ENOSPC is raised.

All methods are thread-safe. Memory use is bounded by the data written between syncs, so runs with `sync_does_nothing`
must be short.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from kvstore.system.env import File, SystemFile, SystemFiles

# A kill may leave such a temporary file behind. Directory listings ignore it.
_TEMP_SUFFIX = ".powerloss"


class _Write(NamedTuple):
    offset: int
    content: bytes


class _Truncate(NamedTuple):
    size_bytes: int


class _Allocate(NamedTuple):
    size_bytes: int


class _Inode:
    """A real file and its buffered changes."""

    __slots__ = ("changes", "path", "synced")

    def __init__(self, path: str | None) -> None:
        self.path = path  # None until the creation is synced, and again after the file is unlinked
        self.synced: list[_Write | _Truncate | _Allocate] = []  # written once the creation is synced
        self.changes: list[_Write | _Truncate | _Allocate] = []

    def content(self) -> bytearray:
        """Return the content as the running process sees it."""
        data = bytearray()
        if self.path is not None:
            with open(self.path, "rb") as file:
                data += file.read()
        for change in (*self.synced, *self.changes):
            if isinstance(change, _Write):
                data.extend(bytes(max(0, change.offset - len(data))))
                data[change.offset : change.offset + len(change.content)] = change.content
            elif isinstance(change, _Truncate):
                del data[change.size_bytes :]
            else:
                data.extend(bytes(max(0, change.size_bytes - len(data))))
        return data

    def size(self) -> int:
        size = 0 if self.path is None else os.path.getsize(self.path)
        for change in (*self.synced, *self.changes):
            if isinstance(change, _Write):
                size = max(size, change.offset + len(change.content))
            elif isinstance(change, _Truncate):
                size = min(size, change.size_bytes)
            else:
                size = max(size, change.size_bytes)
        return size

    def sync(self) -> None:
        if self.path is None:
            self.synced += self.changes
        elif self.changes:
            _write_to_disk(SystemFile(self.path, create=False), self.changes)
        self.changes.clear()

    def materialise(self, path: str) -> None:
        """Atomically create the real file with the content synced so far."""
        temp_path = path + _TEMP_SUFFIX
        if os.path.exists(temp_path):
            os.remove(temp_path)
        _write_to_disk(SystemFile(temp_path, create=True), self.synced)
        os.replace(temp_path, path)
        self.path = path
        self.synced.clear()


def _write_to_disk(file: SystemFile, changes: Sequence[_Write | _Truncate | _Allocate]) -> None:
    try:
        for change in changes:
            if isinstance(change, _Write):
                file.write_at(change.offset, [change.content])
            elif isinstance(change, _Truncate):
                file.truncate(change.size_bytes)
            else:
                file.allocate(change.size_bytes)
        file.sync()
    finally:
        file.close()


class PowerLossFile:
    def __init__(self, files: PowerLossFiles, inode: _Inode) -> None:
        self._files = files
        self._inode = inode

    def write_at(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        with self._files.mutex:
            self._inode.changes.append(_Write(offset, b"".join(buffers)))

    def sync(self) -> None:
        if self._files.sync_does_nothing:
            return
        with self._files.mutex:
            self._inode.sync()

    def truncate(self, size_bytes: int) -> None:
        with self._files.mutex:
            self._inode.changes.append(_Truncate(size_bytes))

    def allocate(self, size_bytes: int) -> None:
        with self._files.mutex:
            self._inode.changes.append(_Allocate(size_bytes))

    def size(self) -> int:
        with self._files.mutex:
            return self._inode.size()

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        with self._files.mutex:
            return bytes(self._inode.content()[offset : offset + size_bytes])

    def close(self) -> None:
        """Do nothing, because closing a file does not make its changes durable."""


class _NameChange(NamedTuple):
    """A creation (`old` is None), a rename, or a removal (`new` is None)."""

    inode: _Inode
    old: str | None
    new: str | None
    replaced: _Inode | None  # the file previously at `new`

    def touches(self, directory: str) -> bool:
        return any(path is not None and os.path.dirname(path) == directory for path in (self.old, self.new))


class PowerLossFiles:
    def __init__(self, sync_does_nothing: bool = False) -> None:
        self.sync_does_nothing = sync_does_nothing
        self.mutex = threading.RLock()
        self._system = SystemFiles()
        self._inodes: dict[str, _Inode | None] = {}  # the process's view, by path; None if removed
        self._changes: list[_NameChange] = []

    def open(self, path: str, create: bool = False) -> File:
        path = os.path.abspath(path)
        with self.mutex:
            if create:
                if self.exists(path):
                    raise FileExistsError(errno.EEXIST, "File exists", path)
                if not self.is_dir(os.path.dirname(path)):
                    raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
                self._record_name_change(_Inode(None), None, path)
            return PowerLossFile(self, self._inode(path))

    def read(self, path: str) -> bytes:
        path = os.path.abspath(path)
        with self.mutex:
            return bytes(self._inode(path).content())

    read_uncached = read

    def size(self, path: str) -> int:
        path = os.path.abspath(path)
        with self.mutex:
            return self._inode(path).size()

    def replace(self, path: str, data: bytes) -> None:
        path = os.path.abspath(path)
        with self.mutex:
            inode = _Inode(None)
            inode.changes.append(_Write(0, data))
            if not self.sync_does_nothing:
                inode.sync()
            self._record_name_change(inode, None, path)
            self.sync_dir(os.path.dirname(path))

    def rename(self, old: str, new: str) -> None:
        old, new = os.path.abspath(old), os.path.abspath(new)
        with self.mutex:
            if self._system.is_dir(old):
                prefix = old + "/"
                unsynced = {path for change in self._changes for path in (change.old, change.new) if path is not None}
                unsynced |= {path for path, inode in self._inodes.items() if inode is not None and inode.changes}
                if any(path.startswith(prefix) for path in unsynced):
                    raise OSError(errno.EBUSY, "renaming a directory with unsynced files is not modelled", old)
                self._forget(prefix)
                self._system.rename(old, new)
                return
            self._record_name_change(self._inode(old), old, new)

    def remove(self, path: str) -> None:
        path = os.path.abspath(path)
        with self.mutex:
            self._record_name_change(self._inode(path), path, None)

    def sync_dir(self, path: str) -> None:
        path = os.path.abspath(path)
        if self.sync_does_nothing:
            return
        with self.mutex:
            last = max((n for n, change in enumerate(self._changes, 1) if change.touches(path)), default=0)
            for change in self._changes[:last]:
                self._make_durable(change)
            del self._changes[:last]
            unsynced = {path for change in self._changes for path in (change.old, change.new)}
            for name in [name for name, inode in self._inodes.items() if inode is None and name not in unsynced]:
                del self._inodes[name]
            self._system.sync_dir(path)

    def remove_tree(self, path: str) -> None:
        path = os.path.abspath(path)
        with self.mutex:
            prefix = path + "/"
            self._changes = [
                change
                for change in self._changes
                if not any(name and name.startswith(prefix) for name in (change.old, change.new))
            ]
            self._forget(prefix)
            self._system.remove_tree(path)

    def make_dirs(self, path: str) -> None:
        self._system.make_dirs(path)

    def list_dir(self, path: str) -> list[str]:
        path = os.path.abspath(path)
        with self.mutex:
            names = {name for name in self._system.list_dir(path) if not name.endswith(_TEMP_SUFFIX)}
            for file_path, inode in self._inodes.items():
                if os.path.dirname(file_path) == path:
                    name = file_path.rpartition("/")[2]
                    if inode is None:
                        names.discard(name)
                    else:
                        names.add(name)
            return sorted(names)

    def exists(self, path: str) -> bool:
        path = os.path.abspath(path)
        with self.mutex:
            if path in self._inodes:
                return self._inodes[path] is not None
            return self._system.exists(path)

    def is_dir(self, path: str) -> bool:
        path = os.path.abspath(path)
        return self._system.is_dir(path)

    def lock(self, path: str) -> Callable[[], None] | None:
        return self._system.lock(path)

    def _inode(self, path: str) -> _Inode:
        if path not in self._inodes:
            if self._system.is_dir(path):
                raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
            if self._system.exists(path):
                self._inodes[path] = _Inode(path)
        inode = self._inodes.get(path)
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return inode

    def _forget(self, prefix: str) -> None:
        for path in [path for path in self._inodes if path.startswith(prefix)]:
            del self._inodes[path]

    def _record_name_change(self, inode: _Inode, old: str | None, new: str | None) -> None:
        replaced = self._inode(new) if new is not None and self.exists(new) else None
        if old is not None:
            self._inodes[old] = None
        if new is not None:
            self._inodes[new] = inode
        self._changes.append(_NameChange(inode, old, new, replaced))

    def _make_durable(self, change: _NameChange) -> None:
        inode = change.inode
        if change.new is None:
            assert change.old is not None
            os.remove(change.old)
            inode.path = None
        elif change.old is None:
            inode.materialise(change.new)
        else:
            os.replace(change.old, change.new)
            inode.path = change.new
        if change.replaced is not None and change.replaced is not inode:
            change.replaced.path = None
