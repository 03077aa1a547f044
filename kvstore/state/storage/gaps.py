"""A cache of key ranges known to be empty, which lets scans skip the tombstones in them.

Any gap can safely be evicted, but every put must be reported to the cache, or scans would miss keys.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Collection, Sequence
from itertools import compress, repeat
from operator import and_

# Enough for 25,000 gaps between 50-byte keys. Beyond this, the least recently used gap is evicted.
BYTES_MAX = 8 * 1024 * 1024
# Memory per gap, excluding its two keys.
_GAP_OVERHEAD_BYTES = 220
# Splitting or merging gaps takes a few microseconds per key and cannot pause, so larger writes are tracked coarsely.
TRACKED_KEYS_MAX = 4096


class Gaps:
    """A set of disjoint, non-adjacent ranges `[low, high)`. Each method costs one binary search per key."""

    __slots__ = ("_bounds", "_bytes", "_sizes")

    def __init__(self) -> None:
        self._bounds: list[bytes] = []  # sorted low, high, low, high …; an odd insertion point is inside a gap
        self._sizes: OrderedDict[bytes, int] = OrderedDict()  # low -> memory used, least recently used first
        self._bytes = 0

    def above(self, key: bytes) -> tuple[bytes, bytes | None]:
        """Return the first range at or after `key` that may contain keys. Its end is None if no gap follows."""
        bounds = self._bounds
        index = bisect_right(bounds, key)
        if index & 1:
            self._sizes.move_to_end(bounds[index - 1])
            key = bounds[index]
            index += 1
        return key, bounds[index] if index < len(bounds) else None

    def isolated_keys(self, key: bytes, end: bytes, count_max: int) -> tuple[list[bytes], bytes]:
        """Return a run of keys that are separated by gaps, starting at `key`, and the position after the run.

        `key` must not be in a gap. The run stops at `end`, or at the first range that may contain several keys.
        """
        bounds = self._bounds
        mark_used = self._sizes.move_to_end
        keys = []
        first = bisect_right(bounds, key)
        for index in range(first, min(len(bounds), first + 2 * count_max), 2):
            if key >= end or bounds[index] != key + b"\0":
                break
            keys.append(key)
            mark_used(bounds[index])
            key = bounds[index + 1]
        return keys, key

    def below(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the last range below `key` that may contain keys."""
        bounds = self._bounds
        index = bisect_left(bounds, key)
        if index & 1:
            index -= 1
            key = bounds[index]
            self._sizes.move_to_end(key)
        return bounds[index - 1] if index else b"", key

    def add(self, low: bytes, high: bytes) -> None:
        """Record that `[low, high)` is empty."""
        if low >= high:
            return
        bounds = self._bounds
        first = bisect_left(bounds, low)
        last = bisect_right(bounds, high)
        if first & 1:
            first -= 1
            low = bounds[first]
        if last & 1:
            high = bounds[last]
            last += 1
        self._replace(first, last, [low, high])

    def evict(self, key: bytes) -> None:
        index = bisect_right(self._bounds, key)
        if index & 1:
            self._replace(index - 1, index + 1, [])

    def deleted(self, keys: Sequence[bytes]) -> None:
        """Extend the gaps adjacent to deleted keys. Other deletions are ignored, as most leave isolated tombstones."""
        bounds = self._bounds
        low = high = b""  # a run of deleted keys and the gaps between them, which is added in one step
        for key in keys[:TRACKED_KEYS_MAX]:
            index = bisect_right(bounds, key)
            if index & 1:
                continue
            after = key + b"\0"
            if index < len(bounds) and bounds[index] == after:
                after = bounds[index + 1]
            elif key != high and not (index and bounds[index - 1] == key):
                continue
            if key != high:
                self.add(low, high)
                low = key
            high = after
        self.add(low, high)

    def put(self, keys: Collection[bytes]) -> list[bytes]:
        """Split gaps around newly written keys, and return the keys that fell inside a gap."""
        bounds = self._bounds
        keys_in_gaps: list[bytes] = []
        if not bounds:
            return keys_in_gaps
        # Few keys fall inside a gap. This filters them lazily, without running Python code for each key.
        is_in_gap = map(and_, map(bisect_right, repeat(bounds), keys), repeat(1))
        last = b""
        for key in compress(keys, is_in_gap):
            index = bisect_right(bounds, key)
            low = bounds[index - 1]
            after = key + b"\0"
            high = bounds[index]
            # Drop the part of the gap that the remaining keys could fall into.
            if len(keys_in_gaps) >= TRACKED_KEYS_MAX:
                last = last or max(keys)
                after = max(after, last + b"\0")
            halves = ([low, key] if low < key else []) + ([after, high] if after < high else [])
            self._replace(index - 1, index + 1, halves)
            keys_in_gaps.append(key)
        return keys_in_gaps

    def _replace(self, first: int, last: int, new_bounds: list[bytes]) -> None:
        bounds = self._bounds
        sizes = self._sizes
        for index in range(first, last, 2):
            self._bytes -= sizes.pop(bounds[index])
        bounds[first:last] = new_bounds
        for index in range(0, len(new_bounds), 2):
            size = sizes[new_bounds[index]] = len(new_bounds[index]) + len(new_bounds[index + 1]) + _GAP_OVERHEAD_BYTES
            self._bytes += size
        while self._bytes > BYTES_MAX:
            low, size = sizes.popitem(last=False)
            self._bytes -= size
            index = bisect_left(bounds, low)
            del bounds[index : index + 2]
