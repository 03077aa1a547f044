"""Tracking of deleted keys, which lets a scan cross long runs of tombstones in short steps.

RocksDB cannot pause while skipping tombstones, and does not report how far it got when it hits the skip limit. `Marks`
provides keys at which a scan can end a step. Writes may occur between steps, so `RecentDeletions` tracks the deleted
keys that an older scan must still see.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

# One in this many deleted keys becomes a mark. Skipping this many tombstones takes about 3 ms.
MARK_EVERY = 4096
# Enough for 16 million tombstones. With the longest keys, the marks take 16 MiB.
_SLOT_COUNT = 4096
# Covers a few seconds of a busy queue. With the longest keys, this takes 32 MiB.
RECENT_MAX = 8192


class Marks:
    """A fixed-size sample of deleted keys, in which a new mark replaces the one in its slot. Affects only performance.

    Keys are sampled by Python's hash, which is randomised per process, so no key pattern can evade it.
    """

    __slots__ = ("_by_slot", "_sorted")

    def __init__(self, stored: Iterable[tuple[bytes, bytes]]) -> None:
        """Load the (slot, key) pairs returned by `sample`, possibly in an earlier process."""
        self._by_slot = dict(stored)
        self._sorted = sorted(self._by_slot.values())

    def sample(self, deleted: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
        """Turn some of the deleted keys into marks, and return their (slot, key) pairs to store with the tombstones."""
        new_marks = []
        for key in deleted:
            if not hash(key) % MARK_EVERY:
                slot = (hash(key) // MARK_EVERY % _SLOT_COUNT).to_bytes(2, "big")
                if slot in self._by_slot:
                    del self._sorted[bisect_left(self._sorted, self._by_slot[slot])]
                self._by_slot[slot] = key
                insort(self._sorted, key)
                new_marks.append((slot, key))
        return new_marks

    def above(self, key: bytes, count: int, end: bytes) -> bytes:
        """Return the `count`-th mark above `key`, clamped to `end`."""
        index = bisect_right(self._sorted, key) + count - 1
        return min(self._sorted[index], end) if index < len(self._sorted) else end

    def below(self, key: bytes, count: int, begin: bytes) -> bytes:
        """Return the `count`-th mark below `key`, clamped to `begin`."""
        index = bisect_left(self._sorted, key) - count
        return max(self._sorted[index], begin) if index >= 0 else begin


class RecentDeletions:
    """The last `RECENT_MAX` deleted keys and ranges. `writes` counts the writes that deleted anything."""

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

    def within(self, since: int, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the parts of `[begin, end)` that may have been deleted after the write counter reached `since`."""
        if self.writes - since > len(self._recent):
            yield begin, end
            return
        for keys, ranges in islice(reversed(self._recent), self.writes - since):
            yield from ((key, key + b"\0") for key in keys if begin <= key < end)
            yield from ((max(low, begin), min(high, end)) for low, high in ranges if low < end and begin < high)
