"""Set commands. The key's table maps each member to an empty value."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from kvstore.redis.arguments.registry import ALL_KEYS, TWO_KEYS, Args, KeySpec, command
from kvstore.redis.commands.hashes import scan_members
from kvstore.redis.commands.keys import delete
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import parse_sample_count, parse_unsigned
from kvstore.redis.protocol.reply import Members, Reply
from kvstore.redis.storage.database import Database, Kind
from kvstore.redis.storage.table import DICT_SLOTS_PER_US, Table


def _find_table(db: Database, name: bytes) -> Table | None:
    key = db.find(name, Kind.SET)
    return None if key is None else key.table


@command("SADD", -3, writes=True)
def sadd(db: Database, args: Args) -> Reply:
    table = db.get_or_create(args[0], Kind.SET).table
    count = sum([_add(table, member) for member in args[1:]])
    if count:
        db.notify("s", "sadd", args[0])
    return count


def _add(table: Table, member: bytes) -> bool:
    """Add a member and return whether it is new. An existing member is not rewritten, so WATCH is not triggered."""
    return table.get(member) is None and table.put(member, b"")


@command("SREM", -3, writes=True)
def srem(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    count = 0 if table is None else sum([table.delete(member) for member in args[1:]])
    if count:
        db.notify("s", "srem", args[0])
    return count


@command("SCARD", 2)
def scard(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return 0 if table is None else table.count


@command("SISMEMBER", 3)
def sismember(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return int(table is not None and table.get(args[1]) is not None)


@command("SMISMEMBER", -3)
def smismember(db: Database, args: Args) -> Reply:
    table = _find_table(db, args[0])
    return [int(table is not None and table.get(member) is not None) for member in args[1:]]


@command("SMEMBERS", 2)
def smembers(db: Database, args: Args) -> Reply:
    return Members(_union(db, args))


@command("SSCAN", -3)
def sscan(db: Database, args: Args) -> Reply:
    cursor, members = scan_members(db, args, Kind.SET)
    return [cursor, [member for member, _ in members]]


@command("SMOVE", 4, TWO_KEYS, writes=True)
def smove(db: Database, args: Args) -> Reply:
    source_name, target_name, member = args
    source = _find_table(db, source_name)
    if source is None:
        return 0
    target = db.get_or_create(target_name, Kind.SET).table
    is_member = source.get(member) is not None
    if source is target or not is_member:
        return int(is_member)
    source.delete(member)
    db.notify("s", "srem", source_name)
    if not source.count:
        delete(db, (source_name,))  # delete it now, because Redis emits `del` before `sadd`
    if _add(target, member):
        db.notify("s", "sadd", target_name)
    return 1


@command("SRANDMEMBER", -2)
def srandmember(db: Database, args: Args) -> Reply:
    if len(args) > 2:
        raise syntax_error()
    if len(args) == 1:
        table = _find_table(db, args[0])
        return None if table is None else table.choose(db.shared.random())[0]
    count = parse_sample_count(args[1])
    table = _find_table(db, args[0])
    return [] if table is None else [member for member, _ in table.choose_many(count, db.shared.random)]


@command("SPOP", -2, writes=True)
def spop(db: Database, args: Args) -> Reply:
    if len(args) > 2:
        raise syntax_error()
    if len(args) == 2:
        return _pop_many(db, args[0], parse_unsigned(args[1], "ERR value is out of range, must be positive"))
    table = _find_table(db, args[0])
    if table is None:
        return None
    member, _ = table.choose(db.shared.random())
    table.delete(member)
    db.notify("s", "spop", args[0])
    return member


def _pop_many(db: Database, name: bytes, count: int) -> Members:
    table = _find_table(db, name)
    if table is None or not count:
        return Members()
    members = Members(member for member, _ in table.choose_many(count, db.shared.random))
    db.notify("s", "spop", name)
    if len(members) == table.count:
        delete(db, (name,))  # cheaper than deleting each member
    else:
        for member in members:
            table.delete(member)
    return members


def _union(db: Database, names: Args) -> Iterable[bytes]:
    tables = [_find_table(db, name) for name in names]
    return dict.fromkeys(member for table in tables if table is not None for member, _ in table.items())


def _intersection(db: Database, names: Args) -> Iterator[bytes]:
    """Yield the members common to all sets, in O(size of the smallest set * number of sets)."""
    sources = [_find_table(db, name) for name in names]
    tables = sorted((table for table in sources if table is not None), key=lambda table: table.count)
    if len(tables) == len(sources):
        smallest, *others = tables
        for member, _ in smallest.items():
            if all(table.get(member) is not None for table in others):
                yield member


def _difference(db: Database, names: Args) -> Iterable[bytes]:
    first, *others = [_find_table(db, name) for name in names]
    remaining = {} if first is None else dict(first.items())
    for table in db.shared.view.work.each(others, 1 + len(remaining) // DICT_SLOTS_PER_US):
        if table is None:
            continue
        if table.count < len(remaining):
            excluded = [member for member, _ in table.items()]
        else:
            excluded = [member for member in remaining if table.get(member) is not None]
        for member in excluded:
            remaining.pop(member, None)
    return remaining


def _store(db: Database, event: str, name: bytes, members: Iterable[bytes]) -> int:
    """Replace the key, whatever its type, with a set of `members`. Return their count."""
    result = list(members)  # read them first, because the destination may also be a source
    if not result:
        delete(db, (name,))
        return 0
    table = db.replace(name, Kind.SET).table
    for member in result:
        table.put(member, b"")
    db.notify("s", event, name)
    return len(result)


@command("SUNION", -2, ALL_KEYS)
def sunion(db: Database, args: Args) -> Reply:
    return Members(_union(db, args))


@command("SINTER", -2, ALL_KEYS)
def sinter(db: Database, args: Args) -> Reply:
    return Members(_intersection(db, args))


@command("SDIFF", -2, ALL_KEYS)
def sdiff(db: Database, args: Args) -> Reply:
    return Members(_difference(db, args))


@command("SUNIONSTORE", -3, ALL_KEYS, writes=True)
def sunionstore(db: Database, args: Args) -> Reply:
    return _store(db, "sunionstore", args[0], _union(db, args[1:]))


@command("SINTERSTORE", -3, ALL_KEYS, writes=True)
def sinterstore(db: Database, args: Args) -> Reply:
    return _store(db, "sinterstore", args[0], _intersection(db, args[1:]))


@command("SDIFFSTORE", -3, ALL_KEYS, writes=True)
def sdiffstore(db: Database, args: Args) -> Reply:
    return _store(db, "sdiffstore", args[0], _difference(db, args[1:]))


@command("SINTERCARD", -3, KeySpec(numkeys_index=1))
def sintercard(db: Database, args: Args) -> Reply:
    count = parse_unsigned(args[0], "ERR numkeys should be greater than 0", 1)
    if count > len(args) - 1:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    limit = 0
    options = iter(args[1 + count :])
    for option in options:
        value = next(options, None)
        if option.upper() != b"LIMIT" or value is None:
            raise syntax_error()
        limit = parse_unsigned(value, "ERR LIMIT can't be negative")
    return sum(1 for _ in islice(_intersection(db, args[1 : 1 + count]), limit or None))
