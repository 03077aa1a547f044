"""An in-memory `env.Files` with fault injection, for tests and the simulation.

`FaultyFiles` models a journalling file system on a disk with a volatile cache:

- **Data** stays in the page cache until it is synced. On power loss (`crash`), `keep` decides how much of each unsynced
  sector survives, and the rest reverts to its last synced content. Size changes are kept or lost atomically.
- **Directory entries** are volatile until their directory is synced. As with a journal, a power loss preserves a prefix
  of the pending creations, renames and removals.
- **Killing the process** (`kill`) loses no written data, but does not make it durable either.
- **A background sync** (`begin_deferred`, `end_deferred`, `commit`) covers the data written before it, and takes effect
  when its thread ends. If power is lost first, any prefix of the thread's syncs may have completed, and nothing written
  after an incomplete sync survives.
- **A failed sync** (`fail_sync`) writes a random subset of the dirty sectors. Like Linux, it marks the rest clean, so
  later syncs skip them unless they are rewritten.
- **A full disk** (`capacity_bytes`) makes writes and allocations raise ENOSPC. A write first stores the part that fits.
- **A slow disk** reports a delay of `sync_duration_s()` to `on_slow` for each sync.
- **Bit rot** (`flip`, `flip_random_bit`) corrupts durable data.
- **A crash point** (`stop_after`) makes the operation with that number raise `Stopped` instead of running.
- **Hooks** (`on_renamed`, `on_removed`) receive the path right after a file is renamed or removed.

Sector writes are atomic unless `keep` tears them. After `crash` or `kill`, previously opened files raise EBADF. All
randomness comes from `rng`, so runs are reproducible.

An operation's cost is proportional to the bytes that it touches, and trailing zeroes use no memory. Only renaming,
removing or listing a directory scans all paths.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence

from tests.support.fakes.inode import (
    SECTOR_BYTES,
    Inode,
    Keep,
    PendingSync,
    RandomBits,
    keep_everything,
    keep_nothing,
    keep_prefix,
    keep_random,
)

__all__ = [
    "SECTOR_BYTES",
    "FaultyFile",
    "FaultyFiles",
    "Keep",
    "RandomBits",
    "Stopped",
    "keep_everything",
    "keep_nothing",
    "keep_prefix",
    "keep_random",
]


class Stopped(BaseException):
    """A simulated machine halt. It is not an `Exception`, because the code under test must not catch it."""


class FaultyFile:
    __slots__ = ("_files", "_generation", "_inode", "_open", "path")

    def __init__(self, files: FaultyFiles, inode: Inode, path: str) -> None:
        self._files = files
        self._inode = inode
        self._generation = files.generation
        self._open = True
        self.path = path

    def _check_open(self) -> None:
        if not self._open or self._generation != self._files.generation:
            raise OSError(errno.EBADF, "file used after it was closed or its process ended", self.path)

    def write_at(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        self._check_open()
        files = self._files
        inode = self._inode
        files.step("write")
        content = b"".join(buffers)
        excess = offset + len(content) - inode.size_bytes - files.free_bytes
        if excess > 0:
            content = content[: max(0, len(content) - excess)]
        if content:
            end = offset + len(content)
            if inode.links and end > inode.size_bytes:
                files.used_bytes += end - inode.size_bytes
            files.track_write(inode, offset, end)
            inode.write(offset, content)
        if excess > 0:
            raise OSError(errno.ENOSPC, "No space left on device", self.path)

    def sync(self) -> None:
        self._check_open()
        self._files.step("sync")
        self._files.sync_count += 1
        self._files.report_sync_delay()
        if self._files.take_sync_failure():
            self._inode.sync_failed(self._files.rng)
            raise OSError(errno.EIO, "Input/output error", self.path)
        self._files.sync_inode(self._inode)

    def truncate(self, size_bytes: int) -> None:
        self._check_open()
        self._files.step("truncate")
        self._resize(size_bytes)

    def allocate(self, size_bytes: int) -> None:
        self._check_open()
        self._files.step("allocate")
        growth = size_bytes - self._inode.size_bytes
        if growth > self._files.free_bytes:
            raise OSError(errno.ENOSPC, "No space left on device", self.path)
        if growth > 0:
            self._resize(size_bytes)

    def _resize(self, size_bytes: int) -> None:
        files = self._files
        inode = self._inode
        if inode.links:
            files.used_bytes += size_bytes - inode.size_bytes
        files.track_write(inode, size_bytes, len(inode.data))
        inode.resize(size_bytes)

    def size(self) -> int:
        self._check_open()
        return self._inode.size_bytes

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        self._check_open()
        return self._inode.read(offset, size_bytes)

    def close(self) -> None:
        self._open = False


class _Change:
    """A change to directory entries that is not yet durable."""

    __slots__ = ("directories", "names", "number", "work", "work_syncs")

    def __init__(
        self, number: int, names: dict[str, Inode | None], directories: set[str], work: DeferredWork | None
    ) -> None:
        self.number = number
        self.names = names
        self.directories = directories
        # The thread that made the change, if any, and how many syncs it had issued by then.
        self.work = work
        self.work_syncs = len(work.syncs) if work is not None else 0

    @property
    def may_survive(self) -> bool:
        return self.work is None or self.work_syncs == 0


class DeferredWork:
    """A background thread's syncs, in order, and the sectors that it wrote after its first sync."""

    __slots__ = ("has_written_after_sync", "late_sectors", "syncs")

    def __init__(self) -> None:
        # (inode, pending sync) for a file, or (path, last change number) for a directory.
        self.syncs: list[tuple[Inode, PendingSync] | tuple[str, int]] = []
        self.late_sectors: dict[Inode, dict[int, int]] = {}  # sector -> number of the thread's syncs before it
        self.has_written_after_sync = False


class FaultyFiles:
    def __init__(self, rng: RandomBits | None = None, capacity_bytes: int | None = None) -> None:
        self.rng = rng or random.Random(0)
        self.capacity_bytes = capacity_bytes
        self.used_bytes = 0
        self.generation = 0  # incremented whenever the process dies
        self.operation_count = 0
        self.sync_count = 0
        self.stop_after: int | None = None
        self.on_renamed: Callable[[str], None] | None = None
        self.on_removed: Callable[[str], None] | None = None
        self.sync_duration_s: Callable[[], float] | None = None
        self.on_slow: Callable[[float], None] | None = None
        self._names: dict[str, Inode] = {}
        self._durable: dict[str, Inode] = {}
        self._directories = {"", ".", "/"}  # the durability of directories is not modelled
        self._changes: list[_Change] = []
        self._change_count = 0
        self._sync_failures = 0
        self._locks: set[str] = set()
        self._work: DeferredWork | None = None  # the currently executing thread
        self._unfinished_work: list[DeferredWork] = []  # oldest first

    # --- faults -------------------------------------------------------------------------------------------------------

    def fail_sync(self, times: int = 1) -> None:
        """Make the next `times` file syncs fail with EIO."""
        self._sync_failures = times

    @property
    def pending_sync_failures(self) -> int:
        return self._sync_failures

    def take_sync_failure(self) -> bool:
        if self._sync_failures == 0:
            return False
        self._sync_failures -= 1
        return True

    def crash(self, keep: Keep = keep_nothing) -> None:
        """Simulate a power cycle, in which `keep` decides what survives of each unsynced sector.

        A prefix of the pending directory changes and background syncs also survives: none with `keep_nothing`, all with
        `keep_everything`, and a random number otherwise.
        """
        lost_sectors: dict[Inode, set[int]] = {}
        for work in self._unfinished_work:
            completed_count = self._surviving_count(keep, len(work.syncs))
            self._complete_syncs(work, completed_count)
            for inode, sectors in work.late_sectors.items():
                unwritten = {number for number, syncs in sectors.items() if syncs > completed_count}
                lost_sectors.setdefault(inode, set()).update(unwritten)
        for change in self._changes[: self._surviving_count(keep, len(self._changes))]:
            if change.may_survive:
                self._make_durable(change)
        self._changes.clear()
        self._unfinished_work.clear()
        self._names = dict(self._durable)
        for path, inode in sorted(self._names.items()):
            keep_size = keep is keep_everything or (keep is not keep_nothing and self.rng.random() < 0.5)
            inode.crash(path, keep, keep_size, lost_sectors.get(inode, set()))
            inode.links = 1
            self.make_dirs(_parent(path))  # the removal of its directory may have been undone
        self.used_bytes = sum(inode.size_bytes for inode in self._names.values())
        self.kill()

    def _surviving_count(self, keep: Keep, count: int) -> int:
        if keep is keep_nothing:
            return 0
        return count if keep is keep_everything else int(self.rng.random() * (count + 1))

    def kill(self) -> None:
        """Simulate the death of the process while the machine stays up.

        A background thread's syncs are abandoned, unless it wrote something after one, in which case they all complete.
        """
        for work in self._unfinished_work:
            if work.has_written_after_sync:
                self._complete_syncs(work, len(work.syncs))
            self._detach_work(work)
        self._unfinished_work.clear()
        self._work = None
        self.generation += 1
        self.stop_after = None
        self.on_renamed = self.on_removed = None
        self._locks.clear()

    def step(self, name: str) -> None:
        """Count a mutating operation, or raise `Stopped` if the crash point has been reached."""
        if self.stop_after is not None and self.operation_count >= self.stop_after:
            raise Stopped(f"stopped before operation {self.operation_count} ({name})")
        self.operation_count += 1

    @property
    def free_bytes(self) -> int:
        return 2**62 if self.capacity_bytes is None else max(0, self.capacity_bytes - self.used_bytes)

    def report_sync_delay(self) -> None:
        if self.sync_duration_s is not None and self.on_slow is not None:
            self.on_slow(self.sync_duration_s())

    # --- background threads -------------------------------------------------------------------------------------------

    def begin_deferred(self) -> DeferredWork:
        """Start a background thread. Operations until `end_deferred` run immediately, but sync only on `commit`."""
        assert self._work is None, "another background thread is already running"
        self._work = DeferredWork()
        self._unfinished_work.append(self._work)
        return self._work

    def end_deferred(self, work: DeferredWork) -> None:
        """Stop attributing operations to the thread. Call this even if its work raised an exception."""
        if self._work is work:  # otherwise the process ended during the work
            self._work = None

    def commit(self, work: DeferredWork) -> None:
        """Complete the thread's syncs, unless its process has died in the meantime."""
        if work in self._unfinished_work:
            assert self._work is not work, "call end_deferred() before commit()"
            self._unfinished_work.remove(work)
            self._complete_syncs(work, len(work.syncs))
            self._detach_work(work)

    def sync_inode(self, inode: Inode) -> None:
        if self._work is None:
            inode.mark_synced()
        else:
            self._work.syncs.append((inode, inode.start_sync()))

    def track_write(self, inode: Inode, start: int, end: int) -> None:
        """Record the sectors that the current thread modifies after a sync. Call this before each modification."""
        work = self._work
        if work is not None and work.syncs:
            work.has_written_after_sync = True
            sectors = work.late_sectors.setdefault(inode, {})
            for number in range(start // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
                sectors[number] = len(work.syncs)

    def _complete_syncs(self, work: DeferredWork, count: int) -> None:
        for sync in work.syncs[:count]:
            if isinstance(sync[0], str):
                self._make_names_durable(sync[1], work)
            else:
                sync[0].complete_sync(sync[1])
        for change in self._changes:
            if change.work is work and change.work_syncs <= count:
                change.work = None

    def _detach_work(self, work: DeferredWork) -> None:
        """Stop tracking the thread, so that its changes are treated like any others."""
        for change in self._changes:
            if change.work is work:
                change.work = None
        for sync in work.syncs:
            if not isinstance(sync[0], str) and sync[1] in sync[0].pending_syncs:
                sync[0].pending_syncs.remove(sync[1])

    # --- reading and damaging the disk --------------------------------------------------------------------------------

    def image(self) -> dict[str, bytes]:
        return {path: inode.read(0, inode.size_bytes) for path, inode in self._names.items()}

    def durable_paths(self, prefix: str = "") -> list[str]:
        """Return the paths that would survive a `crash(keep_nothing)`."""
        return sorted(path for path in self._durable if path.startswith(prefix))

    def durable_read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """Read up to `size_bytes` from the disk, bypassing the page cache."""
        inode = self._durable[path]
        end = min(offset + size_bytes, inode.durable_bytes)
        if end <= offset:
            return b""
        content = inode.data[offset:end].ljust(end - offset, b"\0")
        for disk_sectors in (inode.forgotten, inode.old):
            if disk_sectors:
                for number in range(offset // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
                    if number in disk_sectors:
                        sector_start = number * SECTOR_BYTES
                        start, stop = max(sector_start, offset), min(sector_start + SECTOR_BYTES, end)
                        content[start - offset : stop - offset] = disk_sectors[number][
                            start - sector_start : stop - sector_start
                        ]
        return bytes(content)

    def flip(self, path: str, offset: int, bit: int) -> None:
        """Flip a bit of a durable file on disk, and in the page cache too unless the sector is dirty."""
        inode = self._durable[path]
        assert 0 <= offset < inode.durable_bytes, (
            f"offset {offset} is outside the {inode.durable_bytes} durable bytes of {path}"
        )
        number, index = divmod(offset, SECTOR_BYTES)
        for disk_sectors in (inode.old, inode.forgotten):
            if number in disk_sectors:
                content = bytearray(disk_sectors[number])
                content[index] ^= 1 << bit
                disk_sectors[number] = bytes(content)
                return
        inode.data.extend(bytes(max(0, offset + 1 - len(inode.data))))
        inode.data[offset] ^= 1 << bit

    def flip_random_bit(self, rng: RandomBits | None = None, prefix: str = "") -> tuple[str, int, int] | None:
        """Flip a uniformly chosen durable bit in the files under `prefix`, excluding preallocated trailing zeroes.

        Return (path, offset, bit), or None if there is no durable content or the chosen sector is dirty.
        """
        draw = (rng or self.rng).random
        inodes = [
            (path, inode, min(len(inode.data), inode.durable_bytes))
            for path, inode in sorted(self._durable.items())
            if path.startswith(prefix) and self._names.get(path) is inode
        ]
        offset = int(draw() * sum(size for _, _, size in inodes))
        for path, inode, size in inodes:
            if offset < size:
                if offset // SECTOR_BYTES in inode.old or offset // SECTOR_BYTES in inode.forgotten:
                    return None
                bit = int(draw() * 8)
                self.flip(path, offset, bit)
                return path, offset, bit
            offset -= size
        return None

    @classmethod
    def from_image(cls, image: dict[str, bytes], rng: RandomBits | None = None) -> FaultyFiles:
        """Create a file system in which exactly these files exist and are durable."""
        files = cls(rng)
        for path, content in image.items():
            files.make_dirs(_parent(path))
            inode = Inode()
            inode.data[:] = content
            inode.size_bytes = len(content)
            inode.links = 1
            inode.mark_synced()
            files.used_bytes += len(content)
            files._names[path] = files._durable[path] = inode
        return files

    # --- env.Files ----------------------------------------------------------------------------------------------------

    def open(self, path: str, create: bool = False) -> FaultyFile:
        if create:
            if path in self._names or path in self._directories:
                raise FileExistsError(errno.EEXIST, "File exists", path)
            self._require_directory(_parent(path))
            self.step("create")
            self._update_names({path: Inode()})
        return FaultyFile(self, self._inode(path), path)

    def read(self, path: str) -> bytes:
        inode = self._inode(path)
        return inode.read(0, inode.size_bytes)

    def replace(self, path: str, data: bytes) -> None:
        temporary = path + ".tmp"
        if self.exists(temporary):
            self.remove(temporary)
        file = self.open(temporary, create=True)
        file.write_at(0, [data])
        file.sync()
        file.close()
        self.rename(temporary, path)
        self.sync_dir(_parent(path))

    def rename(self, old: str, new: str) -> None:
        self._require_directory(_parent(new))
        if old in self._directories:
            self.step("rename")
            moved = {path: inode for path, inode in self._names.items() if path.startswith(old + "/")}
            self._directories = {
                new + path[len(old) :] if path == old or path.startswith(old + "/") else path
                for path in self._directories
            }
            names: dict[str, Inode | None] = dict.fromkeys(moved)
            names.update({new + path[len(old) :]: inode for path, inode in moved.items()})
            self._update_names(names, {_parent(old), _parent(new)})
            return
        inode = self._inode(old)
        self.step("rename")
        self._update_names({old: None, new: inode})
        if self.on_renamed is not None:
            self.on_renamed(new)

    def remove(self, path: str) -> None:
        self._inode(path)
        self.step("remove")
        self._update_names({path: None})
        if self.on_removed is not None:
            self.on_removed(path)

    def remove_tree(self, path: str) -> None:
        if path not in self._directories:
            return
        self.step("remove_tree")
        prefix = path + "/"
        names: dict[str, Inode | None] = dict.fromkeys(name for name in self._names if name.startswith(prefix))
        self._update_names(names, {_parent(path)})
        self._directories = {name for name in self._directories if name != path and not name.startswith(prefix)}

    def make_dirs(self, path: str) -> None:
        if path in self._names:
            raise FileExistsError(errno.EEXIST, "File exists", path)
        while path not in self._directories:
            self._directories.add(path)
            path = _parent(path)

    def list_dir(self, path: str) -> list[str]:
        prefix = "" if path in ("", ".") else path.rstrip("/") + "/"
        names = [name[len(prefix) :] for name in (*self._names, *self._directories) if name.startswith(prefix)]
        return sorted({name.split("/")[0] for name in names} - {"", "."})

    def space(self, path: str) -> tuple[int, int]:
        return self.free_bytes, self.free_bytes + self.used_bytes

    def exists(self, path: str) -> bool:
        return path in self._names or path in self._directories

    def is_dir(self, path: str) -> bool:
        return path in self._directories

    def size(self, path: str) -> int:
        return self._inode(path).size_bytes

    def read_uncached(self, path: str) -> bytes:
        return self.read(path)

    def sync_dir(self, path: str) -> None:
        self._require_directory(path)
        self.step("sync_dir")
        self.report_sync_delay()
        # The journal commits in order, so everything up to this directory's last change becomes durable.
        last = next((change.number for change in reversed(self._changes) if path in change.directories), 0)
        if self._work is not None:
            self._work.syncs.append((path, last))
        else:
            self._make_names_durable(last, None)

    def lock(self, path: str) -> Callable[[], None] | None:
        if path in self._locks:
            return None
        if path not in self._names:
            self.open(path, create=True)
        self._locks.add(path)
        generation = self.generation

        def release() -> None:
            if generation == self.generation:  # otherwise another process may hold it by now
                self._locks.discard(path)

        return release

    # --- directory entries --------------------------------------------------------------------------------------------

    def _inode(self, path: str) -> Inode:
        if path in self._directories:
            raise IsADirectoryError(errno.EISDIR, "Is a directory", path)
        if path not in self._names:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return self._names[path]

    def _require_directory(self, path: str) -> None:
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)

    def _update_names(self, names: dict[str, Inode | None], directories: set[str] | None = None) -> None:
        for path, inode in names.items():
            previous = self._names.pop(path, None)
            if previous is not None:
                previous.links -= 1
                self.used_bytes -= 0 if previous.links else previous.size_bytes
            if inode is not None:
                self._names[path] = inode
                inode.links += 1
                self.used_bytes += inode.size_bytes if inode.links == 1 else 0
        if directories is None:
            directories = {_parent(path) for path in names}
        self._change_count += 1
        work = self._work
        if work is not None and work.syncs:
            work.has_written_after_sync = True
        self._changes.append(_Change(self._change_count, names, directories, work))

    def _make_names_durable(self, last_number: int, work: DeferredWork | None) -> None:
        """Persist the changes up to number `last_number`, except those that follow another thread's unfinished sync."""
        if last_number == 0:
            return
        remaining = []
        for index, change in enumerate(self._changes):
            if change.number > last_number:
                remaining += self._changes[index:]
                break
            if change.work is work or change.may_survive:
                self._make_durable(change)
            else:
                remaining.append(change)
        self._changes = remaining

    def _make_durable(self, change: _Change) -> None:
        for path, inode in change.names.items():
            if inode is None:
                self._durable.pop(path, None)
            else:
                self._durable[path] = inode


def _parent(path: str) -> str:
    head, separator, _ = path.rpartition("/")
    return head or ("/" if separator else "")
