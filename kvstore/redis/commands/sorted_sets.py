"""Sorted set commands. See `scores.py` for the storage layout."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Set
from itertools import islice

from msgspec import Struct

from kvstore.protocol.model import INT64_MAX
from kvstore.redis.arguments.registry import ALL_BUT_LAST, TWO_KEYS, Args, KeySpec, command
from kvstore.redis.arguments.scans import paginate, parse_scan_options
from kvstore.redis.arguments.times import parse_timeout, parse_trailing_timeout
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_type
from kvstore.redis.protocol.numbers import format_float, parse_float, parse_int, parse_sample_count, parse_unsigned
from kvstore.redis.protocol.reply import NULL_ARRAY, Pairs, Reply
from kvstore.redis.storage.database import Database, Key, Kind
from kvstore.redis.storage.scores import (
    MEMBER,
    SCORE,
    SCORE_BYTES,
    ScoredMember,
    choose,
    count,
    count_between,
    get_packed_score,
    get_score,
    is_stale,
    name_at,
    pack,
    parse_score,
    pop,
    put,
    rank_of,
    rank_range,
    remove,
    remove_between,
    remove_consecutive,
    scan,
    scan_by_member,
    scan_unordered,
    slice_by_rank,
    store,
    to_score_range,
    unpack,
)
from kvstore.redis.storage.table import DICT_SLOTS_PER_US, SAFE_DELETE_COUNT
from kvstore.work import paced

_ZADD_OPTIONS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))


# --- writing ----------------------------------------------------------------------------------------------------------


@command("ZADD", -4, writes=True)
def zadd(db: Database, args: Args) -> Reply:
    options = set()
    pos = 1
    while pos < len(args) and (option := args[pos].upper()) in _ZADD_OPTIONS:
        options.add(option)
        pos += 1
    scores = args[pos::2]
    members = args[pos + 1 :: 2]
    if not scores or len(scores) != len(members):
        raise syntax_error()
    if options and options >= {b"NX", b"XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if options and len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options:
        if len(scores) > 1:
            raise CommandError("ERR INCR option supports a single increment-element pair")
        return _increment_score(db, args[0], members[0], parse_score(scores[0]), options)
    packed = [pack(parse_score(score)) for score in scores]
    key = db.get_or_create(args[0], Kind.SORTED_SET)
    added = changed = 0
    for member, new in zip(members, packed, strict=True):
        old = get_packed_score(key, member)
        if new != old and not _should_skip(options, old, new):
            put(key, member, new, old)
            added += old is None
            changed += 1
    if changed:
        db.notify("z", "zadd", args[0])
    return changed if b"CH" in options else added


def _should_skip(options: Set[bytes], old: bytes | None, new: bytes) -> bool:
    if old is None:
        return b"XX" in options
    return b"NX" in options or (b"GT" in options and new <= old) or (b"LT" in options and new >= old)


@command("ZINCRBY", 4, writes=True)
def zincrby(db: Database, args: Args) -> Reply:
    return _increment_score(db, args[0], args[2], parse_score(args[1]), frozenset())


def _increment_score(db: Database, name: bytes, member: bytes, increment: float, options: Set[bytes]) -> float | None:
    """Increment a member's score and return the new score, or None if the options prevent the update."""
    key = db.get_or_create(name, Kind.SORTED_SET)
    old = get_packed_score(key, member)
    if (b"XX" if old is None else b"NX") in options:
        return None
    score = increment if old is None else unpack(old) + increment
    if math.isnan(score):
        raise CommandError("ERR resulting score is not a number (NaN)")
    new = pack(score)
    if _should_skip(options, old, new):
        return None
    if new != old:
        put(key, member, new, old)
        db.notify("z", "zincr", name)
    return score


# Removing the lowest member costs a seek to find the new lowest. If ZREM has more members than this, it removes the
# lowest one last, so that it seeks only once.
_ZREM_IN_ORDER_MAX = 256


@command("ZREM", -3, writes=True)
def zrem(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.SORTED_SET)
    members = args[1:]
    if key is not None and len(members) > _ZREM_IN_ORDER_MAX:
        lowest = next(scan(key))[0]
        members = db.shared.view.work.sorted(members, key=lambda member: member == lowest)
    removed = 0 if key is None else sum([remove(key, member) for member in members])
    if removed:
        db.notify("z", "zrem", args[0])
    return removed


# --- reading ----------------------------------------------------------------------------------------------------------


@command("ZSCORE", 3)
def zscore(db: Database, args: Args) -> Reply:
    return get_score(db.find(args[0], Kind.SORTED_SET), args[1])


@command("ZMSCORE", -3)
def zmscore(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.SORTED_SET)
    return [get_score(key, member) for member in args[1:]]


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
    sample_size = parse_sample_count(args[1])
    with_scores = len(args) > 2
    if len(args) > 3 or (with_scores and args[2].upper() != b"WITHSCORES"):
        raise syntax_error()
    if with_scores and abs(sample_size) > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    key = db.find(args[0], Kind.SORTED_SET)
    sample = [] if key is None else choose(key, sample_size, db.shared.random)
    metered_sample = db.shared.view.work.each(sample, 2)
    if with_scores:
        return Pairs([(member, unpack(packed)) for member, packed in metered_sample])
    return [member for member, _ in metered_sample]


@command("ZSCAN", -3)
def zscan(db: Database, args: Args) -> Reply:
    # As in Redis, validate the cursor first, and the options only if the key exists.
    parse_scan_options(db.shared.view, args[1:2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is None:
        return [b"0", []]
    options = parse_scan_options(db.shared.view, args[1:])
    if options.kind:
        raise syntax_error()
    if key.table.is_small:
        scores = dict(scan(key))
        cursor = b"0"
    else:
        # Scan by member rather than by score, so that a score update cannot make the scan miss a member.
        members = key.table.scan(max(options.start, MEMBER))
        candidates = dict(islice(members, options.count + 1))
        names, cursor = paginate(candidates, options.count)
        values = ((name[len(MEMBER) :], candidates[name]) for name in names)
        scores = {member: value[:SCORE_BYTES] for member, value in values if not is_stale(key, member, value)}
    matches = [member for member in scores if options.matches(member)]
    return [cursor, [part for member in matches for part in (member, format_float(unpack(scores[member])))]]


# --- ranges: by rank, by score or lexicographic -----------------------------------------------------------------------
# Redis leaves lexicographic ranges unspecified unless all scores are equal. Here they work for any scores.

_Bounds = tuple[bytes, bytes]
_Selector = Callable[[Key], Iterable[ScoredMember]]
_RANK = b""
_SCORE = b"BYSCORE"
_LEX = b"BYLEX"
_AFTER_MEMBERS = b"u"


def _parse_score_range(low: bytes, high: bytes) -> _Bounds:
    """Parse a score range into table names `[start, end)`."""
    start = _parse_score_bound(low)
    end = _parse_score_bound(high)
    if low[:1] == b"(":
        start = _next_score(start)
    if high[:1] != b"(":
        end = _next_score(end)
    return SCORE + start, SCORE + end


def _parse_score_bound(text: bytes) -> bytes:
    number = text.removeprefix(b"(").lstrip() or b"0"  # Redis parses an empty string as 0
    return pack(parse_float(number, "ERR min or max is not a float"))


def _next_score(packed: bytes) -> bytes:
    return (int.from_bytes(packed, "big") + 1).to_bytes(8, "big")


def _parse_lex_range(low: bytes, high: bytes) -> _Bounds:
    """Parse a lexicographic range into table names `[start, end)`."""
    return _parse_lex_bound(low, b"("), _parse_lex_bound(high, b"[")


def _parse_lex_bound(text: bytes, after_marker: bytes) -> bytes:
    """Return the table name for one bound. If it starts with `after_marker`, the name sorts just after the member."""
    if text == b"-":
        return MEMBER
    if text == b"+":
        return _AFTER_MEMBERS
    if text[:1] not in (b"(", b"["):
        raise CommandError("ERR min or max not valid string range item")
    return MEMBER + text[1:] + (b"\0" if text[:1] == after_marker else b"")


_ALL_SCORES = _parse_score_range(b"-inf", b"inf")
_ALL_MEMBERS = _parse_lex_range(b"-", b"+")


def _parse_selector(
    args: Args, by: bytes, *, reverse: bool, is_generic: bool, is_store: bool = False
) -> tuple[_Selector, bool]:
    """Parse range bounds and options. Return a function that selects the members, and the WITHSCORES flag.

    With `is_generic` (ZRANGE and ZRANGESTORE), options may override `by` and `reverse`. Raises `CommandError`.
    """
    offset = 0
    limit = -1
    with_scores = False
    options = iter(args[2:])
    for argument in options:
        option = argument.upper()
        if option == b"WITHSCORES" and not is_store:
            with_scores = True
        elif option == b"LIMIT" and len(numbers := list(islice(options, 2))) == 2:
            offset, limit = parse_int(numbers[0]), parse_int(numbers[1])
        elif option == b"REV" and is_generic and not reverse:
            reverse = True
        elif option in (_SCORE, _LEX) and is_generic and by == _RANK:
            by = option
        else:
            raise syntax_error()
    if limit != -1 and by == _RANK:
        raise CommandError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if with_scores and by == _LEX:
        raise CommandError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    if by == _RANK:
        first = parse_int(args[0])
        last = parse_int(args[1])
        return lambda key: slice_by_rank(key, *rank_range(key, first, last), reverse=reverse), with_scores
    low, high = (args[1], args[0]) if reverse else args[:2]
    if by == _SCORE:
        bounds = _parse_score_range(low, high)
        return lambda key: _score_page(key, bounds, offset, limit, reverse=reverse), with_scores
    bounds = _parse_lex_range(low, high)
    return lambda key: _lex_page(key, bounds, offset, limit, reverse=reverse), with_scores


def _score_page(key: Key, bounds: _Bounds, offset: int, limit: int, *, reverse: bool) -> Iterable[ScoredMember]:
    if not key.table.should_use_index(offset):
        return _apply_limit(scan(key, *bounds, reverse=reverse), offset, limit)
    low = rank_of(key, bounds[0])
    high = rank_of(key, bounds[1])
    start, stop = (count(key) - high, count(key) - low) if reverse else (low, high)
    return slice_by_rank(key, start + offset, stop if limit < 0 else min(stop, start + offset + limit), reverse=reverse)


def _lex_page(key: Key, bounds: _Bounds, offset: int, limit: int, *, reverse: bool) -> Iterable[ScoredMember]:
    if key.table.should_use_index(offset) and (score_bounds := to_score_range(key, *bounds)):
        return _score_page(key, score_bounds, offset, limit, reverse=reverse)
    return _apply_limit(scan_by_member(key, *bounds, reverse=reverse), offset, limit)


def _apply_limit(members: Iterator[ScoredMember], offset: int, limit: int) -> Iterable[ScoredMember]:
    if offset < 0:
        return []
    return islice(members, offset, None if limit < 0 else min(offset + limit, INT64_MAX))


def _range(db: Database, args: Args, by: bytes = _RANK, *, reverse: bool = False, is_generic: bool = False) -> Reply:
    select, with_scores = _parse_selector(args[1:], by, reverse=reverse, is_generic=is_generic)
    key = db.find(args[0], Kind.SORTED_SET)
    members = [] if key is None else select(key)
    if with_scores:
        return Pairs([(member, unpack(packed)) for member, packed in members])
    return [member for member, _ in members]


@command("ZRANGE", -4)
def zrange(db: Database, args: Args) -> Reply:
    return _range(db, args, is_generic=True)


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


@command("ZRANGESTORE", -5, TWO_KEYS, writes=True)
def zrangestore(db: Database, args: Args) -> Reply:
    select, _ = _parse_selector(args[2:], _RANK, reverse=False, is_generic=True, is_store=True)
    key = db.find(args[1], Kind.SORTED_SET)
    return store(db, args[0], [] if key is None else list(select(key)), "zrangestore")


# --- counting ---------------------------------------------------------------------------------------------------------


@command("ZCOUNT", 4)
def zcount(db: Database, args: Args) -> Reply:
    bounds = _parse_score_range(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    return count(key) if key is None or bounds == _ALL_SCORES else count_between(key, *bounds)


@command("ZLEXCOUNT", 4)
def zlexcount(db: Database, args: Args) -> Reply:
    bounds = _parse_lex_range(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is None or bounds == _ALL_MEMBERS:
        return count(key)
    score_bounds = to_score_range(key, *bounds) if key.table.has_index else None
    if score_bounds:
        return count_between(key, *score_bounds)
    return sum(1 for _ in scan_by_member(key, *bounds)) if key.table.was_cut else key.table.count_between(*bounds)


def _rank(db: Database, args: Args, *, reverse: bool) -> int | None:
    key = db.find(args[0], Kind.SORTED_SET)
    packed = None if key is None else get_packed_score(key, args[1])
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
    first = parse_int(args[1])
    last = parse_int(args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    start, stop = (0, 0) if key is None else rank_range(key, first, last)
    if key is None or start >= stop:
        return 0
    if stop - start > SAFE_DELETE_COUNT and not key.table.is_small:
        return remove_between(db, key, name_at(key, start), name_at(key, stop), "zremrangebyrank")
    if not start or stop == count(key):
        return len(pop(db, key, stop - start, "zremrangebyrank", is_highest=start > 0))
    remove_consecutive(db, key, list(slice_by_rank(key, start, stop)), "zremrangebyrank")
    return stop - start


@command("ZREMRANGEBYSCORE", 4, writes=True)
def zremrangebyscore(db: Database, args: Args) -> Reply:
    bounds = _parse_score_range(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is not None and not key.table.is_small:
        return remove_between(db, key, *bounds, "zremrangebyscore")
    members = [] if key is None else list(scan(key, *bounds))
    if key is not None and members:
        remove_consecutive(db, key, members, "zremrangebyscore")
    return len(members)


@command("ZREMRANGEBYLEX", 4, writes=True)
def zremrangebylex(db: Database, args: Args) -> Reply:
    bounds = _parse_lex_range(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    if key is not None and not key.table.is_small and (score_bounds := to_score_range(key, *bounds)):
        return remove_between(db, key, *score_bounds, "zremrangebylex")
    members = [] if key is None else list(scan_by_member(key, *bounds))
    if key is not None and members:
        db.notify("z", "zremrangebylex", args[0])
        for member, _ in members:
            remove(key, member)
    return len(members)


# --- popping ----------------------------------------------------------------------------------------------------------
# Blocking commands return null instead of blocking, and the gateway retries them when one of their keys changes.


def _pop(db: Database, name: bytes, size: int, *, is_highest: bool) -> list[tuple[bytes, float]]:
    key = db.find(name, Kind.SORTED_SET)
    if key is None or not size:
        return []
    event = "zpopmax" if is_highest else "zpopmin"
    return [(member, unpack(packed)) for member, packed in pop(db, key, size, event, is_highest=is_highest)]


def _pop_command(db: Database, args: Args, *, is_highest: bool) -> Reply:
    if len(args) > 2:
        raise syntax_error()
    if len(args) == 1:
        popped = _pop(db, args[0], 1, is_highest=is_highest)
        return popped[0] if popped else []
    size = parse_unsigned(args[1], "ERR value is out of range, must be positive")
    return Pairs(_pop(db, args[0], size, is_highest=is_highest))


@command("ZPOPMIN", -2, writes=True)
def zpopmin(db: Database, args: Args) -> Reply:
    return _pop_command(db, args, is_highest=False)


@command("ZPOPMAX", -2, writes=True)
def zpopmax(db: Database, args: Args) -> Reply:
    return _pop_command(db, args, is_highest=True)


def _pop_first_nonempty(db: Database, args: Args, *, is_highest: bool) -> Reply:
    parse_timeout(args[-1])
    for name in args[:-1]:
        popped = _pop(db, name, 1, is_highest=is_highest)
        if popped:
            return [name, *popped[0]]
    return NULL_ARRAY


@command("BZPOPMIN", -3, ALL_BUT_LAST, writes=True, timeout_parser=parse_trailing_timeout)
def bzpopmin(db: Database, args: Args) -> Reply:
    return _pop_first_nonempty(db, args, is_highest=False)


@command("BZPOPMAX", -3, ALL_BUT_LAST, writes=True, timeout_parser=parse_trailing_timeout)
def bzpopmax(db: Database, args: Args) -> Reply:
    return _pop_first_nonempty(db, args, is_highest=True)


def _multi_pop(db: Database, args: Args, timeout_arg: bytes = b"0") -> Reply:
    key_count = parse_unsigned(args[0], "ERR numkeys should be greater than 0", 1)
    end = args[key_count + 1].upper() if len(args) > key_count + 1 else b""
    options = args[key_count + 2 :]
    if end not in (b"MIN", b"MAX") or (options and (len(options) == 1 or options[0].upper() != b"COUNT")):
        raise syntax_error()
    size = parse_unsigned(options[1], "ERR count should be greater than 0", 1) if options else 1
    if len(options) > 2:
        raise syntax_error()
    parse_timeout(timeout_arg)
    for name in args[1 : key_count + 1]:
        popped = _pop(db, name, size, is_highest=end == b"MAX")
        if popped:
            return [name, popped]
    return NULL_ARRAY


@command("ZMPOP", -4, KeySpec(numkeys_index=1), writes=True)
def zmpop(db: Database, args: Args) -> Reply:
    return _multi_pop(db, args)


@command("BZMPOP", -5, KeySpec(numkeys_index=2), writes=True, timeout_parser=lambda args: parse_timeout(args[1]))
def bzmpop(db: Database, args: Args) -> Reply:
    return _multi_pop(db, args[1:], args[0])


# --- union, intersection and difference -------------------------------------------------------------------------------
# Members of plain sets have a score of 1. Floating-point sums depend on the order of addition, so smaller sets are
# added first, as in Redis.

_SOURCES = KeySpec(numkeys_index=1)
_TARGET_AND_SOURCES = KeySpec(1, 1, numkeys_index=2)


class _Source:
    """An input set, whose scores are multiplied by `weight`."""

    __slots__ = ("_is_plain", "_key", "size", "weight")

    def __init__(self, key: Key | None) -> None:
        self._key = key
        self._is_plain = key is not None and key.kind == Kind.SET
        self.size = key.table.count if key is not None and self._is_plain else count(key)
        self.weight = 1.0

    def items(self) -> Iterator[tuple[bytes, float]]:
        if self._key is None:
            return
        if self._is_plain:
            for member, _ in self._key.table.items():
                yield member, self.weight
        else:
            for member, packed in scan_unordered(self._key):
                yield member, _nan_to_zero(self.weight * unpack(packed))

    def get(self, member: bytes) -> float | None:
        if self._key is not None and self._is_plain:
            return None if self._key.table.get(member) is None else self.weight
        score = get_score(self._key, member)
        return None if score is None else self.weight * score


def _nan_to_zero(score: float) -> float:
    """Replace NaN, which results from `inf * 0` or `inf - inf`, with 0."""
    return 0.0 if math.isnan(score) else score


def _sum(left: float, right: float) -> float:
    return _nan_to_zero(left + right)


_AGGREGATES: dict[bytes, Callable[[float, float], float]] = {b"SUM": _sum, b"MIN": min, b"MAX": max}


class _Query(Struct):
    """The parsed arguments of a set operation. `limit` is for ZINTERCARD, where 0 means no limit."""

    sources: list[_Source]
    aggregate: Callable[[float, float], float] = _sum
    with_scores: bool = False
    limit: int = 0


def _parse_query(db: Database, name: str, args: Args, *allowed: bytes) -> _Query:
    """Parse `numkeys key [key ...]`, followed by any of the `allowed` options. Raises `CommandError`."""
    key_count = parse_int(args[0])
    if key_count < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if key_count > len(args) - 1:
        raise syntax_error()
    keys = [db.find(key) for key in args[1 : key_count + 1]]
    if any(key is not None and key.kind not in (Kind.SET, Kind.SORTED_SET) for key in paced(keys, 1)):
        raise wrong_type()
    query = _Query([_Source(key) for key in paced(keys, 2)])
    options = iter(args[key_count + 1 :])
    for argument in options:
        option = argument.upper()
        if option not in allowed:
            raise syntax_error()
        if option == b"WITHSCORES":
            query.with_scores = True
            continue
        values = list(islice(options, key_count if option == b"WEIGHTS" else 1))
        if option == b"WEIGHTS" and len(values) == key_count:
            for source, value in zip(query.sources, values, strict=True):
                source.weight = parse_score(value, "ERR weight value is not a float")
        elif option == b"AGGREGATE" and values and values[0].upper() in _AGGREGATES:
            query.aggregate = _AGGREGATES[values[0].upper()]
        elif option == b"LIMIT" and values:
            query.limit = parse_unsigned(values[0], "ERR LIMIT can't be negative")
        else:
            raise syntax_error()
    return query


def _sources_by_size(query: _Query) -> list[_Source]:
    return sorted(query.sources, key=lambda source: source.size)


def _union(query: _Query) -> dict[bytes, float]:
    scores: dict[bytes, float] = {}
    for source in paced(_sources_by_size(query), 1):
        for member, score in source.items():
            old = scores.get(member)
            scores[member] = score if old is None else query.aggregate(old, score)
    return scores


def _intersection(query: _Query) -> Iterator[tuple[bytes, float]]:
    """Yield the members common to all sets, in O(size of the smallest set * number of sets)."""
    smallest, *others = _sources_by_size(query)
    for member, total in smallest.items():
        for other in others:
            score = other.get(member)
            if score is None:
                break
            total = query.aggregate(total, score)
        else:
            yield member, total


def _difference(db: Database, query: _Query) -> dict[bytes, float]:
    first, *others = query.sources
    remaining = dict(first.items())
    for other in db.shared.view.work.each(others, 2 + len(remaining) // DICT_SLOTS_PER_US):
        if other.size < len(remaining):
            excluded = [member for member, _ in other.items()]
        else:
            excluded = [member for member in remaining if other.get(member) is not None]
        for member in excluded:
            remaining.pop(member, None)
    return remaining


def _build_reply(db: Database, query: _Query, scores: dict[bytes, float]) -> Reply:
    ordered = db.shared.view.work.sorted([(score, member) for member, score in scores.items()])
    if query.with_scores:
        return Pairs([(member, score) for score, member in ordered])
    return [member for _, member in ordered]


def _store(db: Database, name: bytes, scores: dict[bytes, float], event: str) -> int:
    return store(db, name, [(member, pack(score)) for member, score in paced(scores.items(), 1)], event)


@command("ZUNION", -3, _SOURCES)
def zunion(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zunion", args, b"WEIGHTS", b"AGGREGATE", b"WITHSCORES")
    return _build_reply(db, query, _union(query))


@command("ZINTER", -3, _SOURCES)
def zinter(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zinter", args, b"WEIGHTS", b"AGGREGATE", b"WITHSCORES")
    return _build_reply(db, query, dict(_intersection(query)))


@command("ZDIFF", -3, _SOURCES)
def zdiff(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zdiff", args, b"WITHSCORES")
    return _build_reply(db, query, _difference(db, query))


@command("ZINTERCARD", -3, _SOURCES)
def zintercard(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zintercard", args, b"LIMIT")
    return sum(1 for _ in islice(_intersection(query), query.limit or None))


@command("ZUNIONSTORE", -4, _TARGET_AND_SOURCES, writes=True)
def zunionstore(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zunionstore", args[1:], b"WEIGHTS", b"AGGREGATE")
    return _store(db, args[0], _union(query), "zunionstore")


@command("ZINTERSTORE", -4, _TARGET_AND_SOURCES, writes=True)
def zinterstore(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zinterstore", args[1:], b"WEIGHTS", b"AGGREGATE")
    return _store(db, args[0], dict(_intersection(query)), "zinterstore")


@command("ZDIFFSTORE", -4, _TARGET_AND_SOURCES, writes=True)
def zdiffstore(db: Database, args: Args) -> Reply:
    query = _parse_query(db, "zdiffstore", args[1:])
    return _store(db, args[0], _difference(db, query), "zdiffstore")
