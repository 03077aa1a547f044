"""Shares of a pool: how much one caller may hold of something that all callers need, such as sessions or memory.

One rule serves all pools of a node and of a gateway:

- The last eighth of a pool is the **reserve**. Only admins get it, so they can always remove a key that does harm.
- Of the rest, a caller may hold as much as it leaves free. So one caller gets at most 7/16 of the pool, and a second
  one half of what is left then. A caller who needs little finds room, even if some others take all that they can.

Admins may use the whole pool. In a cluster without access keys, every client is an admin.

This is the "dynamic threshold" by which network switches share their buffers (Choudhury and Hahne, 1998). It needs no
setting, and does not have to know how many callers there are. It is pure, so the state machine uses it as well.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from itertools import chain
from typing import Generic, Protocol, TypeVar

Caller = Hashable
"""The holder of a share: the number or the name of an access key, or `ADMINS`."""
ADMINS = -1
"""All callers who may use the reserve: admin keys, and the nodes themselves."""


class Usage:
    """How much each caller holds of one pool, in any unit. `total` is the sum."""

    __slots__ = ("_held", "total")

    def __init__(self) -> None:
        self._held: dict[Caller, int] = {}
        self.total = 0

    def allows(self, limit: int, caller: Caller, more: int = 1) -> bool:
        """Return whether the caller may take `more` of a pool of the size `limit`."""
        if caller == ADMINS:
            return self.total + more <= limit
        left_free = limit * 7 // 8 - self.total - more
        return self._held.get(caller, 0) + more <= left_free + 1  # of an odd number, it gets the larger half

    def add(self, caller: Caller, more: int = 1) -> None:
        """Note that the caller has taken `more`. If that is negative, it has given something back."""
        self.total += more
        if held := self._held.get(caller, 0) + more:
            self._held[caller] = held
        else:
            self._held.pop(caller, None)

    def largest(self) -> Caller:
        """Return the caller who holds most. Raises `ValueError` if nobody holds anything."""
        return max(self._held, key=self._held.__getitem__)

    def copy(self) -> Usage:
        made = Usage()
        made._held, made.total = dict(self._held), self.total
        return made


class _OfCaller(Protocol):
    @property
    def caller(self) -> Caller: ...


_Item = TypeVar("_Item", bound=_OfCaller)


class FairQueue(Generic[_Item]):
    """A queue in which the callers take turns (round robin). The items of each caller keep their order."""

    __slots__ = ("_count", "_lines")

    def __init__(self) -> None:
        self._lines: dict[Caller, deque[_Item]] = {}  # the first one is next
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[_Item]:
        return chain.from_iterable(self._lines.values())

    def append(self, item: _Item) -> None:
        line = self._lines.get(item.caller)
        if line is None:
            line = self._lines[item.caller] = deque()
        line.append(item)
        self._count += 1

    def extend(self, items: Iterable[_Item]) -> None:
        for item in items:
            self.append(item)

    def popleft(self) -> _Item:
        """Remove and return the next item. The queue must not be empty."""
        caller = next(iter(self._lines))
        line = self._lines.pop(caller)
        if len(line) > 1:
            self._lines[caller] = line
        self._count -= 1
        return line.popleft()

    def clear(self) -> None:
        self._lines.clear()
        self._count = 0
