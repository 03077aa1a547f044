"""The introspection commands OBJECT and MEMORY."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from kvstore.redis.arguments.registry import Args, CommandHandler, KeySpec, command, find_subcommand
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.database import Database, Key, Kind

# The approximate storage overhead per record, excluding its name and value.
_RECORD_OVERHEAD_BYTES = 64
_DEFAULT_SAMPLES = 5


def _frequency(key: Key) -> Reply:
    raise CommandError(
        "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching "
        "between policies at runtime LRU and LFU data will take some time to adjust."
    )


def _encoding(key: Key) -> bytes:
    """Return the encoding that Redis would report for the key, which some applications check."""
    if key.kind == Kind.STRING:
        try:
            parse_int(key.value)
        except CommandError:
            return b"embstr" if len(key.value) <= 44 else b"raw"
        return b"int"
    if key.kind == Kind.STREAM:
        return b"stream"
    if key.kind == Kind.LIST:
        return b"quicklist"
    if key.table.is_small:
        return b"listpack"
    return b"skiplist" if key.kind == Kind.SORTED_SET else b"hashtable"


def _key_subcommand(describe: Callable[[Key], Reply]) -> tuple[int, CommandHandler]:

    def run(db: Database, args: Args) -> Reply:
        key = db.find(args[1])
        return None if key is None else describe(key)

    return 3, run


_OBJECT_SUBCOMMANDS = {
    b"ENCODING": _key_subcommand(_encoding),
    b"FREQ": _key_subcommand(_frequency),
    b"IDLETIME": _key_subcommand(lambda key: 0),
    b"REFCOUNT": _key_subcommand(lambda key: 1),
}


@command("OBJECT", -2, KeySpec(2, 2))
def object_(db: Database, args: Args) -> Reply:
    return find_subcommand("OBJECT", args, _OBJECT_SUBCOMMANDS)(db, args)


@command("MEMORY", -2, KeySpec(2, 2))
def memory(db: Database, args: Args) -> Reply:
    return find_subcommand("MEMORY", args, {b"USAGE": (-3, _memory_usage)})(db, args)


def _memory_usage(db: Database, args: Args) -> Reply:
    """Estimate the key's size on each node, in bytes."""
    samples = _DEFAULT_SAMPLES
    options = args[2:]
    if options:
        if len(options) != 2 or options[0].upper() != b"SAMPLES":
            raise syntax_error()
        samples = parse_int(options[1])
        if samples < 0:
            raise syntax_error()
    key = db.find(args[1])
    if key is None:
        return None
    size_bytes = _RECORD_OVERHEAD_BYTES + len(key.name) + len(key.value)
    count = key.table.count
    if count:
        record_bytes = 0 if key.table.is_small else _RECORD_OVERHEAD_BYTES
        sizes = [record_bytes + len(name) + len(value) for name, value in islice(key.table.scan(), samples or None)]
        size_bytes += sum(sizes) * count // len(sizes)
    return size_bytes
