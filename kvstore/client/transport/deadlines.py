"""Deadlines of many calls, with a single timer.

This is a timer wheel with slots of 1/128 s. Adding or removing a deadline costs one dictionary operation. A timer of
the loop for each call would cost a heap operation and an object. A deadline never expires early, and at most one slot
late.

See Varghese and Lauck, "Hashed and Hierarchical Timing Wheels" (1987), scheme 6. There is no wrap-around here: slots
are made when they are needed, and a heap holds their numbers.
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
    __slots__ = ("_due", "_loop", "_slots", "_timer", "_timer_slot")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._slots: dict[int, dict[Expiring, None]] = {}
        self._due: list[int] = []
        self._timer: asyncio.TimerHandle | None = None
        self._timer_slot = 0

    def add(self, item: Expiring) -> None:
        """Call `item.expire()` at `item.deadline` (the loop's time), unless the item is removed before."""
        slot = math.ceil(item.deadline * SLOTS_PER_S)
        item.slot = slot
        items = self._slots.get(slot)
        if items is not None:
            items[item] = None
            return
        self._slots[slot] = {item: None}
        heappush(self._due, slot)
        if self._timer is None or slot < self._timer_slot:
            self._arm(slot)

    def remove(self, item: Expiring) -> None:
        items = self._slots.get(item.slot)
        if items is not None:
            items.pop(item, None)

    def items(self) -> list[Expiring]:
        """Return the items that have not expired."""
        return [item for items in self._slots.values() for item in items]

    def close(self) -> list[Expiring]:
        """Stop the timer. Returns the items that had not expired."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        left = self.items()
        self._slots.clear()
        self._due.clear()
        return left

    def _arm(self, slot: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_slot = slot
        self._timer = self._loop.call_at(slot / SLOTS_PER_S, self._fire)

    def _fire(self) -> None:
        self._timer = None
        # The loop may call a timer early, by the resolution of its clock. So the slot's number decides, and no slot is
        # skipped.
        now_slot = max(self._timer_slot, int(self._loop.time() * SLOTS_PER_S))
        due: list[Expiring] = []
        while self._due and self._due[0] <= now_slot:
            due.extend(self._slots.pop(heappop(self._due)))
        # An empty slot must not wake the loop.
        while self._due and not self._slots[self._due[0]]:
            del self._slots[heappop(self._due)]
        for item in due:
            item.expire()
        # An expired item may have added a deadline, and set the timer for it.
        if self._due:
            self._arm(self._due[0])
