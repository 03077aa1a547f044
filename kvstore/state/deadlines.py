"""Finds the ids whose deadline has passed. This is cheap even if most deadlines are moved before they pass.

It is a heap of (deadline, id). When a deadline is moved, the heap stays as it is. When the id comes to the top with its
old deadline, it is put back with the true one. So a renewal costs nothing, and an id that is renewed again and again
costs O(log n) once in each time to live. The caller passes the time, so there is no clock here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush, heapreplace

# Ids that are gone stay in the heap until their deadline, which may be a year away. They are removed when the heap has
# grown to twice its size after the last removal, plus this number.
_GONE_MAX = 1024


class Deadlines:
    __slots__ = ("_deadline_of", "_heap", "_size_max")

    def __init__(self, deadline_of: Callable[[int], int | None], known: Iterable[tuple[int, int]] = ()) -> None:
        """`deadline_of` returns the true deadline of an id, or None if the id is gone. `known` are (deadline, id)."""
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
        """Return the id whose deadline passed first, or None. If two are equal, the lower id is first."""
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
        """Remove the id that `due` has just returned."""
        return heappop(self._heap)[1]
