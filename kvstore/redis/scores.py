"""The members of a sorted set, in the order of their scores.

Each member has two names in the table:

| its name | its value |
|---|---|
| `s` + score + member | empty |
| `t` + member | score |

A score has 8 bytes, which sort as the numbers do. So the names that begin with `s` are in Redis's order: by score, and
members with the same score by their bytes. (Members of more than 3,700 bytes that begin alike are in another order.)
0 and -0 are stored as 0.

If `info` is not empty, all names that begin with `s` sort before it.

**Costs**

- A queue leaves many deleted records at one end. ZPOPMIN, ZPOPMAX, and ZREM of the lowest member do not meet them: the
  table knows where its names begin, and `info` knows where those with a score end.
- The names with a score have an index of counts (`counts.py`). So a rank, or the member at a rank, takes O(log n).
  A set from before version 10 gets the index while it is changed. Until then, a rank is counted member by member.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from kvstore.redis.database import SCORES_END, Database, Key, Kind
from kvstore.redis.errors import CommandError
from kvstore.redis.keys import delete
from kvstore.redis.numbers import real

Scored = tuple[bytes, bytes]
"""A member and its packed score."""

# The names of members begin where those with a score end.
SCORE, MEMBER = b"s", SCORES_END
_MEMBER_AT = 9  # in a name with a score
_SIGN, _ALL = 1 << 63, (1 << 64) - 1
_DOUBLE = struct.Struct(">d")
# `info` does not hold longer names, because each change of the key writes it again.
_INFO_BYTES_MAX = 256


# --- scores -----------------------------------------------------------------------------------------------------------


def read_score(text: bytes, error: str = "ERR value is not a valid float") -> float:
    """Return a number that a client has sent. It may be infinite. Raises `CommandError` with the text of `error`."""
    score = real(text, error)
    if math.isinf(score) and b"n" not in text.lower():  # "1e999" is not a way to write "inf"
        raise CommandError(error)
    return score


def pack(score: float) -> bytes:
    """Return 8 bytes that sort as the scores do."""
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0), "big")  # -0.0 + 0.0 is 0.0
    return (bits ^ (_ALL if bits & _SIGN else _SIGN)).to_bytes(8, "big")


def unpack(packed: bytes) -> float:
    """Return the score that `pack` has packed."""
    bits = int.from_bytes(packed, "big")
    score: float = _DOUBLE.unpack((bits ^ (_SIGN if bits & _SIGN else _ALL)).to_bytes(8, "big"))[0]
    return score


# --- reading ----------------------------------------------------------------------------------------------------------


def count(key: Key | None) -> int:
    """Return how many members a sorted set has."""
    return 0 if key is None else key.table.count // 2


def score_of(key: Key | None, member: bytes) -> float | None:
    """Return the score of a member, or None."""
    packed = None if key is None else key.table.get(MEMBER + member)
    return None if packed is None else unpack(packed)


def scan(key: Key, start: bytes = SCORE, end: bytes = MEMBER, *, reverse: bool = False) -> Iterator[Scored]:
    """Yield the members whose names with a score are in `[start, end)`. Do not change the sorted set meanwhile."""
    found = key.table.scan(start, min(end, key.info or MEMBER), reverse)
    return ((name[_MEMBER_AT:], name[1:_MEMBER_AT]) for name, _ in found)


def count_between(key: Key, start: bytes = SCORE, end: bytes = MEMBER) -> int:
    """Return how many members have a name with a score in `[start, end)`."""
    return key.table.count_between(start, end if key.table.has_counts else min(end, key.info or MEMBER))


def rank_of(key: Key, name: bytes) -> int:
    """Return how many members have a name with a score that sorts before this one."""
    return count_between(key, end=name)


def name_at(key: Key, rank: int) -> bytes:
    """Return the name with a score of the member at this rank, or `MEMBER` if `rank` is their number."""
    return next((SCORE + packed + member for member, packed in ranked(key, rank, min(rank + 1, count(key)))), MEMBER)


def by_score(key: Key, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
    """Return the names with a score for the members whose other names are in `[start, end)`. Returns None if the
    members do not all have the same score, because then the two orders differ."""
    (_, lowest), (_, highest) = next(scan(key)), next(scan(key, reverse=True))
    if lowest != highest:
        return None
    first, last = (SCORE + lowest + name[1:] if name.startswith(MEMBER) else MEMBER for name in (start, end))
    return first, last


def span(key: Key, first: int, last: int) -> tuple[int, int]:
    """Return the ranks from `first` to `last` as `[start, stop)`. Negative numbers count from the end."""
    size = count(key)
    start = max(0, first + size if first < 0 else first)
    return start, min(size, (last + size if last < 0 else last) + 1)


def ranked(key: Key, start: int, stop: int, *, reverse: bool = False) -> Iterable[Scored]:
    """Return the members with a rank in `[start, stop)`. With `reverse`, the highest score has rank 0."""
    size = count(key)
    if start >= stop:
        return []
    indexed = key.table.ranked(size - stop, size - start, size) if reverse else key.table.ranked(start, stop, size)
    if indexed is not None:
        found = [(name[_MEMBER_AT:], name[1:_MEMBER_AT]) for name, _ in indexed]
        return reversed(found) if reverse else found
    if start <= size - stop:
        return islice(scan(key, reverse=reverse), start, stop)
    return reversed(list(islice(scan(key, reverse=not reverse), size - stop, size - start)))


# --- writing ----------------------------------------------------------------------------------------------------------


def put(key: Key, member: bytes, packed: bytes, old: bytes | None = None) -> None:
    """Set the packed score of a member. `old` is the present one, or None if the member is new."""
    if old is not None:
        key.table.delete_run([SCORE + old + member])
    name = SCORE + packed + member
    key.table.put(name, b"")
    key.table.put(MEMBER + member, packed)
    if key.info and name >= key.info:
        _end_at(key, name + b"\0")


def remove(key: Key, member: bytes) -> bool:
    """Remove a member. Returns False if there is none with this name."""
    packed = key.table.get(MEMBER + member)
    if packed is None:
        return False
    key.table.delete_run([SCORE + packed + member])
    key.table.delete(MEMBER + member)
    return True


def remove_run(db: Database, key: Key, run: Sequence[Scored], event: str) -> None:
    """Remove members that follow each other, in the order of their scores, and send the event."""
    db.notify("z", event, key.name)
    if len(run) == count(key):
        delete(db, (key.name,))  # all at once, not member by member
        return
    key.table.delete_run([SCORE + packed + member for member, packed in run])
    for member, _ in run:
        key.table.delete(MEMBER + member)


def pop(db: Database, key: Key, size: int, event: str, *, is_highest: bool) -> list[Scored]:
    """Remove and return the members with the lowest or highest scores, at most `size`, the outermost first."""
    if size >= count(key):
        found = list(scan(key, reverse=is_highest))
        remove_run(db, key, found, event)
        return found
    db.notify("z", event, key.name)
    if is_highest:
        found = list(islice(scan(key, reverse=True), size))
        names = [SCORE + packed + member for member, packed in found]
        for name in names:
            key.table.delete(name)
        if not key.table.is_small:
            _end_at(key, names[-1])
    else:
        found = [(name[_MEMBER_AT:], name[1:_MEMBER_AT]) for name, _ in key.table.take_first(size, MEMBER)]
    for member, _ in found:
        key.table.delete(MEMBER + member)
    return found


def store(db: Database, name: bytes, members: Sequence[Scored], event: str) -> int:
    """Make the key a sorted set of these members, of whatever type it was. Returns how many there are."""
    if not members:
        delete(db, (name,))
        return 0
    key = db.replace(name, Kind.SORTED_SET)
    for member, packed in members:
        put(key, member, packed)
    db.notify("z", event, name)
    return len(members)


def _end_at(key: Key, name: bytes) -> None:
    """Note that all names with a score sort before `name`."""
    key.set_info(name if len(name) <= _INFO_BYTES_MAX else b"")
