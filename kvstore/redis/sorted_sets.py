"""The commands of sorted sets that work on single members. `scores.py` describes the layout."""

from __future__ import annotations

import math
from collections.abc import Set
from itertools import islice

from kvstore.protocol.model import INT64_MAX
from kvstore.redis.database import Database, Kind
from kvstore.redis.errors import CommandError, syntax_error
from kvstore.redis.numbers import random_count, write_real
from kvstore.redis.registry import Args, command
from kvstore.redis.reply import Pairs, Reply
from kvstore.redis.scans import cut, page
from kvstore.redis.scores import MEMBER, count, pack, put, read_score, remove, scan, score_of, unpack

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
    if options >= {b"NX", b"XX"}:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"NX", b"GT", b"LT"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options:
        if len(scores) > 1:
            raise CommandError("ERR INCR option supports a single increment-element pair")
        return _increase(db, args[0], members[0], read_score(scores[0]), options)
    packed = [pack(read_score(score)) for score in scores]
    key = db.make(args[0], Kind.SORTED_SET)
    added = changed = 0
    for member, new in zip(members, packed, strict=True):
        old = key.table.get(MEMBER + member)
        if new != old and not _is_refused(options, old, new):
            put(key, member, new, old)
            added += old is None
            changed += 1
    if changed:
        db.notify("z", "zadd", args[0])
    return changed if b"CH" in options else added


def _is_refused(options: Set[bytes], old: bytes | None, new: bytes) -> bool:
    """Return whether the options of ZADD do not allow this change of a score."""
    if old is None:
        return b"XX" in options
    return b"NX" in options or (b"GT" in options and new <= old) or (b"LT" in options and new >= old)


@command("ZINCRBY", 4, writes=True)
def zincrby(db: Database, args: Args) -> Reply:
    return _increase(db, args[0], args[2], read_score(args[1]), frozenset())


def _increase(db: Database, name: bytes, member: bytes, increment: float, options: Set[bytes]) -> float | None:
    """Add to the score of a member, and return the sum. Returns None if the options do not allow it."""
    key = db.make(name, Kind.SORTED_SET)
    old = key.table.get(MEMBER + member)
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


@command("ZREM", -3, writes=True)
def zrem(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.SORTED_SET)
    removed = 0 if key is None else sum([remove(key, member) for member in args[1:]])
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
        return None if key is None else key.table.choose(db.shared.random(), MEMBER)[0][len(MEMBER) :]
    wanted, with_scores = random_count(args[1]), len(args) > 2
    if len(args) > 3 or (with_scores and args[2].upper() != b"WITHSCORES"):
        raise syntax_error()
    if with_scores and abs(wanted) > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    key = db.find(args[0], Kind.SORTED_SET)
    found = [] if key is None else key.table.choose_many(wanted, db.shared.random, MEMBER)
    chosen = db.shared.view.work.each(found, 2)
    if with_scores:
        return Pairs([(name[len(MEMBER) :], unpack(packed)) for name, packed in chosen])
    return [name[len(MEMBER) :] for name, _ in chosen]


@command("ZSCAN", -3)
def zscan(db: Database, args: Args) -> Reply:
    # A wrong cursor is the first error. Wrong options are an error only if the key is there.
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
        # The order of names does not change with the scores. So each member that stays is in some page.
        members = key.table.scan(max(wanted.start, MEMBER))
        page_of = dict(islice(members, wanted.count + 1))
        names, cursor = cut(page_of, wanted.count)
        found = {name[len(MEMBER) :]: page_of[name] for name in names}
    fitting = [member for member in found if wanted.fits(member)]
    return [cursor, [part for member in fitting for part in (member, write_real(unpack(found[member])))]]
