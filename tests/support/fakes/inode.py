"""The cached and durable content of a file in `FaultyFiles`, tracked per sector."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

SECTOR_BYTES = 512
# Store at most this many of a write's trailing zeroes, because each log segment is padded with 1 MiB of them.
HELD_ZEROES_BYTES = 16 * 1024
_MANY_ZEROES = bytes(2 * HELD_ZEROES_BYTES)


class RandomBits(Protocol):
    def random(self) -> float: ...


# Decides what is left of a sector after a power loss: (path, offset in the file, old content, new content) -> content.
Keep = Callable[[str, int, bytes, bytes], bytes]


def keep_nothing(path: str, offset: int, old: bytes, new: bytes) -> bytes:
    return old


def keep_everything(path: str, offset: int, old: bytes, new: bytes) -> bytes:
    return new


def keep_random(chance: RandomBits) -> Keep:
    """Return a policy that randomly keeps, loses or occasionally tears each sector."""

    def keep(path: str, offset: int, old: bytes, new: bytes) -> bytes:
        draw = chance.random()
        if draw < 0.45:
            return new
        if draw < 0.9:
            return old
        cut = int(chance.random() * len(new))
        return new[:cut] + old[cut:]

    return keep


def keep_prefix(size_bytes: int) -> Keep:
    """Keep the first `size_bytes` of the unsynced sectors, in the order of path and offset."""
    left = size_bytes

    def keep(path: str, offset: int, old: bytes, new: bytes) -> bytes:
        nonlocal left
        cut = min(left, len(new))
        left -= cut
        return new[:cut] + old[cut:]

    return keep


class Covered:
    """The file size and dirty sectors that a background sync will make durable."""

    __slots__ = ("sectors", "size_bytes")

    def __init__(self, size_bytes: int, sectors: dict[int, bytes]) -> None:
        self.size_bytes = size_bytes
        self.sectors = sectors


class Inode:
    """A file's content in the page cache, plus the sectors in which the disk differs from it."""

    __slots__ = ("pending_syncs", "data", "durable_bytes", "forgotten", "links", "old", "size_bytes")

    def __init__(self) -> None:
        self.data = bytearray()  # without the zeroes at the end of a sparse file
        self.size_bytes = 0
        self.links = 0  # number of names in the page cache
        self.durable_bytes = 0  # size on the disk
        self.old: dict[int, bytes] = {}  # sector number -> content on the disk, if it differs
        self.forgotten: dict[int, bytes] = {}  # the same, for sectors that a failed sync wrongly marked as written
        self.covered: list[Covered] = []  # unfinished background syncs, oldest first

    def read(self, offset: int, size_bytes: int) -> bytes:
        end = min(offset + size_bytes, self.size_bytes)
        if end <= offset:
            return b""
        held = bytes(self.data[offset:end])
        return held if len(held) == end - offset else held.ljust(end - offset, b"\0")

    def sector(self, number: int) -> bytes:
        at = number * SECTOR_BYTES
        return bytes(self.data[at : at + SECTOR_BYTES]).ljust(SECTOR_BYTES, b"\0")

    def remember(self, start: int, end: int) -> None:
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
        held = len(self.data)
        if end > held and content.endswith(_MANY_ZEROES) and not self.forgotten:
            # Zeroes beyond the stored data are implicit. Keep a few for code that reads `data` directly.
            needed = max(held, offset + len(content.rstrip(b"\0")))
            content = content[: max(0, needed + HELD_ZEROES_BYTES - offset)]
            end = offset + len(content)
        if not content or (self.data[offset:end] == content and not self.forgotten):
            return  # the content is unchanged
        self.remember(offset, end)
        if held < offset:
            self.data.extend(bytes(offset - held))
        self.data[offset:end] = content

    def resize(self, size_bytes: int) -> None:
        if size_bytes < len(self.data):
            self.remember(size_bytes, len(self.data))
            del self.data[size_bytes:]
        self.size_bytes = size_bytes

    def synced(self) -> None:
        self.old.clear()
        self.covered.clear()  # this sync supersedes the unfinished ones
        self.durable_bytes = self.size_bytes

    def sync_failed(self, chance: RandomBits) -> None:
        for sector, content in self.old.items():
            if chance.random() < 0.5:
                self.forgotten[sector] = content
            else:
                for covered in self.covered:
                    covered.sectors.pop(sector, None)
        self.old.clear()

    def cover(self) -> Covered:
        """Start a background sync."""
        numbers = dict.fromkeys(self.old)
        for earlier in self.covered:  # these may finish later, so include their sectors
            numbers.update(dict.fromkeys(earlier.sectors))
        covered = Covered(self.size_bytes, {number: self.sector(number) for number in numbers})
        self.covered.append(covered)
        return covered

    def sync_ended(self, covered: Covered) -> None:
        """Make the data captured by `start_sync` durable. Later writes remain dirty."""
        if covered not in self.covered:
            return  # superseded by a later sync
        del self.covered[: self.covered.index(covered) + 1]
        self.durable_bytes = covered.size_bytes
        for number, content in covered.sectors.items():
            differs = self.forgotten if number in self.forgotten else self.old
            if content != self.sector(number):
                differs[number] = content
            else:
                differs.pop(number, None)

    def lose(self, path: str, keep: Keep, keep_size: bool, late: set[int]) -> None:
        """Set the content to what the disk holds after a power loss. Sectors in `late` are always lost."""
        self.covered.clear()
        if not keep_size:
            self.size_bytes = self.durable_bytes
        size = self.size_bytes
        for number, old in sorted((self.old | self.forgotten).items()):
            at = number * SECTOR_BYTES
            left = keep(path, at, old, self.sector(number)) if number in self.old and number not in late else old
            end = min(at + SECTOR_BYTES, size)
            if end > at:
                if len(self.data) < at:
                    self.data.extend(bytes(at - len(self.data)))
                self.data[at:end] = left[: end - at]
        del self.data[size:]
        self.old.clear()
        self.forgotten.clear()
        self.durable_bytes = size
