"""Storage for lists. The key's table maps each position (8 bytes, big-endian) to an element.

`info` holds the first and last positions, 8 bytes each, and a one-byte flag that is set once an element has been
inserted between two others. Positions start at about 2^63. A push adds or subtracts `STEP`, which leaves room for
insertions.

**Costs**

- Pushes and pops address their element by position, so a queue never scans its own tombstones.
- While the elements are evenly spaced, an index maps directly to a position. After an insertion or removal in the
  middle, a short list is scanned from the nearer end, as in Redis, and a long list gets a permanent count index
  (`counts.py`). The gap left by a removal stops mattering once pops have moved past it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from itertools import islice

from kvstore.redis.storage.database import INDEXED_KINDS, Database, Key, Kind
from kvstore.redis.storage.table import SAFE_DELETE_COUNT

# Allows 2^47 pushes at each end, and 16 insertions at the same point before other elements must move.
STEP = 1 << 16
_EMPTY_INFO = ((1 << 63) + STEP, 1 << 63, False)
_INFO = struct.Struct(">QQ?")
# Bounds for all names.
_BEFORE_ALL = b"$"
_AFTER_ALL = b"\xfe"
# Lists up to this length need no count index, because a scan from the nearer end takes at most a millisecond.
UNINDEXED_LENGTH_MAX = 1000
# Computing the buckets for this many evenly spaced elements takes about 100 ms.
_COMPUTED_NAMES_MAX = 2_000_000


def _unpack_info(key: Key) -> tuple[int, int, bool]:
    """Return the first position, the last position and the insertion flag. If empty, last is `first - STEP`."""
    return _INFO.unpack(key.info) if key.info else _EMPTY_INFO


def _name(position: int) -> bytes:
    return position.to_bytes(8, "big")


def _position(name: bytes) -> int:
    return int.from_bytes(name, "big")


def bounds(info: bytes) -> tuple[bytes, bytes]:
    """Return the name range `[start, end)` that covers the list with this `info`."""
    first, last, _ = _INFO.unpack(info)
    return _name(first), _name(last + 1)


def push(key: Key, elements: Sequence[bytes], *, is_left: bool) -> None:
    first, last, had_insertion = _unpack_info(key)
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
    """Remove and return the element at one end. The list must not be empty."""
    table = key.table
    first, last, had_insertion = _unpack_info(key)
    is_evenly_spaced = _is_evenly_spaced(key)
    name = _name(first if is_left else last)
    element = table.get(name)
    if element is None:  # not an assertion, because a replica that runs with `python -O` must fail too
        raise ValueError("the list is damaged: the element at its end is missing")
    table.delete(name)
    if not is_evenly_spaced and table.count:
        end = _position(next(scan(key, reverse=not is_left))[0])
        first, last = (end, last) if is_left else (first, end)
    elif is_left:
        first += STEP
    else:
        last -= STEP
    key.set_info(_INFO.pack(first, last, had_insertion))
    return element


def trim(db: Database, key: Key, start: int, stop: int) -> None:
    """Keep only the elements with an index in `[start, stop)`. `key` must not be used afterwards."""
    table = key.table
    count = table.count
    if start >= stop:
        db.remove(key)
        db.notify("g", "del", key.name)
    elif not table.is_small and stop - start < count // 2 and stop - start <= SAFE_DELETE_COUNT:
        # Rebuilding the list from the remaining elements changes fewer records, and lets its table be small again.
        remaining = [element for _, element in slice_members(key, start, stop)]
        new_key = db.replace(key.name, Kind.LIST)
        new_key.expire_at(key.deadline_ms)
        push(new_key, remaining, is_left=False)
    else:
        (first,), (last,) = slice_names(key, start, start + 1), slice_names(key, stop - 1, stop)
        if start + count - stop <= SAFE_DELETE_COUNT:  # few enough to delete without checking their size
            for name in slice_names(key, 0, start) + slice_names(key, stop, count):
                table.delete(name)
        else:
            old_first, old_last, _ = _unpack_info(key)
            table.remove(_name(old_first), first, start, (_BEFORE_ALL, first))
            table.remove(last + b"\0", _name(old_last + 1), count - stop, (last + b"\0", _AFTER_ALL), stop - start)
        key.set_info(_INFO.pack(_position(first), _position(last), _unpack_info(key)[2]))


def _is_evenly_spaced(key: Key) -> bool:
    first, last, had_insertion = _unpack_info(key)
    return not had_insertion and last - first == STEP * (key.table.count - 1)


def _needs_index(key: Key) -> bool:
    return key.table.count > UNINDEXED_LENGTH_MAX and not key.table.has_index


INDEXED_KINDS[Kind.LIST] = lambda key: (
    _AFTER_ALL if _needs_index(key) and not _is_evenly_spaced(key) else b"",
    key.table.count,
)


def _prepare_for_gap(key: Key) -> None:
    """Index a long list just before it stops being evenly spaced, while its names can still be computed."""
    if _needs_index(key) and _is_evenly_spaced(key) and not key.table.is_small:
        first = _unpack_info(key)[0]
        count = key.table.count
        key.table.create_index(
            _AFTER_ALL, count, min(count, _COMPUTED_NAMES_MAX), lambda index: _name(first + STEP * index)
        )


def slice_names(key: Key, start: int, stop: int) -> list[bytes]:
    """Return the names with an index in `[start, stop)`. Both bounds must be between 0 and the list's length."""
    if _is_evenly_spaced(key):
        first = _unpack_info(key)[0]
        return [_name(first + STEP * index) for index in range(start, stop)]
    return [name for name, _ in slice_members(key, start, stop)]


def slice_members(key: Key, start: int, stop: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield (name, element) for each index in `[start, stop)`. Both bounds must be between 0 and the list's length."""
    count = key.table.count
    if start >= stop:
        return iter(())
    if _is_evenly_spaced(key):
        first = _unpack_info(key)[0]
        return key.table.scan(_name(first + STEP * start), _name(first + STEP * stop))
    if (members := key.table.slice_by_rank(start, stop, count)) is not None:
        return members
    if start <= count - stop:
        return islice(scan(key), start, stop)
    return reversed(list(islice(scan(key, reverse=True), count - stop, count - start)))


def scan(key: Key, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
    """Yield (name, element) for the whole list. Do not modify it while iterating."""
    first, last, _ = _unpack_info(key)
    return key.table.scan(_name(first), _name(last + 1), reverse)


def insert(db: Database, key: Key, pivot: bytes, element: bytes, *, is_before: bool) -> bool:
    """Insert an element before or after the first occurrence of `pivot`. Return False if there is none."""
    left = b""
    items = scan(key)
    for right, candidate in items:
        if candidate == pivot:
            break
        left = right
    else:
        return False
    if not is_before:
        left, right = right, next(items, (b"", b""))[0]
    if not left or not right:
        push(key, [element], is_left=not left)
        return True
    _prepare_for_gap(key)
    low = _position(left)
    high = _position(right)
    position = (low + high + 1) // 2
    step = 1
    if high - low == 1 and key.table.get(_name(low - 1)) is None:
        position = low
        step = -1
    # If the position is taken, shift elements by one until a free position is reached. One is usually close, because
    # repeated insertions at the same point tend to leave a gap on one side.
    displaced: bytes | None = element
    while displaced is not None:
        name = _name(position)
        old = key.table.get(name)
        key.table.put(name, displaced)
        displaced = old
        position += step
    first, last, _ = _unpack_info(key)
    key.set_info(_INFO.pack(min(first, position - step), max(last, position - step), True))
    return True


def remove(db: Database, key: Key, element: bytes, count: int) -> int:
    """Remove up to `count` occurrences of `element`, and return how many were removed.

    A negative `count` removes from the end, and 0 removes all occurrences.
    """
    matches = (name for name, candidate in scan(key, reverse=count < 0) if candidate == element)
    removed_names = list(islice(matches, min(abs(count) or key.table.count, key.table.count)))
    if any(_position(name) not in _unpack_info(key)[:2] for name in removed_names[:3]):
        _prepare_for_gap(key)
    for name in removed_names:
        key.table.delete(name)
    if removed_names and key.table.count:
        (first, _), (last, _) = next(scan(key)), next(scan(key, reverse=True))
        key.set_info(_INFO.pack(_position(first), _position(last), _unpack_info(key)[2]))
    return len(removed_names)
