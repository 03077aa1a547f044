"""The elements of a list, in order.

| member | its name | its value |
|---|---|---|
| an element | its position: 8 bytes, big-endian | the element |

`info` holds the positions of the first and the last element, 8 bytes each, and one byte more: 1 if an element was
inserted between two others, otherwise 0. The first position is about 2^63. A push adds or subtracts `STEP`, so there is
room between two elements.

**Costs**

- A push or a pop reads and writes its element by the position, and never searches. So a queue does not meet the records
  that it has deleted.
- A list is even if each element is one step after the one before it. Then the position follows from the index. If
  elements were removed or inserted in the middle, a short list is searched from the nearer end, as in Redis. A long one
  gets an index of counts (`counts.py`) then, and keeps it. Removed ones no longer matter when pops have passed the gap.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import islice

from kvstore.redis.storage.database import COUNTED, Database, Key, Kind
from kvstore.redis.storage.table import ALWAYS_FEW

# There is room for 2^47 pushes at each end, and for 16 insertions at one place before others have to move.
STEP = 1 << 16
_EMPTY = ((1 << 63) + STEP, 1 << 63, False)
_INFO = struct.Struct(">QQ?")
# All names are between these.
_BEFORE_ALL, _AFTER_ALL = b"$", b"\xfe"
# Up to this length, a search from the nearer end takes at most a millisecond. So such a list needs no index of counts.
SEARCHED_MAX = 1000
# The buckets for this many elements of an even list are computed in about 100 ms.
_COMPUTED_MAX = 2_000_000


def _ends(key: Key) -> tuple[int, int, bool]:
    """Return the first and the last position, and whether there was an insertion. An empty list ends before it begins,
    by one step."""
    return _INFO.unpack(key.info) if key.info else _EMPTY


def _name(position: int) -> bytes:
    return position.to_bytes(8, "big")


def _position(name: bytes) -> int:
    return int.from_bytes(name, "big")


def bounds(info: bytes) -> tuple[bytes, bytes]:
    """Return `[start, end)` for the names of all elements of the list with this `info`."""
    first, last, _ = _INFO.unpack(info)
    return _name(first), _name(last + 1)


# --- both ends --------------------------------------------------------------------------------------------------------


def push(key: Key, elements: Sequence[bytes], *, is_left: bool) -> None:
    """Add the elements at one end, one after the other."""
    first, last, had_insertion = _ends(key)
    put = key.table.put
    for element in elements:
        if is_left:
            first -= STEP
            put(_name(first), element)
        else:
            last += STEP
            put(_name(last), element)
    key.set_info(_INFO.pack(first, last, had_insertion))


def pop(key: Key, *, is_left: bool) -> bytes:
    """Remove and return the element at one end. There must be one."""
    table = key.table
    first, last, had_insertion = _ends(key)
    is_even = _is_even(key)
    name = _name(first if is_left else last)
    element = table.get(name)
    assert element is not None, "there is an element at each end"
    table.delete(name)
    if not is_even and table.count:
        end = _position(next(scan(key, reverse=not is_left))[0])
        first, last = (end, last) if is_left else (first, end)
    elif is_left:
        first += STEP
    else:
        last -= STEP
    key.set_info(_INFO.pack(first, last, had_insertion))
    return element


def keep(db: Database, key: Key, start: int, stop: int) -> None:
    """Remove all elements whose index is not in `[start, stop)`. Do not use `key` after this."""
    table = key.table
    count = table.count
    if start >= stop:
        db.remove(key)
        db.notify("g", "del", key.name)
    elif not table.is_small and stop - start < count // 2 and stop - start <= ALWAYS_FEW:
        # If the rest becomes a new list, fewer records change, and its table is small again.
        kept = [element for _, element in members(key, start, stop)]
        new = db.replace(key.name, Kind.LIST)
        new.expire_at(key.deadline_ms)
        push(new, kept, is_left=False)
    else:
        (first,), (last,) = names(key, start, start + 1), names(key, stop - 1, stop)
        if start + count - stop <= ALWAYS_FEW:  # this needs no search
            for name in names(key, 0, start) + names(key, stop, count):
                table.delete(name)
        else:
            old_first, old_last, _ = _ends(key)
            table.remove(_name(old_first), first, start, (_BEFORE_ALL, first))
            table.remove(last + b"\0", _name(old_last + 1), count - stop, (last + b"\0", _AFTER_ALL), stop - start)
        key.set_info(_INFO.pack(_position(first), _position(last), _ends(key)[2]))


# --- by index ---------------------------------------------------------------------------------------------------------


def _is_even(key: Key) -> bool:
    first, last, had_insertion = _ends(key)
    return not had_insertion and last - first == STEP * (key.table.count - 1)


def _needs_counts(key: Key) -> bool:
    return key.table.count > SEARCHED_MAX and not key.table.has_counts


COUNTED[Kind.LIST] = lambda key: (_AFTER_ALL if _needs_counts(key) and not _is_even(key) else b"", key.table.count)


def _prepare_for_gap(key: Key) -> None:
    """Give a long list its index just before it becomes uneven. Its names can still be computed, so none is read."""
    if _needs_counts(key) and _is_even(key) and not key.table.is_small:
        first, count = _ends(key)[0], key.table.count
        key.table.begin_counts(_AFTER_ALL, count, min(count, _COMPUTED_MAX), lambda index: _name(first + STEP * index))


def names(key: Key, start: int, stop: int) -> list[bytes]:
    """Return the names of the members with an index in `[start, stop)`. Both must be from 0 to `count`."""
    if _is_even(key):
        first = _ends(key)[0]
        return [_name(first + STEP * index) for index in range(start, stop)]
    return [name for name, _ in members(key, start, stop)]


def members(key: Key, start: int, stop: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the names and elements with an index in `[start, stop)`. Both must be from 0 to `count`."""
    count = key.table.count
    if start >= stop:
        return iter(())
    if _is_even(key):
        first = _ends(key)[0]
        return key.table.scan(_name(first + STEP * start), _name(first + STEP * stop))
    if (indexed := key.table.ranked(start, stop, count)) is not None:
        return indexed
    if start <= count - stop:
        return islice(scan(key), start, stop)
    return reversed(list(islice(scan(key, reverse=True), count - stop, count - start)))


# --- by element -------------------------------------------------------------------------------------------------------


def scan(key: Key, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
    """Yield the names and elements of the whole list. Do not change it meanwhile."""
    first, last, _ = _ends(key)
    return key.table.scan(_name(first), _name(last + 1), reverse)


def insert(db: Database, key: Key, pivot: bytes, element: bytes, *, is_before: bool) -> bool:
    """Put an element before or after the first one that equals `pivot`. Returns False if there is none."""
    left, found = b"", scan(key)
    for right, other in found:
        if other == pivot:
            break
        left = right
    else:
        return False
    if not is_before:
        left, right = right, next(found, (b"", b""))[0]
    if not left or not right:
        push(key, [element], is_left=not left)
        return True
    _prepare_for_gap(key)
    low, high = _position(left), _position(right)
    at, step = (low + high + 1) // 2, 1
    if high - low == 1 and key.table.get(_name(low - 1)) is None:
        at, step = low, -1
    # If there is an element at this position, it moves by one, and so does the next, up to a free position. That is
    # near: if many were inserted at one place, there mostly is a free position on one side of them.
    moved: bytes | None = element
    while moved is not None:
        name = _name(at)
        old = key.table.get(name)
        key.table.put(name, moved)
        moved = old
        at += step
    first, last, _ = _ends(key)
    key.set_info(_INFO.pack(min(first, at - step), max(last, at - step), True))
    return True


def remove(db: Database, key: Key, element: bytes, count: int) -> int:
    """Remove the first `count` elements that equal this one, or the last ones if `count` is negative. 0: all of them.

    Returns how many were removed.
    """
    equal = (name for name, other in scan(key, reverse=count < 0) if other == element)
    found = list(islice(equal, min(abs(count) or key.table.count, key.table.count)))
    if any(_position(name) not in _ends(key)[:2] for name in found[:3]):
        _prepare_for_gap(key)
    for name in found:
        key.table.delete(name)
    if found and key.table.count:
        (first, _), (last, _) = next(scan(key)), next(scan(key, reverse=True))
        key.set_info(_INFO.pack(_position(first), _position(last), _ends(key)[2]))
    return len(found)
