"""List commands. See `elements.py` for the storage layout."""

from __future__ import annotations

from kvstore.redis.arguments.registry import ALL_BUT_LAST, TWO_KEYS, Args, KeySpec, command
from kvstore.redis.arguments.times import parse_timeout, parse_trailing_timeout
from kvstore.redis.protocol.errors import CommandError, no_such_key, syntax_error, wrong_arity
from kvstore.redis.protocol.numbers import parse_int, parse_unsigned
from kvstore.redis.protocol.reply import NULL_ARRAY, Reply
from kvstore.redis.storage.database import Database, Key, Kind
from kvstore.redis.storage.elements import insert, pop, push, remove, scan, slice_members, slice_names, trim


def _is_left(side: bytes) -> bool:
    side = side.upper()
    if side not in (b"LEFT", b"RIGHT"):
        raise syntax_error()
    return side == b"LEFT"


def _index_range(key: Key, first: int, last: int) -> tuple[int, int]:
    """Convert an inclusive index range to `[start, stop)`. Negative indexes count from the end."""
    count = key.table.count
    start = max(0, first + count if first < 0 else first)
    return start, min(count, (last + count if last < 0 else last) + 1)


def _push(db: Database, key: Key, elements: Args, *, is_left: bool) -> int:
    push(key, elements, is_left=is_left)
    db.notify("l", "lpush" if is_left else "rpush", key.name)
    return key.table.count


@command("LPUSH", -3, writes=True)
def lpush(db: Database, args: Args) -> Reply:
    return _push(db, db.get_or_create(args[0], Kind.LIST), args[1:], is_left=True)


@command("RPUSH", -3, writes=True)
def rpush(db: Database, args: Args) -> Reply:
    return _push(db, db.get_or_create(args[0], Kind.LIST), args[1:], is_left=False)


@command("LPUSHX", -3, writes=True)
def lpushx(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.LIST)
    return 0 if key is None else _push(db, key, args[1:], is_left=True)


@command("RPUSHX", -3, writes=True)
def rpushx(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.LIST)
    return 0 if key is None else _push(db, key, args[1:], is_left=False)


def _pop(db: Database, key: Key, *, is_left: bool) -> bytes:
    element = pop(key, is_left=is_left)
    db.notify("l", "lpop" if is_left else "rpop", key.name)
    return element


def _pop_many(db: Database, key: Key, count: int, *, is_left: bool) -> list[bytes]:
    if count == 0:
        return []
    if count == 1:
        return [_pop(db, key, is_left=is_left)]
    size = key.table.count
    count = min(count, size)
    popped_range, remaining_range = (
        ((0, count), (count, size)) if is_left else ((size - count, size), (0, size - count))
    )
    elements = [element for _, element in slice_members(key, *popped_range)]
    db.notify("l", "lpop" if is_left else "rpop", key.name)
    trim(db, key, *remaining_range)
    return elements if is_left else elements[::-1]


def _pop_command(db: Database, args: Args, *, is_left: bool) -> Reply:
    if len(args) > 2:
        raise wrong_arity("lpop" if is_left else "rpop")
    if len(args) == 1:
        key = db.find(args[0], Kind.LIST)
        return None if key is None else _pop(db, key, is_left=is_left)
    count = parse_unsigned(args[1], "ERR value is out of range, must be positive")
    key = db.find(args[0], Kind.LIST)
    return NULL_ARRAY if key is None else _pop_many(db, key, count, is_left=is_left)


@command("LPOP", -2, writes=True)
def lpop(db: Database, args: Args) -> Reply:
    return _pop_command(db, args, is_left=True)


@command("RPOP", -2, writes=True)
def rpop(db: Database, args: Args) -> Reply:
    return _pop_command(db, args, is_left=False)


def _pop_first_nonempty(db: Database, args: Args, *, is_left: bool) -> Reply:
    parse_timeout(args[-1])
    for name in args[:-1]:
        key = db.find(name, Kind.LIST)
        if key is not None:
            return [name, _pop(db, key, is_left=is_left)]
    return NULL_ARRAY


@command("BLPOP", -3, ALL_BUT_LAST, writes=True, timeout_parser=parse_trailing_timeout)
def blpop(db: Database, args: Args) -> Reply:
    return _pop_first_nonempty(db, args, is_left=True)


@command("BRPOP", -3, ALL_BUT_LAST, writes=True, timeout_parser=parse_trailing_timeout)
def brpop(db: Database, args: Args) -> Reply:
    return _pop_first_nonempty(db, args, is_left=False)


def _multi_pop(db: Database, args: Args, timeout_arg: bytes = b"0") -> Reply:
    key_count = parse_unsigned(args[0], "ERR numkeys should be greater than 0", 1)
    if len(args) < key_count + 2:
        raise syntax_error()
    is_left = _is_left(args[key_count + 1])
    count = 1
    options = args[key_count + 2 :]
    if len(options) > 1 and options[0].upper() == b"COUNT":
        count = parse_unsigned(options[1], "ERR count should be greater than 0", 1)
        options = options[2:]
    if options:
        raise syntax_error()
    parse_timeout(timeout_arg)
    for name in args[1 : key_count + 1]:
        key = db.find(name, Kind.LIST)
        if key is not None:
            return [name, _pop_many(db, key, count, is_left=is_left)]
    return NULL_ARRAY


@command("LMPOP", -4, KeySpec(numkeys_index=1), writes=True)
def lmpop(db: Database, args: Args) -> Reply:
    return _multi_pop(db, args)


@command("BLMPOP", -5, KeySpec(numkeys_index=2), writes=True, timeout_parser=lambda args: parse_timeout(args[1]))
def blmpop(db: Database, args: Args) -> Reply:
    return _multi_pop(db, args[1:], args[0])


def _move(db: Database, source: bytes, target: bytes, *, from_left: bool, to_left: bool) -> bytes | None:
    key = db.find(source, Kind.LIST)
    if key is None:
        return None
    target_key = db.get_or_create(target, Kind.LIST)
    element = pop(key, is_left=from_left)
    _push(db, target_key, [element], is_left=to_left)
    db.notify("l", "lpop" if from_left else "rpop", source)  # Redis emits this event after the push
    return element


@command("LMOVE", 5, TWO_KEYS, writes=True)
def lmove(db: Database, args: Args) -> Reply:
    return _move(db, args[0], args[1], from_left=_is_left(args[2]), to_left=_is_left(args[3]))


@command("RPOPLPUSH", 3, TWO_KEYS, writes=True)
def rpoplpush(db: Database, args: Args) -> Reply:
    return _move(db, args[0], args[1], from_left=False, to_left=True)


@command("BLMOVE", 6, TWO_KEYS, writes=True, timeout_parser=parse_trailing_timeout)
def blmove(db: Database, args: Args) -> Reply:
    from_left = _is_left(args[2])
    to_left = _is_left(args[3])
    parse_timeout(args[4])
    return _move(db, args[0], args[1], from_left=from_left, to_left=to_left)


@command("BRPOPLPUSH", 4, TWO_KEYS, writes=True, timeout_parser=parse_trailing_timeout)
def brpoplpush(db: Database, args: Args) -> Reply:
    parse_timeout(args[2])
    return _move(db, args[0], args[1], from_left=False, to_left=True)


@command("LLEN", 2)
def llen(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.LIST)
    return 0 if key is None else key.table.count


@command("LRANGE", 4)
def lrange(db: Database, args: Args) -> Reply:
    first = parse_int(args[1])
    last = parse_int(args[2])
    key = db.find(args[0], Kind.LIST)
    return [] if key is None else [element for _, element in slice_members(key, *_index_range(key, first, last))]


def _name_at(key: Key, text: bytes) -> bytes | None:
    index = parse_int(text)
    count = key.table.count
    if index < 0:
        index += count
    return slice_names(key, index, index + 1)[0] if 0 <= index < count else None


@command("LINDEX", 3)
def lindex(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.LIST)
    name = None if key is None else _name_at(key, args[1])
    return None if key is None or name is None else key.table.get(name)


@command("LPOS", -3)
def lpos(db: Database, args: Args) -> Reply:
    rank = 1
    count = -1
    maxlen = 0
    options = iter(args[2:])
    for argument in options:
        option, value = argument.upper(), next(options, None)
        if option == b"RANK" and value is not None:
            rank = parse_int(value)
            if not rank:
                raise CommandError(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use "
                    "negative to start from the end of the list"
                )
        elif option == b"COUNT" and value is not None:
            count = parse_unsigned(value, "ERR COUNT can't be negative")
        elif option == b"MAXLEN" and value is not None:
            maxlen = parse_unsigned(value, "ERR MAXLEN can't be negative")
        else:
            raise syntax_error()
    key = db.find(args[0], Kind.LIST)
    indexes = [] if key is None else _find_indexes(key, args[1], rank, abs(count), maxlen)
    if count < 0:
        return indexes[0] if indexes else None
    return indexes


def _find_indexes(key: Key, target: bytes, rank: int, count: int, maxlen: int) -> list[int]:
    """Return the indexes of up to `count` elements equal to `target`, starting with the `rank`-th match.

    A negative rank searches from the end. At most `maxlen` elements are compared. 0 disables either limit.
    """
    size = key.table.count
    indexes = []
    to_skip = abs(rank) - 1
    for offset, (_, element) in enumerate(scan(key, reverse=rank < 0)):
        if maxlen and offset >= maxlen:
            break
        if element != target:
            continue
        if to_skip:
            to_skip -= 1
            continue
        indexes.append(offset if rank > 0 else size - 1 - offset)
        if len(indexes) == count:
            break
    return indexes


@command("LSET", 4, writes=True)
def lset(db: Database, args: Args) -> Reply:
    key = db.find(args[0], Kind.LIST)
    if key is None:
        raise no_such_key()
    name = _name_at(key, args[1])
    if name is None:
        raise CommandError("ERR index out of range")
    key.table.put(name, args[2])
    db.notify("l", "lset", args[0])
    return "OK"


@command("LINSERT", 5, writes=True)
def linsert(db: Database, args: Args) -> Reply:
    side = args[1].upper()
    if side not in (b"BEFORE", b"AFTER"):
        raise syntax_error()
    key = db.find(args[0], Kind.LIST)
    if key is None:
        return 0
    if not insert(db, key, args[2], args[3], is_before=side == b"BEFORE"):
        return -1
    db.notify("l", "linsert", args[0])
    return key.table.count


@command("LREM", 4, writes=True)
def lrem(db: Database, args: Args) -> Reply:
    count = parse_int(args[1])
    key = db.find(args[0], Kind.LIST)
    removed = 0 if key is None else remove(db, key, args[2], count)
    if removed:
        db.notify("l", "lrem", args[0])
    return removed


@command("LTRIM", 4, writes=True)
def ltrim(db: Database, args: Args) -> Reply:
    first = parse_int(args[1])
    last = parse_int(args[2])
    key = db.find(args[0], Kind.LIST)
    if key is not None:
        db.notify("l", "ltrim", args[0])
        trim(db, key, *_index_range(key, first, last))
    return "OK"
