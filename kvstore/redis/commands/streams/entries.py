"""Commands that add, trim, delete and list stream entries. See `stream_records.py` for the storage layout."""

from __future__ import annotations

from itertools import islice

from msgspec import Struct

from kvstore.redis.arguments.registry import Args, command
from kvstore.redis.protocol.errors import CommandError, no_such_key, syntax_error, wrong_arity
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import NULL_ARRAY, Reply
from kvstore.redis.storage import stream_blocks, stream_ids
from kvstore.redis.storage.database import Database
from kvstore.redis.storage.stream_ids import HIGHEST, LOWEST
from kvstore.redis.storage.stream_records import ENTRIES_BYTES_MAX, Stream, encode, format_entry, reply_bytes

# Approximate trimming (`~`) removes whole blocks. In Redis, a block holds up to 100 entries or 4 KiB.
BLOCK_ENTRIES = 100
_DEFAULT_TRIM_LIMIT = 100 * BLOCK_ENTRIES


class _TrimStrategy(Struct):
    """A trimming strategy: remove the oldest entries up to the id `last`, keeping at least `length` entries.

    With `is_approximate` (`~`), only whole blocks are removed, and at most `limit` entries (0 for no limit).
    """

    length: int
    last: bytes
    is_approximate: bool
    limit: int = 0


def _trim(stream: Stream, strategy: _TrimStrategy) -> int:
    """Trim the stream and return the number of entries removed. The caller must save the stream."""
    entries = stream.entries
    count = entries.state.count
    excess = max(0, count - strategy.length)
    if strategy.is_approximate:
        excess = _round_to_blocks(min(excess, strategy.limit or excess), count)
    if not excess:
        return 0
    members = islice(entries.scan(last=strategy.last), excess)
    batch = stream.table.collect_if_few(members)
    if batch is None:
        if strategy.last != HIGHEST:
            excess = min(excess, stream_blocks.count_up_to(stream, strategy.last))
        if excess := _round_to_blocks(excess, count) if strategy.is_approximate else excess:
            stream_blocks.cut(stream, excess)
        return excess
    entry_ids = [entry_id for entry_id, _ in batch]
    if strategy.is_approximate:
        del entry_ids[_round_to_blocks(len(entry_ids), count) :]
    entries.delete_first(entry_ids)
    return len(entry_ids)


def _round_to_blocks(excess: int, count: int) -> int:
    return excess if excess == count else excess - excess % BLOCK_ENTRIES


def _parse_trim_strategy(args: Args, pos: int) -> tuple[_TrimStrategy, int]:
    """Parse the MAXLEN or MINID option at `pos`. Return it and the next position. Raises `CommandError`."""
    name = args[pos].upper()
    modifier = b""
    if len(args) > pos + 2 and args[pos + 1] in (b"~", b"="):
        pos, modifier = pos + 1, args[pos + 1]
    value = args[pos + 1]
    if name == b"MINID":
        first = stream_ids.parse(value)
        return _TrimStrategy(0, stream_ids.predecessor(first) if first != LOWEST else LOWEST, modifier == b"~"), pos + 2
    length = parse_int(value)
    if length < 0:
        raise CommandError("ERR The MAXLEN argument must be >= 0.")
    return _TrimStrategy(length, HIGHEST, modifier == b"~"), pos + 2


class _Options(Struct):
    """The parsed options of XADD and XTRIM.

    `may_create` is false with NOMKSTREAM. `id_index` is the position of the id argument, and `new_id` its value from
    `parse_partial` (empty for `*`).
    """

    trim: _TrimStrategy | None = None
    may_create: bool = True
    id_index: int = 0
    new_id: bytes = b""


def _parse_options(args: Args, *, is_xadd: bool) -> _Options:
    options = _Options()
    pos = 1
    limit = -1
    while pos < len(args):
        option, has_value = args[pos].upper(), pos + 1 < len(args)
        if is_xadd and option == b"*":
            break
        if option in (b"MAXLEN", b"MINID") and has_value:
            if options.trim is not None:
                raise CommandError("ERR syntax error, MAXLEN and MINID options at the same time are not compatible")
            options.trim, pos = _parse_trim_strategy(args, pos)
        elif option == b"LIMIT" and has_value:
            limit = parse_int(args[pos + 1])
            if limit < 0:
                raise CommandError("ERR The LIMIT argument must be >= 0.")
            pos += 2
        elif not is_xadd:
            raise syntax_error()
        elif option == b"NOMKSTREAM":
            options.may_create = False
            pos += 1
        else:
            options.new_id = stream_ids.parse_partial(args[pos])
            break
    options.id_index = pos
    if limit > 0 and options.trim is None:
        raise CommandError("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy")
    if not is_xadd and options.trim is None:
        raise CommandError("ERR syntax error, XTRIM must be called with a trimming strategy")
    if limit >= 0 and (options.trim is None or not options.trim.is_approximate):
        raise CommandError("ERR syntax error, LIMIT cannot be used without the special ~ option")
    if options.trim is not None:
        options.trim.limit = limit if limit >= 0 else _DEFAULT_TRIM_LIMIT
    return options


@command("XTRIM", -4, writes=True)
def xtrim(db: Database, args: Args) -> Reply:
    trim = _parse_options(args, is_xadd=False).trim
    assert trim is not None, "expected a trimming strategy for XTRIM"
    stream = Stream.find(db, args[0])
    count = 0 if stream is None else _trim(stream, trim)
    if stream is not None and count:
        stream.save()
        stream.notify("xtrim")
    return count


def _next_id(stream: Stream, id_prefix: bytes) -> bytes:
    """Return the id for a new entry, given the part that the client specified. Raises `CommandError`."""
    last_id = stream.state.last_id
    if last_id == HIGHEST:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    new_id = id_prefix
    if len(id_prefix) < len(last_id):
        earliest = id_prefix + bytes(8) if id_prefix else stream_ids.from_time(stream.now_ms)
        new_id = max(earliest, stream_ids.successor(last_id))
    if new_id <= last_id or not new_id.startswith(id_prefix):
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return new_id


@command("XADD", -5, writes=True)
def xadd(db: Database, args: Args) -> Reply:
    options = _parse_options(args, is_xadd=True)
    fields = args[options.id_index + 1 :]
    if not fields or len(fields) % 2:
        raise wrong_arity("xadd")
    if options.new_id == LOWEST:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    if reply_bytes(fields) > ENTRIES_BYTES_MAX:
        raise CommandError("ERR Elements are too large to be stored")
    if not options.may_create and Stream.find(db, args[0]) is None:
        return None
    stream = Stream.get_or_create(db, args[0])
    state = stream.state
    new_id = _next_id(stream, options.new_id)
    value = encode(tuple(fields))
    stream.entries.put(new_id, value)
    stream_blocks.record_addition(stream, new_id, len(value))
    state.last_id = new_id
    state.added += 1
    trim = options.trim
    trimmed = 0
    # Trimming by MINID costs a seek, so with `~` do it only once per block.
    if trim is not None and not (trim.is_approximate and trim.last != HIGHEST and state.added % BLOCK_ENTRIES):
        trimmed = _trim(stream, trim)
    stream.save()
    stream.notify("xadd")
    if trimmed:
        stream.notify("xtrim")
    return stream_ids.to_text(new_id)


@command("XDEL", -3, writes=True)
def xdel(db: Database, args: Args) -> Reply:
    stream = Stream.find(db, args[0])
    if stream is None:
        return 0
    entry_ids = [stream_ids.parse(text) for text in args[1:]]
    deleted = [entry_id for entry_id in entry_ids if stream.entries.delete(entry_id)]
    for entry_id in deleted:
        stream_blocks.record_deletion(stream, entry_id)
    if deleted:
        stream.state.deleted_id = max(stream.state.deleted_id, *deleted)
        stream.save()
        stream.notify("xdel")
    return len(deleted)


@command("XSETID", -3, writes=True)
def xsetid(db: Database, args: Args) -> Reply:
    last_id = stream_ids.parse(args[1])
    deleted_id = LOWEST
    entries_added = -1
    options = iter(args[2:])
    for argument in options:
        option, value = argument.upper(), next(options, None)
        if option == b"ENTRIESADDED" and value is not None:
            entries_added = parse_int(value)
            if entries_added < 0:
                raise CommandError("ERR entries_added must be positive")
        elif option == b"MAXDELETEDID" and value is not None:
            deleted_id = stream_ids.parse(value)
            if last_id < deleted_id:
                raise CommandError("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")
        else:
            raise syntax_error()
    stream = Stream.find(db, args[0])
    if stream is None:
        raise no_such_key()
    count = stream.entries.state.count
    if count and last_id < next(stream.entries.scan(reverse=True))[0]:
        raise CommandError("ERR The ID specified in XSETID is smaller than the target stream top item")
    if -1 < entries_added < count:
        raise CommandError("ERR The entries_added specified in XSETID is smaller than the target stream length")
    state = stream.state
    if last_id < state.last_id:  # new ids could fall inside existing blocks
        stream_blocks.drop_all(stream)
    state.last_id = last_id
    state.added = state.added if entries_added < 0 else entries_added
    state.deleted_id = state.deleted_id if deleted_id == LOWEST else deleted_id
    stream.save()
    stream.notify("xsetid")
    return "OK"


@command("XLEN", 2)
def xlen(db: Database, args: Args) -> Reply:
    stream = Stream.find(db, args[0])
    return 0 if stream is None else stream.entries.state.count


def _range(db: Database, name: bytes, first: bytes, last: bytes, options: Args, *, reverse: bool) -> Reply:
    first_id = stream_ids.parse_range_start(first)
    last_id = stream_ids.parse_range_end(last)
    count = None
    for pos in range(0, len(options), 2):
        if options[pos].upper() != b"COUNT" or pos + 1 == len(options):
            raise syntax_error()
        count = max(0, parse_int(options[pos + 1]))
    stream = Stream.find(db, name)
    if stream is None:
        return []
    if count == 0:
        return NULL_ARRAY
    return [format_entry(entry) for entry in islice(stream.range(first_id, last_id, reverse=reverse), count)]


@command("XRANGE", -4)
def xrange(db: Database, args: Args) -> Reply:
    return _range(db, args[0], args[1], args[2], args[3:], reverse=False)


@command("XREVRANGE", -4)
def xrevrange(db: Database, args: Args) -> Reply:
    return _range(db, args[0], args[2], args[1], args[3:], reverse=True)
