"""Generic commands, which work on keys of any type."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import islice

from kvstore.protocol.model import DATABASE_COUNT
from kvstore.redis.arguments.patterns import build_matcher, literal_prefix
from kvstore.redis.arguments.registry import ALL_KEYS, NO_KEYS, TWO_KEYS, Args, command
from kvstore.redis.arguments.scans import paginate, parse_scan_options
from kvstore.redis.arguments.times import parse_signed_deadline
from kvstore.redis.commands.streams import stream_groups
from kvstore.redis.protocol.errors import CommandError, no_such_key, syntax_error
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage import scores
from kvstore.redis.storage.database import KEY_NAME_BYTES_MAX, Database, Kind, key_too_long
from kvstore.redis.storage.view import TimeNotCommitted

TYPE_NAMES = {
    Kind.STRING: "string",
    Kind.HASH: "hash",
    Kind.LIST: "list",
    Kind.SET: "set",
    Kind.SORTED_SET: "zset",
    Kind.STREAM: "stream",
}
# Deleting this many keys blocks other writes for about 0.1 s.
FLUSH_BATCH_MAX = 5_000


@command("DEL", -2, ALL_KEYS, writes=True)
@command("UNLINK", -2, ALL_KEYS, writes=True)
def delete(db: Database, args: Args) -> Reply:
    count = 0
    for name in args:
        key = db.find(name)
        if key is not None:
            db.remove(key)
            db.notify("g", "del", name)
            count += 1
    return count


@command("EXISTS", -2, ALL_KEYS)
@command("TOUCH", -2, ALL_KEYS)
def exists(db: Database, args: Args) -> Reply:
    return sum(db.find(name) is not None for name in args)


@command("TYPE", 2)
def type_(db: Database, args: Args) -> Reply:
    key = db.find(args[0])
    return "none" if key is None else TYPE_NAMES[Kind(key.kind)]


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
    deadline_ms = parse_signed_deadline(db, command_name, unit_ms, args[1], is_relative=is_relative)
    key = db.find(args[0])
    if key is None:
        return 0
    current_ms = key.deadline_ms
    if (
        (b"NX" in options and current_ms)
        or (b"XX" in options and not current_ms)
        or (b"GT" in options and (not current_ms or deadline_ms <= current_ms))
        or (b"LT" in options and current_ms and deadline_ms >= current_ms)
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


def _get_deadline(db: Database, name: bytes) -> int:
    """Return the deadline of a key in milliseconds, -1 if it has none, or -2 if there is no key."""
    key = db.find(name)
    return -2 if key is None else key.deadline_ms or -1


@command("TTL", 2)
def ttl(db: Database, args: Args) -> Reply:
    deadline_ms = _get_deadline(db, args[0])
    return deadline_ms if deadline_ms < 0 else (deadline_ms - db.now_ms + 500) // 1000


@command("PTTL", 2)
def pttl(db: Database, args: Args) -> Reply:
    deadline_ms = _get_deadline(db, args[0])
    return deadline_ms if deadline_ms < 0 else deadline_ms - db.now_ms


@command("EXPIRETIME", 2)
def expiretime(db: Database, args: Args) -> Reply:
    deadline_ms = _get_deadline(db, args[0])
    return deadline_ms if deadline_ms < 0 else (deadline_ms + 500) // 1000


@command("PEXPIRETIME", 2)
def pexpiretime(db: Database, args: Args) -> Reply:
    return _get_deadline(db, args[0])


# --- renaming, copying and moving -------------------------------------------------------------------------------------


def _rename(db: Database, args: Args, *, overwrite: bool) -> bool:
    key = db.find(args[0])
    if key is None:
        raise no_such_key()
    if len(args[1]) > KEY_NAME_BYTES_MAX:
        raise key_too_long()
    existing = db.find(args[1])
    if existing is key:
        return overwrite
    if existing is not None:
        if not overwrite:
            return False
        db.remove(existing)
    db.rename(key, args[1])
    db.notify("g", "rename_from", args[0])
    db.notify("g", "rename_to", args[1])
    return True


@command("RENAME", 3, TWO_KEYS, writes=True)
def rename(db: Database, args: Args) -> Reply:
    _rename(db, args, overwrite=True)
    return "OK"


@command("RENAMENX", 3, TWO_KEYS, writes=True)
def renamenx(db: Database, args: Args) -> Reply:
    return int(_rename(db, args, overwrite=False))


@command("COPY", -3, TWO_KEYS, writes=True)
def copy(db: Database, args: Args) -> Reply:
    target = db
    overwrite = False
    options = iter(args[2:])
    for option in options:
        if option.upper() == b"REPLACE":
            overwrite = True
        elif option.upper() == b"DB" and (number := next(options, None)) is not None:
            target = db.shared.database(parse_database_number(number))
        else:
            raise syntax_error()
    if target is db and args[0] == args[1]:
        raise CommandError("ERR source and destination objects are the same")
    key = db.find(args[0])
    if key is None or (not overwrite and target.find(args[1]) is not None):
        return 0
    new_key = target.replace(args[1], key.kind)
    if key.kind == Kind.STRING:
        new_key.set_value(key.value)
    elif key.kind == Kind.SORTED_SET and key.table.was_cut:
        for member, packed in scores.scan(key):
            scores.put(new_key, member, packed)
    else:
        is_cut_stream = key.kind == Kind.STREAM and key.table.was_cut
        for name, value in stream_groups.live_members(db, key) if is_cut_stream else key.table.items():
            new_key.table.put(name, value)
    new_key.set_info(key.info)
    new_key.expire_at(key.deadline_ms)
    target.notify("g", "copy_to", args[1])
    target.finish_command()
    return 1


@command("MOVE", 3, writes=True)
def move(db: Database, args: Args) -> Reply:
    target = db.shared.database(parse_database_number(args[1]))
    if target is db:
        raise CommandError("ERR source and destination objects are the same")
    if not copy(db, (args[0], args[0], b"DB", args[1])):
        return 0
    return delete(db, args[:1])


@command("SELECT", 2, NO_KEYS)
def select(db: Database, args: Args) -> Reply:
    db.shared.selected = db.shared.database(parse_database_number(args[0]))
    return "OK"


def parse_database_number(text: bytes) -> int:
    number = parse_int(text)
    if not 0 <= number < DATABASE_COUNT:
        raise CommandError("ERR DB index is out of range")
    return number


# --- the whole keyspace -----------------------------------------------------------------------------------------------


@command("KEYS", 2, NO_KEYS)
def keys(db: Database, args: Args) -> Reply:
    matches = build_matcher(db.shared.view, args[0])
    prefix = literal_prefix(args[0])
    names = []
    for name in db.names(prefix):
        if not name.startswith(prefix):
            break
        if matches(name):
            names.append(name)
    return names


@command("SCAN", -2, NO_KEYS)
def scan(db: Database, args: Args) -> Reply:
    options = parse_scan_options(db.shared.view, args)
    page, cursor = paginate(db.names(options.start), options.count)
    names = [name for name in page if options.matches(name)]
    if options.kind:
        candidates = [db.find(name) for name in names]
        names = [
            key.name for key in candidates if key is not None and TYPE_NAMES[Kind(key.kind)].encode() == options.kind
        ]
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
    _check_flush_args(args)
    _flush([db])
    return "OK"


@command("FLUSHALL", -1, NO_KEYS, writes=True)
def flushall(db: Database, args: Args) -> Reply:
    _check_flush_args(args)
    _flush(_all_databases(db))
    return "OK"


@command("_FLUSHDB", 1, NO_KEYS, writes=True)
def flushdb_batch(db: Database, args: Args) -> Reply:
    """Delete a batch of keys. Return 1 if more may remain, in which case the gateway repeats the command."""
    return int(_flush([db], FLUSH_BATCH_MAX))


@command("_FLUSHALL", 1, NO_KEYS, writes=True)
def flushall_batch(db: Database, args: Args) -> Reply:
    return int(_flush(_all_databases(db), FLUSH_BATCH_MAX))


def _check_flush_args(args: Args) -> None:
    if len(args) > 1 or (args and args[0].upper() not in (b"ASYNC", b"SYNC")):
        raise syntax_error()


def _all_databases(db: Database) -> list[Database]:
    return [db.shared.database(number) for number in range(DATABASE_COUNT)]


def _flush(databases: Sequence[Database], limit: int = sys.maxsize) -> bool:
    """Delete up to `limit` keys, and return whether more may remain."""
    is_batched = limit <= FLUSH_BATCH_MAX
    for db in databases:
        sizes = ((key.name, len(key.name) + len(key.value)) for key in db.scan())
        batch, has_more = db.shared.take_batch(sizes, limit, lambda item: item[1] if is_batched else 0)
        names = [name for name, _ in batch]
        for name in names:
            key = db.find(name)
            if key is not None:
                db.remove(key)
        limit = 0 if has_more else limit - len(names)
    return not limit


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
