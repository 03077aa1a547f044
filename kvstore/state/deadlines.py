"""A lazily updated heap of (deadline, id) pairs, for deadlines that are usually extended before they pass.

Extending a deadline does not touch the heap. When a stale pair reaches the top, it is reinserted with the current
deadline. A frequently renewed id therefore costs only O(log n) per TTL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush, heapreplace

# Removed ids would stay in the heap until their deadline, which may be a year away. They are purged when the heap
# reaches twice its size after the last purge, plus this margin.
_GONE_MAX = 1024


class Deadlines:
    __slots__ = ("_deadline_of", "_heap", "_size_max")

    def __init__(self, deadline_of: Callable[[int], int | None], known: Iterable[tuple[int, int]] = ()) -> None:
        """Build a heap from `initial`. `get_deadline` returns an id's current deadline, or None if it was removed."""
        self._deadline_of = deadline_of
        self._heap = list(known)
        heapify(self._heap)
        self._size_max = 2 * len(self._heap) + _GONE_MAX

    def add(self, deadline: int, which: int) -> None:
        if len(self._heap) >= self._size_max:
            self._heap[:] = [pair for pair in self._heap if self._deadline_of(pair[1]) is not None]
            heapify(self._heap)
            self._size_max = 2 * len(self._heap) + _GONE_MAX
        heappush(self._heap, (deadline, which))

    def due(self, now: int) -> int | None:
        """Return the expired id with the earliest deadline, or None. Ties go to the lower id."""
        heap = self._heap
        while heap and heap[0][0] <= now:
            deadline, which = heap[0]
            true = self._deadline_of(which)
            if true is None:
                heappop(heap)
            elif true > deadline:
                heapreplace(heap, (true, which))
            else:
                return which
        return None

    def take(self) -> int:
        """Remove and return the id that `due` just returned."""
        return heappop(self._heap)[1]
