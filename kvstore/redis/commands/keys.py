"""Generic commands, which work on keys of any type."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import islice

from kvstore.protocol.model import DATABASES
from kvstore.redis.arguments.patterns import literal_start, matcher
from kvstore.redis.arguments.registry import ALL, NO_KEYS, TWO, Args, command
from kvstore.redis.arguments.scans import cut, page
from kvstore.redis.arguments.times import deadline_or_past
from kvstore.redis.commands.streams import stream_groups
from kvstore.redis.protocol.errors import CommandError, no_such_key, syntax_error
from kvstore.redis.protocol.numbers import integer
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage import scores
from kvstore.redis.storage.database import KEY_NAME_BYTES_MAX, Database, Kind, key_too_long
from kvstore.redis.storage.view import TimeNotCommitted

NAMES = {
    Kind.STRING: "string",
    Kind.HASH: "hash",
    Kind.LIST: "list",
    Kind.SET: "set",
    Kind.SORTED_SET: "zset",
    Kind.STREAM: "stream",
}
# Deleting this many keys blocks other writes for about 0.1 s.
FLUSHED_MAX = 5_000


@command("DEL", -2, ALL, writes=True)
@command("UNLINK", -2, ALL, writes=True)
def delete(db: Database, args: Args) -> Reply:
    count = 0
    for name in args:
        key = db.find(name)
        if key is not None:
            db.remove(key)
            db.notify("g", "del", name)
            count += 1
    return count


@command("EXISTS", -2, ALL)
@command("TOUCH", -2, ALL)
def exists(db: Database, args: Args) -> Reply:
    return sum(db.find(name) is not None for name in args)


@command("TYPE", 2)
def type_(db: Database, args: Args) -> Reply:
    key = db.find(args[0])
    return "none" if key is None else NAMES[Kind(key.kind)]


# --- expiry -----------------------------------------------------------------------------------------------------------


def _expire(db: Database, command_name: str, args: Args, unit_ms: int, *, is_relative: bool) -> int:
    options = set()
    for option in args[2:]:
        if option.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {option.decode(errors='replace')}")
        options.add(option.upper())
    if b"NX" in options and len(options) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    deadline_ms = deadline_or_past(db, command_name, unit_ms, args[1], is_relative=is_relative)
    key = db.find(args[0])
    if key is None:
        return 0
    present = key.deadline_ms
    if (
        (b"NX" in options and present)
        or (b"XX" in options and not present)
        or (b"GT" in options and (not present or deadline_ms <= present))
        or (b"LT" in options and present and deadline_ms >= present)
    ):
        return 0
    if deadline_ms <= db.now_ms:
        db.remove(key)
        db.notify("g", "del", args[0])
    else:
        key.expire_at(deadline_ms)
        db.notify("g", "expire", args[0])
    return 1


@command("EXPIRE", -3, writes=True)
def expire(db: Database, args: Args) -> Reply:
    return _expire(db, "expire", args, 1000, is_relative=True)


@command("PEXPIRE", -3, writes=True)
def pexpire(db: Database, args: Args) -> Reply:
    return _expire(db, "pexpire", args, 1, is_relative=True)


@command("EXPIREAT", -3, writes=True)
def expireat(db: Database, args: Args) -> Reply:
    return _expire(db, "expireat", args, 1000, is_relative=False)


@command("PEXPIREAT", -3, writes=True)
def pexpireat(db: Database, args: Args) -> Reply:
    return _expire(db, "pexpireat", args, 1, is_relative=False)


@command("PERSIST", 2, writes=True)
def persist(db: Database, args: Args) -> Reply:
    key = db.find(args[0])
    if key is None or not key.deadline_ms:
        return 0
    key.expire_at(0)
    db.notify("g", "persist", args[0])
    return 1


def _deadline(db: Database, name: bytes) -> int:
    """Return the deadline of a key in milliseconds, -1 if it has none, or -2 if there is no key."""
    key = db.find(name)
    return -2 if key is None else key.deadline_ms or -1


@command("TTL", 2)
def ttl(db: Database, args: Args) -> Reply:
    deadline_ms = _deadline(db, args[0])
    return deadline_ms if deadline_ms < 0 else (deadline_ms - db.now_ms + 500) // 1000


@command("PTTL", 2)
def pttl(db: Database, args: Args) -> Reply:
    deadline_ms = _deadline(db, args[0])
    return deadline_ms if deadline_ms < 0 else deadline_ms - db.now_ms


@command("EXPIRETIME", 2)
def expiretime(db: Database, args: Args) -> Reply:
    deadline_ms = _deadline(db, args[0])
    return deadline_ms if deadline_ms < 0 else (deadline_ms + 500) // 1000


@command("PEXPIRETIME", 2)
def pexpiretime(db: Database, args: Args) -> Reply:
    return _deadline(db, args[0])


# --- renaming, copying and moving -------------------------------------------------------------------------------------


def _rename(db: Database, args: Args, *, replaces: bool) -> bool:
    key = db.find(args[0])
    if key is None:
        raise no_such_key()
    if len(args[1]) > KEY_NAME_BYTES_MAX:
        raise key_too_long()
    other = db.find(args[1])
    if other is key:
        return replaces
    if other is not None:
        if not replaces:
            return False
        db.remove(other)
    db.rename(key, args[1])
    db.notify("g", "rename_from", args[0])
    db.notify("g", "rename_to", args[1])
    return True


@command("RENAME", 3, TWO, writes=True)
def rename(db: Database, args: Args) -> Reply:
    _rename(db, args, replaces=True)
    return "OK"


@command("RENAMENX", 3, TWO, writes=True)
def renamenx(db: Database, args: Args) -> Reply:
    return int(_rename(db, args, replaces=False))


@command("COPY", -3, TWO, writes=True)
def copy(db: Database, args: Args) -> Reply:
    target, replaces = db, False
    options = iter(args[2:])
    for option in options:
        if option.upper() == b"REPLACE":
            replaces = True
        elif option.upper() == b"DB" and (number := next(options, None)) is not None:
            target = db.shared.database(database_number(number))
        else:
            raise syntax_error()
    if target is db and args[0] == args[1]:
        raise CommandError("ERR source and destination objects are the same")
    key = db.find(args[0])
    if key is None or (not replaces and target.find(args[1]) is not None):
        return 0
    made = target.replace(args[1], key.kind)
    if key.kind == Kind.STRING:
        made.set_value(key.value)
    elif key.kind == Kind.SORTED_SET and key.table.was_cut:
        for member, packed in scores.scan(key):
            scores.put(made, member, packed)
    else:
        is_cut_stream = key.kind == Kind.STREAM and key.table.was_cut
        for name, value in stream_groups.members(db, key) if is_cut_stream else key.table.items():
            made.table.put(name, value)
    made.set_info(key.info)
    made.expire_at(key.deadline_ms)
    target.notify("g", "copy_to", args[1])
    target.settle()
    return 1


@command("MOVE", 3, writes=True)
def move(db: Database, args: Args) -> Reply:
    target = db.shared.database(database_number(args[1]))
    if target is db:
        raise CommandError("ERR source and destination objects are the same")
    if not copy(db, (args[0], args[0], b"DB", args[1])):
        return 0
    return delete(db, args[:1])


@command("SELECT", 2, NO_KEYS)
def select(db: Database, args: Args) -> Reply:
    db.shared.selected = db.shared.database(database_number(args[0]))
    return "OK"


def database_number(text: bytes) -> int:
    """Parse a database number. Raises `CommandError` unless it is between 0 and 15."""
    number = integer(text)
    if not 0 <= number < DATABASES:
        raise CommandError("ERR DB index is out of range")
    return number


# --- the whole keyspace -----------------------------------------------------------------------------------------------


@command("KEYS", 2, NO_KEYS)
def keys(db: Database, args: Args) -> Reply:
    fits = matcher(db.shared.view, args[0])
    start = literal_start(args[0])
    found = []
    for name in db.names(start):
        if not name.startswith(start):
            break
        if fits(name):
            found.append(name)
    return found


@command("SCAN", -2, NO_KEYS)
def scan(db: Database, args: Args) -> Reply:
    wanted = page(db.shared.view, args)
    found, cursor = cut(db.names(wanted.start), wanted.count)
    names = [name for name in found if wanted.fits(name)]
    if wanted.kind:
        kinds = [db.find(name) for name in names]
        names = [key.name for key in kinds if key is not None and NAMES[Kind(key.kind)].encode() == wanted.kind]
    return [cursor, names]


@command("DBSIZE", 1, NO_KEYS)
def dbsize(db: Database, args: Args) -> Reply:
    if db.shared.count_keys is None:
        return sum(1 for _ in db.scan())
    db.save()
    return db.shared.count_keys(db.number)


@command("RANDOMKEY", 1, NO_KEYS)
def randomkey(db: Database, args: Args) -> Reply:
    names = [key.name for key in islice(db.scan(), 1000)]
    return names[int(db.shared.random() * len(names))] if names else None


@command("FLUSHDB", -1, NO_KEYS, writes=True)
def flushdb(db: Database, args: Args) -> Reply:
    _check_flush(args)
    _flush([db])
    return "OK"


@command("FLUSHALL", -1, NO_KEYS, writes=True)
def flushall(db: Database, args: Args) -> Reply:
    _check_flush(args)
    _flush(_all(db))
    return "OK"


@command("_FLUSHDB", 1, NO_KEYS, writes=True)
def flush_some(db: Database, args: Args) -> Reply:
    """Delete a batch of keys. Return 1 if more may remain, in which case the gateway repeats the command."""
    return int(_flush([db], FLUSHED_MAX))


@command("_FLUSHALL", 1, NO_KEYS, writes=True)
def flush_some_of_all(db: Database, args: Args) -> Reply:
    return int(_flush(_all(db), FLUSHED_MAX))


def _check_flush(args: Args) -> None:
    if len(args) > 1 or (args and args[0].upper() not in (b"ASYNC", b"SYNC")):
        raise syntax_error()


def _all(db: Database) -> list[Database]:
    return [db.shared.database(number) for number in range(DATABASES)]


def _flush(databases: Sequence[Database], most: int = sys.maxsize) -> bool:
    """Delete up to `limit` keys, and return whether more may remain."""
    is_part = most <= FLUSHED_MAX
    for db in databases:
        sizes = ((key.name, len(key.name) + len(key.value)) for key in db.scan())
        part, has_more = db.shared.portion(sizes, most, lambda one: one[1] if is_part else 0)
        found = [name for name, _ in part]
        for name in found:
            key = db.find(name)
            if key is not None:
                db.remove(key)
        most = 0 if has_more else most - len(found)
    return not most


@command("TIME", 1, NO_KEYS)
def time(db: Database, args: Args) -> Reply:
    shared = db.shared
    if db.now_ms > shared.committed_ms or not shared.is_time_logged:
        raise TimeNotCommitted  # otherwise another node, or the next leader, could report an earlier time
    # Rate limiters use timestamps as set members, so calls within one entry or batch get distinct microseconds.
    work = shared.view.work
    microseconds = min(work.clock_reads, 999)
    work.clock_reads += 1
    seconds, milliseconds = divmod(db.now_ms, 1000)
    return [b"%d" % seconds, b"%d" % (1000 * milliseconds + microseconds)]
