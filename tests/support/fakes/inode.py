"""The cached and durable content of a file in `FaultyFiles`, tracked per sector."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

SECTOR_BYTES = 512
# Long runs of trailing zeroes are trimmed to this length, because each log segment is padded with 1 MiB of them.
STORED_ZEROES_MAX = 16 * 1024
_MANY_ZEROES = bytes(2 * STORED_ZEROES_MAX)


class RandomBits(Protocol):
    def random(self) -> float: ...


# Decides what is left of a sector after a power loss: (path, offset in the file, old content, new content) -> content.
Keep = Callable[[str, int, bytes, bytes], bytes]


def keep_nothing(path: str, offset: int, old: bytes, new: bytes) -> bytes:
    return old


def keep_everything(path: str, offset: int, old: bytes, new: bytes) -> bytes:
    return new


def keep_random(rng: RandomBits) -> Keep:
    """Return a policy that randomly keeps, loses or occasionally tears each sector."""

    def keep(path: str, offset: int, old: bytes, new: bytes) -> bytes:
        draw = rng.random()
        if draw < 0.45:
            return new
        if draw < 0.9:
            return old
        cut = int(rng.random() * len(new))
        return new[:cut] + old[cut:]

    return keep


def keep_prefix(size_bytes: int) -> Keep:
    """Keep the first `size_bytes` of the unsynced sectors, in the order of path and offset."""
    remaining = size_bytes

    def keep(path: str, offset: int, old: bytes, new: bytes) -> bytes:
        nonlocal remaining
        cut = min(remaining, len(new))
        remaining -= cut
        return new[:cut] + old[cut:]

    return keep


class PendingSync:
    """The file size and dirty sectors that a background sync will make durable."""

    __slots__ = ("sectors", "size_bytes")

    def __init__(self, size_bytes: int, sectors: dict[int, bytes]) -> None:
        self.size_bytes = size_bytes
        self.sectors = sectors


class Inode:
    """A file's content in the page cache, plus the sectors in which the disk differs from it."""

    __slots__ = ("data", "durable_bytes", "forgotten", "links", "old", "pending_syncs", "size_bytes")

    def __init__(self) -> None:
        self.data = bytearray()  # without the zeroes at the end of a sparse file
        self.size_bytes = 0
        self.links = 0  # number of names in the page cache
        self.durable_bytes = 0  # size on the disk
        self.old: dict[int, bytes] = {}  # sector number -> content on the disk, if it differs
        self.forgotten: dict[int, bytes] = {}  # the same, for sectors that a failed sync wrongly marked as written
        self.pending_syncs: list[PendingSync] = []  # unfinished background syncs, oldest first

    def read(self, offset: int, size_bytes: int) -> bytes:
        end = min(offset + size_bytes, self.size_bytes)
        if end <= offset:
            return b""
        content = bytes(self.data[offset:end])
        return content if len(content) == end - offset else content.ljust(end - offset, b"\0")

    def sector(self, number: int) -> bytes:
        offset = number * SECTOR_BYTES
        return bytes(self.data[offset : offset + SECTOR_BYTES]).ljust(SECTOR_BYTES, b"\0")

    def mark_dirty(self, start: int, end: int) -> None:
        """Save the on-disk content of the sectors from byte `start` to `end` before they are modified."""
        for sector in range(start // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
            if sector in self.old:
                continue
            if sector in self.forgotten:
                self.old[sector] = self.forgotten.pop(sector)
            else:
                self.old[sector] = self.sector(sector)

    def write(self, offset: int, content: bytes) -> None:
        end = offset + len(content)
        if end > self.size_bytes:
            self.size_bytes = end
        stored_bytes = len(self.data)
        if end > stored_bytes and content.endswith(_MANY_ZEROES) and not self.forgotten:
            # Zeroes beyond the stored data are implicit. Keep a few for code that reads `data` directly.
            needed_bytes = max(stored_bytes, offset + len(content.rstrip(b"\0")))
            content = content[: max(0, needed_bytes + STORED_ZEROES_MAX - offset)]
            end = offset + len(content)
        if not content or (self.data[offset:end] == content and not self.forgotten):
            return  # the content is unchanged
        self.mark_dirty(offset, end)
        if stored_bytes < offset:
            self.data.extend(bytes(offset - stored_bytes))
        self.data[offset:end] = content

    def resize(self, size_bytes: int) -> None:
        if size_bytes < len(self.data):
            self.mark_dirty(size_bytes, len(self.data))
            del self.data[size_bytes:]
        self.size_bytes = size_bytes

    def mark_synced(self) -> None:
        self.old.clear()
        self.pending_syncs.clear()  # this sync supersedes the unfinished ones
        self.durable_bytes = self.size_bytes

    def sync_failed(self, rng: RandomBits) -> None:
        for sector, content in self.old.items():
            if rng.random() < 0.5:
                self.forgotten[sector] = content
            else:
                for sync in self.pending_syncs:
                    sync.sectors.pop(sector, None)
        self.old.clear()

    def start_sync(self) -> PendingSync:
        numbers = dict.fromkeys(self.old)
        for earlier in self.pending_syncs:  # these may finish later, so include their sectors
            numbers.update(dict.fromkeys(earlier.sectors))
        sync = PendingSync(self.size_bytes, {number: self.sector(number) for number in numbers})
        self.pending_syncs.append(sync)
        return sync

    def complete_sync(self, sync: PendingSync) -> None:
        """Make the data captured by `start_sync` durable. Later writes remain dirty."""
        if sync not in self.pending_syncs:
            return  # superseded by a later sync
        del self.pending_syncs[: self.pending_syncs.index(sync) + 1]
        self.durable_bytes = sync.size_bytes
        for number, content in sync.sectors.items():
            disk_sectors = self.forgotten if number in self.forgotten else self.old
            if content != self.sector(number):
                disk_sectors[number] = content
            else:
                disk_sectors.pop(number, None)

    def crash(self, path: str, keep: Keep, keep_size: bool, lost_sectors: set[int]) -> None:
        """Set the content to what the disk holds after a power loss. Sectors in `lost_sectors` are always lost."""
        self.pending_syncs.clear()
        if not keep_size:
            self.size_bytes = self.durable_bytes
        size = self.size_bytes
        for number, old in sorted((self.old | self.forgotten).items()):
            offset = number * SECTOR_BYTES
            surviving = (
                keep(path, offset, old, self.sector(number))
                if number in self.old and number not in lost_sectors
                else old
            )
            end = min(offset + SECTOR_BYTES, size)
            if end > offset:
                if len(self.data) < offset:
                    self.data.extend(bytes(offset - len(self.data)))
                self.data[offset:end] = surviving[: end - offset]
        del self.data[size:]
        self.old.clear()
        self.forgotten.clear()
        self.durable_bytes = size
