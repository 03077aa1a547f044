"""Remembers some deleted keys, so that a scan can pass very many tombstones in short steps.

RocksDB cannot pause on its way over tombstones, and does not tell how far it has come if it gives up. So a scan needs
keys at which it can end a step: `Marks`. Between two steps, others may write. A scan that began earlier must still see
the keys that they delete: `RecentDeletions`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

# One in this many deleted keys becomes a mark. To pass as many tombstones takes about 3 ms.
MARK_EVERY = 4096
# Enough for 16 million tombstones. With the longest keys, the marks take 16 MiB.
_SLOTS = 4096
# Some seconds of a busy queue. With the longest keys, they take 32 MiB.
RECENT_MAX = 8192


class Marks:
    """A sample of the deleted keys. Each has a slot, in which it replaces an older one. A mark changes no response.

    Keys are chosen by Python's hash, which differs in each process. So no pattern of keys can avoid the marks.
    """

    __slots__ = ("_by_slot", "_sorted")

    def __init__(self, stored: Iterable[tuple[bytes, bytes]]) -> None:
        """`stored` are pairs that `choose` has returned, also in an earlier process."""
        self._by_slot = dict(stored)
        self._sorted = sorted(self._by_slot.values())

    def choose(self, deleted: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
        """Make marks of some of these keys. Returns the slot and the key of each, to be stored with the tombstones."""
        chosen = []
        for key in deleted:
            if not hash(key) % MARK_EVERY:
                slot = (hash(key) // MARK_EVERY % _SLOTS).to_bytes(2, "big")
                if slot in self._by_slot:
                    del self._sorted[bisect_left(self._sorted, self._by_slot[slot])]
                self._by_slot[slot] = key
                insort(self._sorted, key)
                chosen.append((slot, key))
        return chosen

    def above(self, key: bytes, count: int, end: bytes) -> bytes:
        """Return the mark that is `count` marks above `key`, but at most `end`."""
        at = bisect_right(self._sorted, key) + count - 1
        return min(self._sorted[at], end) if at < len(self._sorted) else end

    def below(self, key: bytes, count: int, begin: bytes) -> bytes:
        """Return the mark that is `count` marks below `key`, but at least `begin`."""
        at = bisect_left(self._sorted, key) - count
        return max(self._sorted[at], begin) if at >= 0 else begin


class RecentDeletions:
    """The last `RECENT_MAX` keys and ranges that were deleted. `writes` counts all writes that have deleted any."""

    __slots__ = ("_count", "_recent", "writes")

    def __init__(self) -> None:
        self._recent: deque[tuple[Sequence[bytes], Sequence[tuple[bytes, bytes]]]] = deque()
        self._count = self.writes = 0

    def add(self, keys: Sequence[bytes], ranges: Sequence[tuple[bytes, bytes]]) -> None:
        self.writes += 1
        self._recent.append((keys, ranges))
        self._count += len(keys) + len(ranges)
        while self._count > RECENT_MAX:
            self._count -= sum(map(len, self._recent.popleft()))

    def within(self, writes: int, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the parts of `[begin, end)` that may have been deleted since `self.writes` had this value."""
        if self.writes - writes > len(self._recent):
            yield begin, end
            return
        for keys, ranges in islice(reversed(self._recent), self.writes - writes):
            yield from ((key, key + b"\0") for key in keys if begin <= key < end)
            yield from ((max(low, begin), min(high, end)) for low, high in ranges if low < end and begin < high)
