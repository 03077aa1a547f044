"""The timer wheel, on a fake loop with a manual clock."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import cast

from kvstore.client.transport.deadlines import SLOTS_PER_S, Deadlines


class _Handle:
    def __init__(self, when: float, callback: Callable[[], None]) -> None:
        self.when = when
        self.callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class _Loop:
    def __init__(self) -> None:
        self.now = 1000.0
        self.timers: list[_Handle] = []

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> _Handle:
        self.timers.append(_Handle(when, callback))
        return self.timers[-1]

    def advance(self, to: float) -> None:
        while True:
            due_timers = [timer for timer in self.timers if not timer.cancelled and timer.when <= to]
            if not due_timers:
                break
            first = min(due_timers, key=lambda timer: timer.when)
            self.timers.remove(first)
            self.now = max(self.now, first.when)
            first.callback()
        self.now = to

    @property
    def active_timer_count(self) -> int:
        return sum(not timer.cancelled for timer in self.timers)


class _Item:
    def __init__(self, loop: _Loop, deadline: float) -> None:
        self.deadline = deadline
        self.slot = 0
        self.expired_at: float | None = None
        self.on_expire: Callable[[], None] = lambda: None
        self._loop = loop

    def expire(self) -> None:
        assert self.expired_at is None
        self.expired_at = self._loop.now
        self.on_expire()


def create_deadlines() -> tuple[_Loop, Deadlines]:
    loop = _Loop()
    return loop, Deadlines(cast("object", loop))  # type: ignore[arg-type]


def test_deadline_fires_once_never_early_and_at_most_one_slot_late() -> None:
    loop, deadlines = create_deadlines()
    rng = random.Random(3)
    items = [_Item(loop, loop.now + rng.random() * 10) for _ in range(2000)]
    for item in items:
        deadlines.add(item)
    removed = set(rng.sample(range(2000), 700))
    for number in removed:
        deadlines.remove(items[number])
    loop.advance(loop.now + 11)
    for number, item in enumerate(items):
        if number in removed:
            assert item.expired_at is None
        else:
            assert item.expired_at is not None
            assert 0 <= item.expired_at - item.deadline <= 1 / SLOTS_PER_S + 1e-9
    assert loop.active_timer_count == 0


def test_deadlines_share_one_timer() -> None:
    loop, deadlines = create_deadlines()
    for delay in (5.0, 1.0, 3.0, 0.5, 0.7):
        deadlines.add(_Item(loop, loop.now + delay))
        assert loop.active_timer_count == 1
    loop.advance(loop.now + 0.6)
    assert loop.active_timer_count == 1


def test_expiry_callback_can_add_deadline() -> None:
    loop, deadlines = create_deadlines()
    second = _Item(loop, loop.now + 0.2)
    first = _Item(loop, loop.now + 0.1)
    first.on_expire = lambda: deadlines.add(second)
    last = _Item(loop, loop.now + 5)
    deadlines.add(last)
    deadlines.add(first)
    loop.advance(loop.now + 1)
    assert second.expired_at is not None
    assert last.expired_at is None
    assert loop.active_timer_count == 1


def test_empty_slots_do_not_wake_the_loop() -> None:
    loop, deadlines = create_deadlines()
    items = [_Item(loop, loop.now + number / 10) for number in range(1, 50)]
    for item in items:
        deadlines.add(item)
    for item in items[1:]:
        deadlines.remove(item)
    loop.advance(loop.now + 0.15)
    assert loop.active_timer_count == 0
    deadlines.remove(items[0])  # removing an expired item is a no-op


def test_closing_returns_the_remaining_items() -> None:
    loop, deadlines = create_deadlines()
    items = [_Item(loop, loop.now + delay) for delay in (0.1, 0.2, 0.3)]
    for item in items:
        deadlines.add(item)
    loop.advance(loop.now + 0.15)
    assert deadlines.close() == items[1:]
    assert loop.active_timer_count == 0
