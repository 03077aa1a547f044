"""A timer wheel that tracks the deadlines of many calls with a single timer.

Slots are 1/128 s wide. Adding or removing a deadline costs one dictionary operation, whereas an event loop timer per
call would cost a heap operation and an allocation. Deadlines never fire early, and fire at most one slot late.

See Varghese and Lauck, "Hashed and Hierarchical Timing Wheels" (1987), scheme 6. This wheel does not wrap around: slots
are created on demand, and their numbers are kept in a heap.
"""

from __future__ import annotations

import asyncio
import math
from heapq import heappop, heappush
from typing import Protocol

SLOTS_PER_S = 128


class Expiring(Protocol):
    deadline: float
    slot: int

    def expire(self) -> None: ...


class Deadlines:
    __slots__ = ("_loop", "_slot_heap", "_slots", "_timer", "_timer_slot")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._slots: dict[int, dict[Expiring, None]] = {}
        self._slot_heap: list[int] = []
        self._timer: asyncio.TimerHandle | None = None
        self._timer_slot = 0

    def add(self, item: Expiring) -> None:
        """Call `item.expire()` at `item.deadline` (in loop time), unless the item is removed first."""
        slot = math.ceil(item.deadline * SLOTS_PER_S)
        item.slot = slot
        items = self._slots.get(slot)
        if items is not None:
            items[item] = None
            return
        self._slots[slot] = {item: None}
        heappush(self._slot_heap, slot)
        if self._timer is None or slot < self._timer_slot:
            self._arm(slot)

    def remove(self, item: Expiring) -> None:
        items = self._slots.get(item.slot)
        if items is not None:
            items.pop(item, None)

    def items(self) -> list[Expiring]:
        return [item for items in self._slots.values() for item in items]

    def close(self) -> list[Expiring]:
        """Stop the timer. Returns the items that had not expired."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        pending = self.items()
        self._slots.clear()
        self._slot_heap.clear()
        return pending

    def _arm(self, slot: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_slot = slot
        self._timer = self._loop.call_at(slot / SLOTS_PER_S, self._fire)

    def _fire(self) -> None:
        self._timer = None
        # The timer may fire early by up to the clock's resolution, so always include the slot it was set for.
        now_slot = max(self._timer_slot, int(self._loop.time() * SLOTS_PER_S))
        expired_items: list[Expiring] = []
        while self._slot_heap and self._slot_heap[0] <= now_slot:
            expired_items.extend(self._slots.pop(heappop(self._slot_heap)))
        # Discard leading empty slots to avoid needless wakeups.
        while self._slot_heap and not self._slots[self._slot_heap[0]]:
            del self._slots[heappop(self._slot_heap)]
        for item in expired_items:
            item.expire()
        # Re-arm even if an `expire` callback has set the timer, because that may be for a later slot.
        if self._slot_heap:
            self._arm(self._slot_heap[0])
