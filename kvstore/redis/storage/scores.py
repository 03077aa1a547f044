"""Storage for sorted sets.

Each member has two entries in the key's table:

| entry | name | value |
|---|---|---|
| by-score | `s` + score + member | empty |
| by-member | `t` + member | the score, and the tag of the by-score entry (`cuts.py`), which is usually empty |

Scores are packed into 8 bytes that sort numerically, with -0 stored as 0. The by-score entries are therefore in Redis's
order: by score, then by member. (The order differs for members over 3,700 bytes that share a long prefix.)

A bulk removal cuts only the by-score entries. The by-member entries are *stale* until the sweep deletes them, which
shows as a tag mismatch. Always read them through `get_packed_score` or `scan_by_member`, or check `is_stale`.

If `info` is not empty, it is an exclusive upper bound on the by-score names.

**Costs**

- A queue leaves many tombstones at one end. ZPOPMIN, ZPOPMAX, and ZREM of the lowest member avoid them, because the
  table tracks the lower bound of the by-score names and `info` the upper bound.
- The by-score entries have a count index (`counts.py`), so rank lookups take O(log n). A set that was stored without an
  index gains one as it is modified. Until then, rank lookups are linear.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice

from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import parse_float
from kvstore.redis.storage.cuts import LinkKind
from kvstore.redis.storage.database import INDEXED_KINDS, Database, Key, Kind
from kvstore.redis.storage.table import EAGER_DELETE_MAX
from kvstore.work import paced

ScoredMember = tuple[bytes, bytes]
"""A member and its packed score."""

# Name prefixes. `MEMBER` is also the upper bound of the by-score names.
SCORE = b"s"
MEMBER = b"t"
SCORE_BYTES = 8
_MEMBER_OFFSET = 9  # within a by-score name
_SIGN_BIT, _ALL_BITS = 1 << 63, (1 << 64) - 1
_DOUBLE = struct.Struct(">d")
# Longer bounds are not stored, because every change to the key rewrites `info`.
_INFO_BYTES_MAX = 256


def parse_score(text: bytes, error: str = "ERR value is not a valid float") -> float:
    """Parse a score, which may be infinite. Raises `CommandError(error)`."""
    score = parse_float(text, error)
    if math.isinf(score) and b"n" not in text.lower():  # accept "inf", but reject overflows such as "1e999"
        raise CommandError(error)
    return score


def pack(score: float) -> bytes:
    """Encode a score as 8 bytes that sort in numeric order."""
    bits = int.from_bytes(_DOUBLE.pack(score + 0.0), "big")  # -0.0 + 0.0 is 0.0
    return (bits ^ (_ALL_BITS if bits & _SIGN_BIT else _SIGN_BIT)).to_bytes(8, "big")


def unpack(packed: bytes) -> float:
    bits = int.from_bytes(packed, "big")
    score: float = _DOUBLE.unpack((bits ^ (_SIGN_BIT if bits & _SIGN_BIT else _ALL_BITS)).to_bytes(8, "big"))[0]
    return score


# --- reading ----------------------------------------------------------------------------------------------------------


def count(key: Key | None) -> int:
    return 0 if key is None else key.table.count // 2


INDEXED_KINDS[Kind.SORTED_SET] = lambda key: (MEMBER, count(key))


def is_stale(key: Key, member: bytes, value: bytes) -> bool:
    """Return whether a by-member entry with this value is left over from a cut."""
    return key.table.was_cut and value[SCORE_BYTES:] != key.table.tag(SCORE + value[:SCORE_BYTES] + member)


def get_packed_score(key: Key, member: bytes) -> bytes | None:
    value = key.table.get(MEMBER + member)
    return None if value is None or is_stale(key, member, value) else value[:SCORE_BYTES]


def scan_by_member(key: Key, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[ScoredMember]:
    """Yield the members whose by-member names are in `[start, end)`. Do not modify the set while iterating."""
    if key.table.was_cut and (bounds := to_score_range(key, start, end)):  # by-score entries are never stale
        return scan(key, *bounds, reverse=reverse)
    entries = ((name[len(MEMBER) :], value) for name, value in key.table.scan(start, end, reverse))
    return ((member, value[:SCORE_BYTES]) for member, value in entries if not is_stale(key, member, value))


def scan_unordered(key: Key) -> Iterator[ScoredMember]:
    """Yield all members. Do not modify the set while iterating."""
    return scan(key) if key.table.was_cut else scan_by_member(key, MEMBER, b"")


def choose(key: Key, sample_size: int, random: Callable[[], float]) -> list[ScoredMember]:
    """Return random members, as `Table.choose_many` does."""
    table = key.table
    if table.was_cut:
        entries = table.choose_many(sample_size, random, SCORE, MEMBER)
        return [(name[_MEMBER_OFFSET:], name[1:_MEMBER_OFFSET]) for name, _ in paced(entries, 1)]
    return [(name[len(MEMBER) :], packed) for name, packed in paced(table.choose_many(sample_size, random, MEMBER), 1)]


def parse_cut_name(name: bytes, tag: bytes) -> tuple[bytes, Callable[[bytes], bool]]:
    """Parse a by-score name that was cut while it had `tag`.

    Return the member, and a predicate that tests whether the value of its by-member entry is still the stale one.
    """
    return name[_MEMBER_OFFSET:], lambda value: value == name[1:_MEMBER_OFFSET] + tag


def get_score(key: Key | None, member: bytes) -> float | None:
    packed = None if key is None else get_packed_score(key, member)
    return None if packed is None else unpack(packed)


def scan(key: Key, start: bytes = SCORE, end: bytes = MEMBER, *, reverse: bool = False) -> Iterator[ScoredMember]:
    """Yield the members whose by-score names are in `[start, end)`. Do not modify the set while iterating."""
    entries = key.table.scan(start, min(end, key.info or MEMBER), reverse)
    return ((name[_MEMBER_OFFSET:], name[1:_MEMBER_OFFSET]) for name, _ in entries)


def count_between(key: Key, start: bytes = SCORE, end: bytes = MEMBER) -> int:
    """Return the number of by-score names in `[start, end)`."""
    return key.table.count_between(start, end if key.table.has_index else min(end, key.info or MEMBER))


def rank_of(key: Key, name: bytes) -> int:
    return count_between(key, end=name)


def name_at(key: Key, rank: int) -> bytes:
    """Return the by-score name at `rank`, or `MEMBER` if `rank` equals the size of the set."""
    return next(
        (SCORE + packed + member for member, packed in slice_by_rank(key, rank, min(rank + 1, count(key)))), MEMBER
    )


def to_score_range(key: Key, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
    """Convert a range of by-member names to the equivalent range of by-score names.

    Return None unless all scores are equal, because the two orders may otherwise differ.
    """
    (_, lowest), (_, highest) = next(scan(key)), next(scan(key, reverse=True))
    if lowest != highest:
        return None
    first, last = (SCORE + lowest + name[1:] if name.startswith(MEMBER) else MEMBER for name in (start, end))
    return first, last


def rank_range(key: Key, first: int, last: int) -> tuple[int, int]:
    """Convert an inclusive rank range to `[start, stop)`. Negative ranks count from the end."""
    size = count(key)
    start = max(0, first + size if first < 0 else first)
    return start, min(size, (last + size if last < 0 else last) + 1)


def slice_by_rank(key: Key, start: int, stop: int, *, reverse: bool = False) -> Iterable[ScoredMember]:
    """Return the members with a rank in `[start, stop)`. With `reverse`, the highest score has rank 0."""
    size = count(key)
    if start >= stop:
        return []
    low, high = (size - stop, size - start) if reverse else (start, stop)
    entries = key.table.slice_by_rank(low, high, size)
    if entries is not None:
        members = [(name[_MEMBER_OFFSET:], name[1:_MEMBER_OFFSET]) for name, _ in entries]
        return reversed(members) if reverse else members
    if start <= size - stop:
        return islice(scan(key, reverse=reverse), start, stop)
    return reversed(list(islice(scan(key, reverse=not reverse), size - stop, size - start)))


# --- writing ----------------------------------------------------------------------------------------------------------


def put(key: Key, member: bytes, packed: bytes, old: bytes | None = None) -> None:
    """Set a member's packed score. `old` is its current score, or None if the member is new."""
    if old is not None:
        key.table.delete_consecutive([SCORE + old + member])
    elif key.table.was_cut:
        key.table.delete_stale(MEMBER + member)
    name = SCORE + packed + member
    key.table.put(name, b"")
    key.table.put(MEMBER + member, packed + key.table.tag(name))
    if key.info and name >= key.info:
        _set_upper_bound(key, name + b"\0")


def remove(key: Key, member: bytes) -> bool:
    packed = get_packed_score(key, member)
    if packed is None:
        return False
    key.table.delete_consecutive([SCORE + packed + member])
    key.table.delete(MEMBER + member)
    return True


def remove_consecutive(db: Database, key: Key, members: Sequence[ScoredMember], event: str) -> None:
    """Remove consecutive members, given in score order, and emit `event`."""
    db.notify("z", event, key.name)
    if len(members) == count(key):
        _delete(db, key.name)  # cheaper than deleting each member
        return
    key.table.delete_consecutive([SCORE + packed + member for member, packed in members])
    for member, _ in members:
        key.table.delete(MEMBER + member)


def remove_between(db: Database, key: Key, start: bytes, end: bytes, event: str) -> int:
    """Remove all members whose by-score names are in `[start, end)`, and return their count.

    Emits `event` if any were removed. The table must be large.
    """
    table = key.table
    members = table.collect_if_few(scan(key, start, end))
    if members is not None:
        if members:
            remove_consecutive(db, key, members, event)
            if end == MEMBER:
                _set_upper_bound(key, SCORE + members[0][1] + members[0][0])
        return len(members)
    db.notify("z", event, key.name)
    if table.should_use_index(EAGER_DELETE_MAX):
        size = count_between(key, start, end)
    else:
        size = _count_smaller_side(key, start, end)
    if size == count(key):
        _delete(db, key.name)
        return size
    is_lowest = next(scan(key, end=start), None) is None
    if table.has_index:
        rank = 0 if is_lowest else rank_of(key, start)
        table.remove_from_index(rank, rank + size)
    next_name = next((SCORE + packed + member for member, packed in scan(key, end)), MEMBER)
    table.cut(start, end, size, (SCORE if is_lowest else start, next_name), LinkKind.MEMBER, MEMBER)
    return size


def _count_smaller_side(key: Key, start: bytes, end: bytes) -> int:
    """Count the members in a range without using the index.

    The range and its complement are scanned in lockstep until either ends, so that an unindexed set of any size can be
    trimmed to a few members.
    """
    others = chain(scan(key, end=start), scan(key, end))
    size = 0
    for _ in scan(key, start, end):
        if next(others, None) is None:
            return count(key) - size
        size += 1
    return size


def pop(db: Database, key: Key, size: int, event: str, *, is_highest: bool) -> list[ScoredMember]:
    """Remove and return up to `size` members with the lowest or highest scores, in the order they are popped."""
    if size >= count(key):
        members = list(scan(key, reverse=is_highest))
        remove_consecutive(db, key, members, event)
        return members
    if not key.table.is_small and key.table.should_cut(size):
        members = list(islice(scan(key, reverse=is_highest), size + 1))
        last_popped, first_remaining = (SCORE + packed + member for member, packed in members[-2:])
        remove_between(db, key, *((last_popped, MEMBER) if is_highest else (SCORE, first_remaining)), event)
        return members[:-1]
    db.notify("z", event, key.name)
    if is_highest:
        members = list(islice(scan(key, reverse=True), size))
        names = [SCORE + packed + member for member, packed in members]
        for name in names:
            key.table.delete(name)
        if not key.table.is_small:
            _set_upper_bound(key, names[-1])
    else:
        members = [(name[_MEMBER_OFFSET:], name[1:_MEMBER_OFFSET]) for name, _ in key.table.pop_first(size, MEMBER)]
    for member, _ in members:
        key.table.delete(MEMBER + member)
    return members


def store(db: Database, name: bytes, members: Sequence[ScoredMember], event: str) -> int:
    """Replace the key, whatever its type, with a sorted set of `members`. Return their count."""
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


def _set_upper_bound(key: Key, name: bytes) -> None:
    """Record that all by-score names sort before `name`."""
    key.set_info(name if len(name) <= _INFO_BYTES_MAX else b"")
