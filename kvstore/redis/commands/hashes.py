"""Hash commands. The key's table maps each field to its value."""

from __future__ import annotations

import math
from itertools import islice

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from kvstore.redis.arguments.registry import Args, command
from kvstore.redis.arguments.scans import paginate, parse_scan_options
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_arity
from kvstore.redis.protocol.numbers import decimal_sum, parse_float, parse_int, parse_sample_count
from kvstore.redis.protocol.reply import Pairs, Reply
from kvstore.redis.storage.database import Database, Kind
from kvstore.redis.storage.table import Table


def _find_table(db: Database, name: bytes) -> Table | None:
    key = db.find(name, Kind.HASH)
    return None if key is None else key.table


@command("HGET", 3)
def hget(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return None if table is None else table.get(args[1])


@command("HMGET", -3)
def hmget(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return [None if table is None else table.get(field) for field in args[1:]]


@command("HGETALL", 2)
def hgetall(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return {} if table is None else dict(table.items())


@command("HKEYS", 2)
def hkeys(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return [] if table is None else [field for field, _ in table.items()]


@command("HVALS", 2)
def hvals(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return [] if table is None else [value for _, value in table.items()]


@command("HLEN", 2)
def hlen(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return 0 if table is None else table.count


@command("HSTRLEN", 3)
def hstrlen(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return 0 if table is None else len(table.get(args[1]) or b"")


@command("HEXISTS", 3)
def hexists(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return int(table is not None and table.get(args[1]) is not None)


@command("HRANDFIELD", -2)
def hrandfield(db: Database, args: Args) -> Reply:
    if len(args) == 1:
        table = _find_table(db, args[0])
        return None if table is None else table.choose(db.shared.random())[0]
    count = parse_sample_count(args[1])
    with_values = len(args) > 2
    if len(args) > 3 or (with_values and args[2].upper() != b"WITHVALUES"):
        raise syntax_error()
    if with_values and abs(count) > INT64_MAX // 2:
        raise CommandError("ERR value is out of range")
    table = _find_table(db, args[0])
    sample = [] if table is None else table.choose_many(count, db.shared.random)
    return Pairs(sample) if with_values else [field for field, _ in sample]


@command("HSCAN", -3)
def hscan(db: Database, args: Args) -> Reply:
    cursor, members = scan_members(db, args, Kind.HASH)
    return [cursor, [part for member in members for part in member]]


def scan_members(db: Database, args: Args, kind: Kind) -> tuple[bytes, list[tuple[bytes, bytes]]]:
    """Scan one page of a hash or set, and return the next cursor and the (name, value) pairs."""
    # As in Redis, validate the cursor first, and the options only if the key exists.
    parse_scan_options(db.shared.view, args[1:2])
    key = db.find(args[0], kind)
    if key is None:
        return b"0", []
    options = parse_scan_options(db.shared.view, args[1:])
    if options.kind:
        raise syntax_error()
    if key.table.is_small:
        members = dict(key.table.items())
        cursor = b"0"
        names = list(members)
    else:
        members = dict(islice(key.table.scan(options.start), options.count + 1))
        names, cursor = paginate(members, options.count)
    return cursor, [(name, members[name]) for name in names if options.matches(name)]


def _set_fields(db: Database, command_name: str, args: Args) -> int:
    """Set fields, and return how many of them are new."""
    if not len(args) % 2:
        raise wrong_arity(command_name)
    table = db.get_or_create(args[0], Kind.HASH).table
    count = 0
    for index in range(1, len(args), 2):
        count += table.put(args[index], args[index + 1])
    db.notify("h", "hset", args[0])
    return count


@command("HSET", -4, writes=True)
def hset(db: Database, args: Args) -> Reply:
    return _set_fields(db, "hset", args)


@command("HMSET", -4, writes=True)
def hmset(db: Database, args: Args) -> Reply:
    _set_fields(db, "hmset", args)
    return "OK"


@command("HSETNX", 4, writes=True)
def hsetnx(db: Database, args: Args) -> Reply:
    table = db.get_or_create(args[0], Kind.HASH).table
    if table.get(args[1]) is not None:
        return 0
    table.put(args[1], args[2])
    db.notify("h", "hset", args[0])
    return 1


@command("HDEL", -3, writes=True)
def hdel(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    count = 0 if table is None else sum([table.delete(field) for field in args[1:]])
    if count:
        db.notify("h", "hdel", args[0])
    return count


@command("HINCRBY", 4, writes=True)
def hincrby(db: Database, args: Args) -> Reply:
    increment = parse_int(args[2])
    table = db.get_or_create(args[0], Kind.HASH).table
    old = table.get(args[1])
    try:
        total = increment if old is None else parse_int(old) + increment
    except CommandError:
        raise CommandError("ERR hash value is not an integer") from None
    if not INT64_MIN <= total <= INT64_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    table.put(args[1], b"%d" % total)
    db.notify("h", "hincrby", args[0])
    return total


@command("HINCRBYFLOAT", 4, writes=True)
def hincrbyfloat(db: Database, args: Args) -> Reply:
    if math.isinf(parse_float(args[2])):
        raise CommandError("ERR value is NaN or Infinity")
    table = db.get_or_create(args[0], Kind.HASH).table
    old = table.get(args[1])
    if old is None:
        old = b"0"
    parse_float(old, "ERR hash value is not a float")
    total = decimal_sum(old, args[2])
    table.put(args[1], total)
    db.notify("h", "hincrbyfloat", args[0])
    return total
