"""Sorted set commands. See `scores.py` for the storage layout."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Set
from itertools import islice

from msgspec import Struct

from kvstore.protocol.model import INT64_MAX
from kvstore.redis.arguments.registry import ALL_BUT_LAST, TWO, Args, Keys, command
from kvstore.redis.arguments.scans import cut, page
from kvstore.redis.arguments.times import last_timeout, timeout
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_type
from kvstore.redis.protocol.numbers import integer, natural, random_count, real, write_real
from kvstore.redis.protocol.reply import NO_LIST, Pairs, Reply
from kvstore.redis.storage.database import Database, Key, Kind
from kvstore.redis.storage.scores import (
    MEMBER,
    SCORE,
    SCORE_BYTES,
    Scored,
    by_name,
    by_score,
    choose,
    count,
    count_between,
    in_any_order,
    is_stale,
    name_at,
    pack,
    packed_of,
    pop,
    put,
    rank_of,
    ranked,
    read_score,
    remove,
    remove_between,
    remove_run,
    scan,
    score_of,
    span,
    store,
    unpack,
)
from kvstore.redis.storage.table import ALWAYS_FEW, PASSED_PER_US
from kvstore.work import paced

_OPTIONS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))


# --- writing ----------------------------------------------------------------------------------------------------------


@command("ZADD", -4, writes=True)
def zadd(db: Database, args: Args) -> Reply:
    options, at = set(), 1
    while at < len(args) and (option := args[at].upper()) in _OPTIONS:
        options.add(option)
        at += 1
    scores, members = args[at::2], args[at + 1 :: 2]
    if not scores or len(scores) != len(members):
        raise syntax_error()
    if options and options >= {b"NX", b"XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if options and len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options:
        if len(scores) > 1:
            raise CommandError("ERR INCR option supports a single increment-element pair")
        return _increase(db, args[0], members[0], read_score(scores[0]), options)
    packed = [pack(read_score(score)) for score in scores]
    key = db.make(args[0], Kind.SORTED_SET)
    added = changed = 0
    for member, new in zip(members, packed, strict=True):
        old = packed_of(key, member)
        if new != old and not _is_refused(options, old, new):
            put(key, member, new, old)
            added += old is None
            changed += 1
    if changed:
        db.notify("z", "zadd", args[0])
    return changed if b"CH" in options else added


def _is_refused(options: Set[bytes], old: bytes | None, new: bytes) -> bool:
    """Return whether the NX, XX, GT or LT option prevents this score update."""
    if old is None:
        return b"XX" in options
    return b"NX" in options or (b"GT" in options and new <= old) or (b"LT" in options and new >= old)


@command("ZINCRBY", 4, writes=True)
def zincrby(db: Database, args: Args) -> Reply:
    return _increase(db, args[0], args[2], read_score(args[1]), frozenset())


def _increase(db: Database, name: bytes, member: bytes, increment: float, options: Set[bytes]) -> float | None:
    """Increment a member's score and return the new score, or None if the options prevent the update."""
    key = db.make(name, Kind.SORTED_SET)
    old = packed_of(key, member)
    if (b"XX" if old is None else b"NX") in options:
        return None
    score = increment if old is None else unpack(old) + increment
    if math.isnan(score):
        raise CommandError("ERR resulting score is not a number (NaN)")
    new = pack(score)
    if _is_refused(options, old, new):
        return None
    if new != old:
        put(key, member, new, old)
        db.notify("z", "zincr", name)
    return score


# Removing the lowest member costs a seek for its successor, so a ZREM of more members than this removes it last.
_REMOVED_IN_ORDER_MAX = 256


@command("ZREM", -3, writes=True)
def zrem(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.SORTED_SET)
    members = args[1:]
    if key is not None and len(members) > _REMOVED_IN_ORDER_MAX:
        lowest = next(scan(key))[0]
        members = db.shared.view.work.sorted(members, key=lambda member: member == lowest)
    removed = 0 if key is None else sum([remove(key, member) for member in members])
    if removed:
        db.notify("z", "zrem", args[0])
    return removed


# --- reading ----------------------------------------------------------------------------------------------------------


@command("ZSCORE", 3)
def zscore(db: Database, args: Args) -> Reply:
    return score_of(db.find(args[0], Kind.SORTED_SET), args[1])


@command("ZMSCORE", -3)
def zmscore(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.SORTED_SET)
    return [score_of(key, member) for member in args[1:]]


@command("ZCARD", 2)
def zcard(db: Database, args: Args) -> Reply:
    return count(db.find(args[0], Kind.SORTED_SET))


@command("ZRANDMEMBER", -2)
def zrandmember(db: Database, args: Args) -> Reply:
    if len(args) == 1:
        key = db.find(args[0], Kind.SORTED_SET)
        if key is not None and key.table.was_cut:
            return choose(key, -1, db.shared.random)[0][0]
        return None if key is None else key.table.choose(db.shared.random(), MEMBER)[0][len(MEMBER) :]
    wanted, with_scores = random_count(args[1]), len(args) > 2
    if len(args) > 3 or (with_scores and args[2].upper() != b"WITHSCORES"):
        raise syntax_error()
    if with_scores and abs(wanted) > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    key = db.find(args[0], Kind.SORTED_SET)
    found = [] if key is None else choose(key, wanted, db.shared.random)
    chosen = db.shared.view.work.each(found, 2)
    if with_scores:
        return Pairs([(member, unpack(packed)) for member, packed in chosen])
    return [member for member, _ in chosen]


@command("ZSCAN", -3)
def zscan(db: Database, args: Args) -> Reply:
    # As in Redis, validate the cursor first, and the options only if the key exists.
    page(db.shared.view, args[1:2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is None:
        return [b"0", []]
    wanted = page(db.shared.view, args[1:])
    if wanted.kind:
        raise syntax_error()
    if key.table.is_small:
        found, cursor = dict(scan(key)), b"0"
    else:
        # Scan by member rather than by score, so that a score update cannot make the scan miss a member.
        members = key.table.scan(max(wanted.start, MEMBER))
        page_of = dict(islice(members, wanted.count + 1))
        names, cursor = cut(page_of, wanted.count)
        values = ((name[len(MEMBER) :], page_of[name]) for name in names)
        found = {member: value[:SCORE_BYTES] for member, value in values if not is_stale(key, member, value)}
    fitting = [member for member in found if wanted.fits(member)]
    return [cursor, [part for member in fitting for part in (member, write_real(unpack(found[member])))]]


# --- ranges: by rank, by score or lexicographic ---
# Redis leaves lexicographic ranges unspecified unless all scores are equal. Here they work for any scores.

_Ends = tuple[bytes, bytes]
_Select = Callable[[Key], Iterable[Scored]]
_RANK, _SCORE, _LEX = b"", b"BYSCORE", b"BYLEX"
_AFTER_MEMBERS = b"u"


# --- range bounds -----------------------------------------------------------------------------------------------------


def _score_ends(low: bytes, high: bytes) -> _Ends:
    """Parse a score range into table names `[start, end)`. Raises `CommandError`.

    A `(` prefix makes a bound exclusive.
    """
    start, end = _score(low), _score(high)
    return SCORE + (_next(start) if low[:1] == b"(" else start), SCORE + (end if high[:1] == b"(" else _next(end))


def _score(text: bytes) -> bytes:
    number = text.removeprefix(b"(").lstrip() or b"0"  # Redis parses an empty string as 0
    return pack(real(number, "ERR min or max is not a float"))


def _next(packed: bytes) -> bytes:
    return (int.from_bytes(packed, "big") + 1).to_bytes(8, "big")


def _member_ends(low: bytes, high: bytes) -> _Ends:
    """Parse a lexicographic range into table names `[start, end)`. Raises `CommandError`.

    A bound starts with `[` (inclusive) or `(` (exclusive). `-` and `+` mean unbounded.
    """
    return _member(low, b"("), _member(high, b"[")


def _member(text: bytes, after: bytes) -> bytes:
    """Return the table name for one bound. If it starts with `after_marker`, the name sorts just after the member."""
    if text == b"-":
        return MEMBER
    if text == b"+":
        return _AFTER_MEMBERS
    if text[:1] not in (b"(", b"["):
        raise CommandError("ERR min or max not valid string range item")
    return MEMBER + text[1:] + (b"\0" if text[:1] == after else b"")


_ALL_SCORES = _score_ends(b"-inf", b"inf")
_ALL_MEMBERS = _member_ends(b"-", b"+")


# --- reading ----------------------------------------------------------------------------------------------------------


def _selection(args: Args, by: bytes, *, reverse: bool, is_open: bool, stores: bool = False) -> tuple[_Select, bool]:
    """Parse range bounds and options. Return a function that selects the members, and the WITHSCORES flag.

    With `is_generic` (ZRANGE and ZRANGESTORE), options may override `by` and `reverse`. Raises `CommandError`.
    """
    skipped, limit, with_scores = 0, -1, False
    options = iter(args[2:])
    for argument in options:
        option = argument.upper()
        if option == b"WITHSCORES" and not stores:
            with_scores = True
        elif option == b"LIMIT" and len(numbers := list(islice(options, 2))) == 2:
            skipped, limit = integer(numbers[0]), integer(numbers[1])
        elif option == b"REV" and is_open and not reverse:
            reverse = True
        elif option in (_SCORE, _LEX) and is_open and by == _RANK:
            by = option
        else:
            raise syntax_error()
    if limit != -1 and by == _RANK:
        raise CommandError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if with_scores and by == _LEX:
        raise CommandError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if by == _RANK:
        first, last = integer(args[0]), integer(args[1])
        return lambda key: ranked(key, *span(key, first, last), reverse=reverse), with_scores
    low, high = (args[1], args[0]) if reverse else args[:2]
    if by == _SCORE:
        ends = _score_ends(low, high)
        return lambda key: _score_page(key, ends, skipped, limit, reverse=reverse), with_scores
    ends = _member_ends(low, high)
    return lambda key: _member_page(key, ends, skipped, limit, reverse=reverse), with_scores


def _score_page(key: Key, ends: _Ends, skipped: int, limit: int, *, reverse: bool) -> Iterable[Scored]:
    """Return the members in a score range, applying `LIMIT offset limit`."""
    if not key.table.is_far(skipped):
        return _cut(scan(key, *ends, reverse=reverse), skipped, limit)
    low, high = rank_of(key, ends[0]), rank_of(key, ends[1])
    start, stop = (count(key) - high, count(key) - low) if reverse else (low, high)
    return ranked(key, start + skipped, stop if limit < 0 else min(stop, start + skipped + limit), reverse=reverse)


def _member_page(key: Key, ends: _Ends, skipped: int, limit: int, *, reverse: bool) -> Iterable[Scored]:
    """Return the members in a lexicographic range, applying `LIMIT offset limit`."""
    if key.table.is_far(skipped) and (scored := by_score(key, *ends)):
        return _score_page(key, scored, skipped, limit, reverse=reverse)
    return _cut(by_name(key, *ends, reverse=reverse), skipped, limit)


def _cut(found: Iterator[Scored], skipped: int, limit: int) -> Iterable[Scored]:
    if skipped < 0:
        return []
    return islice(found, skipped, None if limit < 0 else min(skipped + limit, INT64_MAX))


def _range(db: Database, args: Args, by: bytes = _RANK, *, reverse: bool = False, is_open: bool = False) -> Reply:
    select, with_scores = _selection(args[1:], by, reverse=reverse, is_open=is_open)
    key = db.find(args[0], Kind.SORTED_SET)
    found = [] if key is None else select(key)
    if with_scores:
        return Pairs([(member, unpack(packed)) for member, packed in found])
    return [member for member, _ in found]


@command("ZRANGE", -4)
def zrange(db: Database, args: Args) -> Reply:
    return _range(db, args, is_open=True)


@command("ZREVRANGE", -4)
def zrevrange(db: Database, args: Args) -> Reply:
    return _range(db, args, reverse=True)


@command("ZRANGEBYSCORE", -4)
def zrangebyscore(db: Database, args: Args) -> Reply:
    return _range(db, args, _SCORE)


@command("ZREVRANGEBYSCORE", -4)
def zrevrangebyscore(db: Database, args: Args) -> Reply:
    return _range(db, args, _SCORE, reverse=True)


@command("ZRANGEBYLEX", -4)
def zrangebylex(db: Database, args: Args) -> Reply:
    return _range(db, args, _LEX)


@command("ZREVRANGEBYLEX", -4)
def zrevrangebylex(db: Database, args: Args) -> Reply:
    return _range(db, args, _LEX, reverse=True)


@command("ZRANGESTORE", -5, TWO, writes=True)
def zrangestore(db: Database, args: Args) -> Reply:
    select, _ = _selection(args[2:], _RANK, reverse=False, is_open=True, stores=True)
    key = db.find(args[1], Kind.SORTED_SET)
    return store(db, args[0], [] if key is None else list(select(key)), "zrangestore")


# --- counting ---------------------------------------------------------------------------------------------------------


@command("ZCOUNT", 4)
def zcount(db: Database, args: Args) -> Reply:
    ends = _score_ends(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    return count(key) if key is None or ends == _ALL_SCORES else count_between(key, *ends)


@command("ZLEXCOUNT", 4)
def zlexcount(db: Database, args: Args) -> Reply:
    ends = _member_ends(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is None or ends == _ALL_MEMBERS:
        return count(key)
    scored = by_score(key, *ends) if key.table.has_counts else None
    if scored:
        return count_between(key, *scored)
    return sum(1 for _ in by_name(key, *ends)) if key.table.was_cut else key.table.count_between(*ends)


def _rank(db: Database, args: Args, *, reverse: bool) -> int | None:
    key = db.find(args[0], Kind.SORTED_SET)
    packed = None if key is None else packed_of(key, args[1])
    if key is None or packed is None:
        return None
    name = SCORE + packed + args[1]
    return count_between(key, start=name) - 1 if reverse else rank_of(key, name)


@command("ZRANK", 3)
def zrank(db: Database, args: Args) -> Reply:
    return _rank(db, args, reverse=False)


@command("ZREVRANK", 3)
def zrevrank(db: Database, args: Args) -> Reply:
    return _rank(db, args, reverse=True)


# --- removing ---------------------------------------------------------------------------------------------------------


@command("ZREMRANGEBYRANK", 4, writes=True)
def zremrangebyrank(db: Database, args: Args) -> Reply:
    first, last = integer(args[1]), integer(args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    start, stop = (0, 0) if key is None else span(key, first, last)
    if key is None or start >= stop:
        return 0
    if stop - start > ALWAYS_FEW and not key.table.is_small:
        return remove_between(db, key, name_at(key, start), name_at(key, stop), "zremrangebyrank")
    if not start or stop == count(key):
        return len(pop(db, key, stop - start, "zremrangebyrank", is_highest=start > 0))
    remove_run(db, key, list(ranked(key, start, stop)), "zremrangebyrank")
    return stop - start


@command("ZREMRANGEBYSCORE", 4, writes=True)
def zremrangebyscore(db: Database, args: Args) -> Reply:
    ends = _score_ends(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is not None and not key.table.is_small:
        return remove_between(db, key, *ends, "zremrangebyscore")
    run = [] if key is None else list(scan(key, *ends))
    if key is not None and run:
        remove_run(db, key, run, "zremrangebyscore")
    return len(run)


@command("ZREMRANGEBYLEX", 4, writes=True)
def zremrangebylex(db: Database, args: Args) -> Reply:
    ends = _member_ends(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is not None and not key.table.is_small and (scored := by_score(key, *ends)):
        return remove_between(db, key, *scored, "zremrangebylex")
    found = [] if key is None else list(by_name(key, *ends))
    if key is not None and found:
        db.notify("z", "zremrangebylex", args[0])
        for member, _ in found:
            remove(key, member)
    return len(found)


# --- popping ---
# Blocking commands return null instead of blocking, and the gateway retries them when one of their keys changes.


def _pop(db: Database, name: bytes, size: int, *, is_highest: bool) -> list[tuple[bytes, float]]:
    """Remove and return up to `size` members with their scores, in the order they are popped."""
    key = db.find(name, Kind.SORTED_SET)
    if key is None or not size:
        return []
    event = "zpopmax" if is_highest else "zpopmin"
    return [(member, unpack(packed)) for member, packed in pop(db, key, size, event, is_highest=is_highest)]


def _pop_command(db: Database, args: Args, *, is_highest: bool) -> Reply:
    if len(args) > 2:
        raise syntax_error()
    if len(args) == 1:
        found = _pop(db, args[0], 1, is_highest=is_highest)
        return found[0] if found else []
    size = natural(args[1], "ERR value is out of range, must be positive")
    return Pairs(_pop(db, args[0], size, is_highest=is_highest))


@command("ZPOPMIN", -2, writes=True)
def zpopmin(db: Database, args: Args) -> Reply:
    return _pop_command(db, args, is_highest=False)


@command("ZPOPMAX", -2, writes=True)
def zpopmax(db: Database, args: Args) -> Reply:
    return _pop_command(db, args, is_highest=True)


def _pop_first_found(db: Database, args: Args, *, is_highest: bool) -> Reply:
    timeout(args[-1])
    for name in args[:-1]:
        found = _pop(db, name, 1, is_highest=is_highest)
        if found:
            return [name, *found[0]]
    return NO_LIST


@command("BZPOPMIN", -3, ALL_BUT_LAST, writes=True, waits=last_timeout)
def bzpopmin(db: Database, args: Args) -> Reply:
    return _pop_first_found(db, args, is_highest=False)


@command("BZPOPMAX", -3, ALL_BUT_LAST, writes=True, waits=last_timeout)
def bzpopmax(db: Database, args: Args) -> Reply:
    return _pop_first_found(db, args, is_highest=True)


def _pop_from_several(db: Database, args: Args, wait: bytes = b"0") -> Reply:
    names = natural(args[0], "ERR numkeys should be greater than 0", 1)
    end = args[names + 1].upper() if len(args) > names + 1 else b""
    options = args[names + 2 :]
    if end not in (b"MIN", b"MAX") or (options and (len(options) == 1 or options[0].upper() != b"COUNT")):
        raise syntax_error()
    size = natural(options[1], "ERR count should be greater than 0", 1) if options else 1
    if len(options) > 2:
        raise syntax_error()
    timeout(wait)
    for name in args[1 : names + 1]:
        found = _pop(db, name, size, is_highest=end == b"MAX")
        if found:
            return [name, found]
    return NO_LIST


@command("ZMPOP", -4, Keys(counted_at=1), writes=True)
def zmpop(db: Database, args: Args) -> Reply:
    return _pop_from_several(db, args)


@command("BZMPOP", -5, Keys(counted_at=2), writes=True, waits=lambda args: timeout(args[1]))
def bzmpop(db: Database, args: Args) -> Reply:
    return _pop_from_several(db, args[1:], args[0])


# --- union, intersection and difference ---
# Members of plain sets have a score of 1. Floating-point sums depend on the order of addition, so smaller sets are
# added first, as in Redis.

_SOURCES = Keys(counted_at=1)
_TARGET_AND_SOURCES = Keys(1, 1, counted_at=2)


# --- arguments --------------------------------------------------------------------------------------------------------


class _Source:
    """An input set, whose scores are multiplied by `weight`."""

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
            for member, packed in in_any_order(self._key):
                yield member, _or_zero(self.weight * unpack(packed))

    def get(self, member: bytes) -> float | None:
        """Return the score of a member, or None."""
        if self._key is not None and self._is_plain:
            return None if self._key.table.get(member) is None else self.weight
        score = score_of(self._key, member)
        return None if score is None else self.weight * score


def _or_zero(score: float) -> float:
    """Replace NaN, which results from `inf * 0` or `inf - inf`, with 0."""
    return 0.0 if math.isnan(score) else score


def _sum(left: float, right: float) -> float:
    return _or_zero(left + right)


_AGGREGATES: dict[bytes, Callable[[float, float], float]] = {b"SUM": _sum, b"MIN": min, b"MAX": max}


class _Query(Struct):
    """The parsed arguments of a set operation. `limit` is for ZINTERCARD, where 0 means no limit."""

    sources: list[_Source]
    aggregate: Callable[[float, float], float] = _sum
    with_scores: bool = False
    limit: int = 0


def _query(db: Database, name: str, args: Args, *allowed: bytes) -> _Query:
    """Parse `numkeys key [key ...]`, followed by any of the `allowed` options. Raises `CommandError`."""
    size = integer(args[0])
    if size < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if size > len(args) - 1:
        raise syntax_error()
    keys = [db.find(key) for key in args[1 : size + 1]]
    if any(key is not None and key.kind not in (Kind.SET, Kind.SORTED_SET) for key in paced(keys, 1)):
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


# --- replies ----------------------------------------------------------------------------------------------------------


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
    """Yield the members common to all sets, in O(size of the smallest set * number of sets)."""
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
    """Return the members of the first set that are in none of the others."""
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
