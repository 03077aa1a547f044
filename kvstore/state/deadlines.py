"""A lazily updated heap of (deadline, id) pairs, for deadlines that are usually extended before they pass.

Extending a deadline does not touch the heap. When a stale pair reaches the top, it is reinserted with the current
deadline. A frequently renewed id therefore costs only O(log n) per TTL.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush, heapreplace

# Removed ids would stay in the heap until their deadline, which may be years away. They are purged when the heap
# reaches twice its size after the last purge, plus this margin.
_PURGE_MARGIN = 1024


class Deadlines:
    __slots__ = ("_get_deadline", "_heap", "_size_max")

    def __init__(self, get_deadline: Callable[[int], int | None], initial: Iterable[tuple[int, int]] = ()) -> None:
        """Build a heap from `initial`. `get_deadline` returns an id's current deadline, or None if it was removed."""
        self._get_deadline = get_deadline
        self._heap = list(initial)
        heapify(self._heap)
        self._size_max = 2 * len(self._heap) + _PURGE_MARGIN

    def add(self, deadline: int, item_id: int) -> None:
        if len(self._heap) >= self._size_max:
            self._heap[:] = [pair for pair in self._heap if self._get_deadline(pair[1]) is not None]
            heapify(self._heap)
            self._size_max = 2 * len(self._heap) + _PURGE_MARGIN
        heappush(self._heap, (deadline, item_id))

    def due(self, now: int) -> int | None:
        """Return the expired id with the earliest deadline, or None. Ties go to the lower id."""
        heap = self._heap
        while heap and heap[0][0] <= now:
            deadline, item_id = heap[0]
            current = self._get_deadline(item_id)
            if current is None:
                heappop(heap)
            elif current > deadline:
                heapreplace(heap, (current, item_id))
            else:
                return item_id
        return None

    def pop(self) -> int:
        """Remove and return the id that `due` just returned."""
        return heappop(self._heap)[1]
