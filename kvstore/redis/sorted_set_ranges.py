"""The commands for ranges of a sorted set: by rank, by score, or by the bytes of the members.

Redis finds ranges of members only if all scores are the same, and says that the result is not specified otherwise. Here
the result is right for all scores.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from kvstore.protocol.model import INT64_MAX
from kvstore.redis.database import Database, Key, Kind
from kvstore.redis.errors import CommandError, syntax_error
from kvstore.redis.numbers import integer, real
from kvstore.redis.registry import TWO, Args, command
from kvstore.redis.reply import Pairs, Reply
from kvstore.redis.scores import (
    MEMBER,
    SCORE,
    Scored,
    count,
    count_between,
    pack,
    pop,
    ranked,
    remove,
    remove_run,
    scan,
    span,
    store,
    unpack,
)

_Ends = tuple[bytes, bytes]
_Select = Callable[[Key], Iterable[Scored]]
_RANK, _SCORE, _LEX = b"", b"BYSCORE", b"BYLEX"
_AFTER_MEMBERS = b"u"


# --- the ends of a range ----------------------------------------------------------------------------------------------


def _score_ends(low: bytes, high: bytes) -> _Ends:
    """Return the names `[start, end)` of the members with a score from `low` to `high`. A score after `(` is left out.

    Raises `CommandError`.
    """
    start, end = _score(low), _score(high)
    return SCORE + (_next(start) if low[:1] == b"(" else start), SCORE + (end if high[:1] == b"(" else _next(end))


def _score(text: bytes) -> bytes:
    number = text.removeprefix(b"(").lstrip() or b"0"  # Redis also reads nothing as 0
    return pack(real(number, "ERR min or max is not a float"))


def _next(packed: bytes) -> bytes:
    return (int.from_bytes(packed, "big") + 1).to_bytes(8, "big")


def _member_ends(low: bytes, high: bytes) -> _Ends:
    """Return the names `[start, end)` of the members from `low` to `high`. Before each of these is `[`, or `(` to leave
    it out. `-` alone is before all members, and `+` is after them. Raises `CommandError`."""
    return _member(low, b"("), _member(high, b"[")


def _member(text: bytes, after: bytes) -> bytes:
    """Return the name at one end of a range. If the text begins with `after`, it is the one after the member."""
    if text == b"-":
        return MEMBER
    if text == b"+":
        return _AFTER_MEMBERS
    if text[:1] not in (b"(", b"["):
        raise CommandError("ERR min or max not valid string range item")
    return MEMBER + text[1:] + (b"\0" if text[:1] == after else b"")


_ALL_SCORES = _score_ends(b"-inf", b"inf")
_ALL_MEMBERS = _member_ends(b"-", b"+")


def _scan_members(key: Key, ends: _Ends, *, reverse: bool = False) -> Iterator[Scored]:
    return ((name[len(MEMBER) :], packed) for name, packed in key.table.scan(*ends, reverse))


# --- reading ----------------------------------------------------------------------------------------------------------


def _selection(args: Args, by: bytes, *, reverse: bool, is_open: bool, stores: bool = False) -> tuple[_Select, bool]:
    """Return the function that finds the members, and whether the client asks for their scores.

    `args` are the ends of the range and the options. If `is_open`, options may change `by` and `reverse`. Raises
    `CommandError`.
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
        return lambda key: _cut(scan(key, *ends, reverse=reverse), skipped, limit), with_scores
    ends = _member_ends(low, high)
    return lambda key: _cut(_scan_members(key, ends, reverse=reverse), skipped, limit), with_scores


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
    return count(key) if key is None or ends == _ALL_MEMBERS else key.table.count_between(*ends)


def _rank(db: Database, args: Args, *, reverse: bool) -> int | None:
    key = db.find(args[0], Kind.SORTED_SET)
    packed = None if key is None else key.table.get(MEMBER + args[1])
    if key is None or packed is None:
        return None
    name = SCORE + packed + args[1]
    return count_between(key, start=name) - 1 if reverse else count_between(key, end=name)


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
    if not start or stop == count(key):
        return len(pop(db, key, stop - start, "zremrangebyrank", is_highest=start > 0))
    remove_run(db, key, list(ranked(key, start, stop)), "zremrangebyrank")
    return stop - start


@command("ZREMRANGEBYSCORE", 4, writes=True)
def zremrangebyscore(db: Database, args: Args) -> Reply:
    ends = _score_ends(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    run = [] if key is None else list(scan(key, *ends))
    if key is not None and run:
        remove_run(db, key, run, "zremrangebyscore")
    return len(run)


@command("ZREMRANGEBYLEX", 4, writes=True)
def zremrangebylex(db: Database, args: Args) -> Reply:
    ends = _member_ends(args[1], args[2])
    key = db.find(args[0], Kind.SORTED_SET)
    found = [] if key is None else list(_scan_members(key, ends))
    if key is not None and found:
        db.notify("z", "zremrangebylex", args[0])
        for member, _ in found:
            remove(key, member)
    return len(found)
