"""The members of a sorted set, in the order of their scores.

Each member has two names in the table:

| its name | its value |
|---|---|
| `s` + score + member | empty |
| `t` + member | score, and the tag of the first name (`cuts.py`), which is mostly empty |

A score has 8 bytes, which sort as the numbers do. So the names that begin with `s` are in Redis's order: by score, and
members with the same score by their bytes. (Members of more than 3,700 bytes that begin alike are in another order.)
0 and -0 are stored as 0.

If many members are removed at once, only their first names are cut. Their second names are *stale* until the sweep
deletes them: the tag in the value is no longer that of the first name. So read second names only with `packed_of`,
`by_name` or `is_stale`.

If `info` is not empty, all names that begin with `s` sort before it.

**Costs**

- A queue leaves many deleted records at one end. ZPOPMIN, ZPOPMAX, and ZREM of the lowest member do not meet them: the
  table knows where its names begin, and `info` knows where those with a score end.
- The names with a score have an index of counts (`counts.py`). So a rank, or the member at a rank, takes O(log n).
  A stored set that lacks the index gets it while it is changed. Until then, a rank is counted member by member.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice

from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import real
from kvstore.redis.storage.cuts import Linked
from kvstore.redis.storage.database import COUNTED, Database, Key, Kind
from kvstore.redis.storage.table import DELETED_MAX
from kvstore.work import paced

Scored = tuple[bytes, bytes]
"""A member and its packed score."""

# The names of members begin where those with a score end.
SCORE, MEMBER = b"s", b"t"
SCORE_BYTES = 8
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


COUNTED[Kind.SORTED_SET] = lambda key: (MEMBER, count(key))


def is_stale(key: Key, member: bytes, value: bytes) -> bool:
    """Return whether the second name of a member, which has this value, belongs to a member that was removed."""
    return key.table.was_cut and value[SCORE_BYTES:] != key.table.tag(SCORE + value[:SCORE_BYTES] + member)


def packed_of(key: Key, member: bytes) -> bytes | None:
    """Return the packed score of a member, or None."""
    value = key.table.get(MEMBER + member)
    return None if value is None or is_stale(key, member, value) else value[:SCORE_BYTES]


def by_name(key: Key, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Scored]:
    """Yield the members whose second names are in `[start, end)`, in this order. Do not change the set meanwhile."""
    if key.table.was_cut and (ends := by_score(key, start, end)):  # there, nothing is stale
        return scan(key, *ends, reverse=reverse)
    found = ((name[len(MEMBER) :], value) for name, value in key.table.scan(start, end, reverse))
    return ((member, value[:SCORE_BYTES]) for member, value in found if not is_stale(key, member, value))


def in_any_order(key: Key) -> Iterator[Scored]:
    """Yield all members. Do not change the sorted set meanwhile."""
    return scan(key) if key.table.was_cut else by_name(key, MEMBER, b"")


def choose(key: Key, wanted: int, random: Callable[[], float]) -> list[Scored]:
    """Return random members, as `Table.choose_many` does."""
    table = key.table
    if table.was_cut:
        found = table.choose_many(wanted, random, SCORE, MEMBER)
        return [(name[_MEMBER_AT:], name[1:_MEMBER_AT]) for name, _ in paced(found, 1)]
    return [(name[len(MEMBER) :], packed) for name, packed in paced(table.choose_many(wanted, random, MEMBER), 1)]


def stale_of(name: bytes, tag: bytes) -> tuple[bytes, Callable[[bytes], bool]]:
    """Return the member of a first name that was cut, and a function that tells whether a value of its second name is
    the stale one. `tag` is the one that the first name had."""
    return name[_MEMBER_AT:], lambda value: value == name[1:_MEMBER_AT] + tag


def score_of(key: Key | None, member: bytes) -> float | None:
    """Return the score of a member, or None."""
    packed = None if key is None else packed_of(key, member)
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
    elif key.table.was_cut:
        key.table.drop(MEMBER + member)
    name = SCORE + packed + member
    key.table.put(name, b"")
    key.table.put(MEMBER + member, packed + key.table.tag(name))
    if key.info and name >= key.info:
        _end_at(key, name + b"\0")


def remove(key: Key, member: bytes) -> bool:
    """Remove a member. Returns False if there is none with this name."""
    packed = packed_of(key, member)
    if packed is None:
        return False
    key.table.delete_run([SCORE + packed + member])
    key.table.delete(MEMBER + member)
    return True


def remove_run(db: Database, key: Key, run: Sequence[Scored], event: str) -> None:
    """Remove members that follow each other, in the order of their scores, and send the event."""
    db.notify("z", event, key.name)
    if len(run) == count(key):
        _delete(db, key.name)  # all at once, not member by member
        return
    key.table.delete_run([SCORE + packed + member for member, packed in run])
    for member, _ in run:
        key.table.delete(MEMBER + member)


def remove_between(db: Database, key: Key, start: bytes, end: bytes, event: str) -> int:
    """Remove the members whose names with a score are in `[start, end)`, however many they are. Sends the event if
    there are any, and returns their number. The table must not be small."""
    table = key.table
    run = table.few(scan(key, start, end))
    if run is not None:
        if run:
            remove_run(db, key, run, event)
            if end == MEMBER:
                _end_at(key, SCORE + run[0][1] + run[0][0])
        return len(run)
    db.notify("z", event, key.name)
    size = count_between(key, start, end) if table.is_far(DELETED_MAX) else _count_smaller_side(key, start, end)
    if size == count(key):
        _delete(db, key.name)
        return size
    is_lowest = next(scan(key, end=start), None) is None
    if table.has_counts:
        rank = 0 if is_lowest else rank_of(key, start)
        table.uncount(rank, rank + size)
    following = next((SCORE + packed + member for member, packed in scan(key, end)), MEMBER)
    table.cut(start, end, size, (SCORE if is_lowest else start, following), Linked.MEMBER, MEMBER)
    return size


def _count_smaller_side(key: Key, start: bytes, end: bytes) -> int:
    """Do what `count_between` does, for a set whose index is not ready. Read the members in the range and the others
    alternately, until one side ends. So an old set of any size can be cut down to a few members."""
    others = chain(scan(key, end=start), scan(key, end))
    size = 0
    for _ in scan(key, start, end):
        if next(others, None) is None:
            return count(key) - size
        size += 1
    return size


def pop(db: Database, key: Key, size: int, event: str, *, is_highest: bool) -> list[Scored]:
    """Remove and return the members with the lowest or highest scores, at most `size`, the outermost first."""
    if size >= count(key):
        found = list(scan(key, reverse=is_highest))
        remove_run(db, key, found, event)
        return found
    if not key.table.is_small and key.table.are_many(size):
        found = list(islice(scan(key, reverse=is_highest), size + 1))
        outer, inner = (SCORE + packed + member for member, packed in found[-2:])
        remove_between(db, key, *((outer, MEMBER) if is_highest else (SCORE, inner)), event)
        return found[:-1]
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
        _delete(db, name)
        return 0
    key = db.replace(name, Kind.SORTED_SET)
    for member, packed in members:
        put(key, member, packed)
    db.notify("z", event, name)
    return len(members)


def _delete(db: Database, name: bytes) -> None:
    if (key := db.find(name)) is not None:
        db.remove(key)
        db.notify("g", "del", name)


def _end_at(key: Key, name: bytes) -> None:
    """Note that all names with a score sort before `name`."""
    key.set_info(name if len(name) <= _INFO_BYTES_MAX else b"")
