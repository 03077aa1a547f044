"""The commands that unite, intersect or subtract sorted sets. Plain sets may be among them: all their scores are 1.

A sum of doubles depends on their order. As in Redis, the scores of smaller sets are added first.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from itertools import islice

from msgspec import Struct

from kvstore.redis.database import Database, Key, Kind
from kvstore.redis.errors import CommandError, syntax_error, wrong_type
from kvstore.redis.numbers import integer, natural
from kvstore.redis.registry import Args, Keys, command
from kvstore.redis.reply import Pairs, Reply
from kvstore.redis.scores import MEMBER, count, pack, read_score, score_of, store, unpack
from kvstore.redis.table import PASSED_PER_US
from kvstore.work import paced

_SOURCES = Keys(counted_at=1)
_TARGET_AND_SOURCES = Keys(1, 1, counted_at=2)


# --- what a client asks for -------------------------------------------------------------------------------------------


class _Source:
    """One of the sets. The scores that it returns are multiplied by `weight`."""

    __slots__ = ("_is_plain", "_key", "size", "weight")

    def __init__(self, key: Key | None) -> None:
        self._key = key
        self._is_plain = key is not None and key.kind == Kind.SET
        self.size = key.table.count if key is not None and self._is_plain else count(key)
        self.weight = 1.0

    def items(self) -> Iterator[tuple[bytes, float]]:
        """Yield the members and their scores."""
        if self._key is None:
            return
        if self._is_plain:
            for member, _ in self._key.table.items():
                yield member, self.weight
        else:
            for name, packed in self._key.table.scan(MEMBER):
                yield name[len(MEMBER) :], _or_zero(self.weight * unpack(packed))

    def get(self, member: bytes) -> float | None:
        """Return the score of a member, or None."""
        if self._key is not None and self._is_plain:
            return None if self._key.table.get(member) is None else self.weight
        score = score_of(self._key, member)
        return None if score is None else self.weight * score


def _or_zero(score: float) -> float:
    """Return 0 if a score is not a number, because infinity was multiplied by 0, or subtracted from itself."""
    return 0.0 if math.isnan(score) else score


def _sum(left: float, right: float) -> float:
    return _or_zero(left + right)


_AGGREGATES: dict[bytes, Callable[[float, float], float]] = {b"SUM": _sum, b"MIN": min, b"MAX": max}


class _Query(Struct):
    """`limit` is for ZINTERCARD. 0: none."""

    sources: list[_Source]
    aggregate: Callable[[float, float], float] = _sum
    with_scores: bool = False
    limit: int = 0


def _query(db: Database, name: str, args: Args, *allowed: bytes) -> _Query:
    """Return what a client asks for. `args` are the number of keys, the keys and the options, of which only some are
    allowed. Raises `CommandError`."""
    size = integer(args[0])
    if size < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if size > len(args) - 1:
        raise syntax_error()
    keys = [db.find(key) for key in args[1 : size + 1]]
    if any(key is not None and key.kind not in (Kind.SET, Kind.SORTED_SET) for key in keys):
        raise wrong_type()
    query = _Query([_Source(key) for key in paced(keys, 2)])
    options = iter(args[size + 1 :])
    for argument in options:
        option = argument.upper()
        if option not in allowed:
            raise syntax_error()
        if option == b"WITHSCORES":
            query.with_scores = True
            continue
        values = list(islice(options, size if option == b"WEIGHTS" else 1))
        if option == b"WEIGHTS" and len(values) == size:
            for source, value in zip(query.sources, values, strict=True):
                source.weight = read_score(value, "ERR weight value is not a float")
        elif option == b"AGGREGATE" and values and values[0].upper() in _AGGREGATES:
            query.aggregate = _AGGREGATES[values[0].upper()]
        elif option == b"LIMIT" and values:
            query.limit = natural(values[0], "ERR LIMIT can't be negative")
        else:
            raise syntax_error()
    return query


# --- answers ----------------------------------------------------------------------------------------------------------


def _by_size(query: _Query) -> list[_Source]:
    return sorted(query.sources, key=lambda source: source.size)


def _union(query: _Query) -> dict[bytes, float]:
    scores: dict[bytes, float] = {}
    for source in paced(_by_size(query), 1):
        for member, score in source.items():
            old = scores.get(member)
            scores[member] = score if old is None else query.aggregate(old, score)
    return scores


def _intersection(query: _Query) -> Iterator[tuple[bytes, float]]:
    """Yield the members that all sets have. This takes as long as the smallest set is large, for each of the sets."""
    smallest, *others = _by_size(query)
    for member, total in smallest.items():
        for other in others:
            score = other.get(member)
            if score is None:
                break
            total = query.aggregate(total, score)
        else:
            yield member, total


def _difference(db: Database, query: _Query) -> dict[bytes, float]:
    """Return the members of the first set that no other set has."""
    first, *others = query.sources
    left = dict(first.items())
    for other in db.shared.view.work.each(others, 2 + len(left) // PASSED_PER_US):
        if other.size < len(left):
            gone = [member for member, _ in other.items()]
        else:
            gone = [member for member in left if other.get(member) is not None]
        for member in gone:
            left.pop(member, None)
    return left


def _reply(db: Database, query: _Query, scores: dict[bytes, float]) -> Reply:
    found = db.shared.view.work.sorted([(score, member) for member, score in scores.items()])
    return Pairs([(member, score) for score, member in found]) if query.with_scores else [member for _, member in found]


def _store(db: Database, name: bytes, scores: dict[bytes, float], event: str) -> int:
    return store(db, name, [(member, pack(score)) for member, score in paced(scores.items(), 1)], event)


@command("ZUNION", -3, _SOURCES)
def zunion(db: Database, args: Args) -> Reply:
    query = _query(db, "zunion", args, b"WEIGHTS", b"AGGREGATE", b"WITHSCORES")
    return _reply(db, query, _union(query))


@command("ZINTER", -3, _SOURCES)
def zinter(db: Database, args: Args) -> Reply:
    query = _query(db, "zinter", args, b"WEIGHTS", b"AGGREGATE", b"WITHSCORES")
    return _reply(db, query, dict(_intersection(query)))


@command("ZDIFF", -3, _SOURCES)
def zdiff(db: Database, args: Args) -> Reply:
    query = _query(db, "zdiff", args, b"WITHSCORES")
    return _reply(db, query, _difference(db, query))


@command("ZINTERCARD", -3, _SOURCES)
def zintercard(db: Database, args: Args) -> Reply:
    query = _query(db, "zintercard", args, b"LIMIT")
    return sum(1 for _ in islice(_intersection(query), query.limit or None))


@command("ZUNIONSTORE", -4, _TARGET_AND_SOURCES, writes=True)
def zunionstore(db: Database, args: Args) -> Reply:
    query = _query(db, "zunionstore", args[1:], b"WEIGHTS", b"AGGREGATE")
    return _store(db, args[0], _union(query), "zunionstore")


@command("ZINTERSTORE", -4, _TARGET_AND_SOURCES, writes=True)
def zinterstore(db: Database, args: Args) -> Reply:
    query = _query(db, "zinterstore", args[1:], b"WEIGHTS", b"AGGREGATE")
    return _store(db, args[0], dict(_intersection(query)), "zinterstore")


@command("ZDIFFSTORE", -4, _TARGET_AND_SOURCES, writes=True)
def zdiffstore(db: Database, args: Args) -> Reply:
    query = _query(db, "zdiffstore", args[1:])
    return _store(db, args[0], _difference(db, query), "zdiffstore")
