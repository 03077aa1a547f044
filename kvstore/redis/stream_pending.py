"""The commands for entries that a group has delivered and that are pending: XACK, XPENDING, XCLAIM, XAUTOCLAIM."""

from __future__ import annotations

from itertools import islice

from msgspec import Struct

from kvstore.protocol.model import INT64_MAX
from kvstore.redis import stream_ids
from kvstore.redis.database import Database
from kvstore.redis.errors import CommandError, syntax_error
from kvstore.redis.numbers import integer, natural
from kvstore.redis.registry import Args, command
from kvstore.redis.reply import NO_LIST, Reply
from kvstore.redis.stream_groups import Group, Pending, find_group
from kvstore.redis.stream_ids import LOWEST
from kvstore.redis.stream_records import ENTRIES_BYTES_MAX, Entry, Stream, reply_bytes, shown

# XAUTOCLAIM looks at this many pending entries for each one that it may claim.
_SEEN_PER_CLAIM = 10
_CLAIMED, _CLAIMED_MAX = 100, INT64_MAX // 16


@command("XACK", -4, writes=True)
def xack(db: Database, args: Args) -> Reply:
    stream = Stream.find(db, args[0])
    group = None if stream is None else Group.find(stream, args[1])
    if group is None:
        return 0
    entry_ids = [stream_ids.read(text) for text in args[2:]]
    count = sum([group.release(entry_id) for entry_id in entry_ids])
    if count:
        group.save()
    return count


# --- XPENDING ---------------------------------------------------------------------------------------------------------


@command("XPENDING", -3)
def xpending(db: Database, args: Args) -> Reply:
    if len(args) == 2:
        return _summary(find_group(db, args[0], args[1]))
    if not 5 <= len(args) <= 8:
        raise syntax_error()
    least_idle_ms, range_ = 0, args[2:]
    if range_[0].upper() == b"IDLE":
        least_idle_ms, range_ = integer(range_[1]), range_[2:]
        if len(range_) < 3:
            raise syntax_error()
    count = max(0, integer(range_[2]))
    first, last = stream_ids.read_first(range_[0]), stream_ids.read_last(range_[1])
    group = find_group(db, args[0], args[1])
    if len(range_) < 4:
        found = group.scan(first, last)
    else:
        consumer = group.consumer(range_[3])
        found = iter(()) if consumer is None else group.owned(consumer, first, last)
    idle = (one for one in found if _is_idle(db, one[1], least_idle_ms))
    return [
        [stream_ids.written(entry_id), pending.consumer, max(0, db.now_ms - pending.delivered_ms), pending.deliveries]
        for entry_id, pending in islice(idle, count)
    ]


def _summary(group: Group) -> Reply:
    """Return how many entries are pending, the first and the last of them, and how many each consumer has."""
    count = group.state.pending.count
    if not count:
        return [0, None, None, NO_LIST]
    first, last = next(group.scan())[0], next(group.scan(reverse=True))[0]
    consumers = [(one.name, one.state.pending.count) for one in group.consumers()]
    return [
        count,
        stream_ids.written(first),
        stream_ids.written(last),
        [[name, b"%d" % owned] for name, owned in consumers if owned],
    ]


# --- claiming ---------------------------------------------------------------------------------------------------------


def _number(text: bytes, argument: str) -> int:
    """Return a number. `argument` says in the error's text what it is for."""
    try:
        return integer(text)
    except CommandError:
        raise CommandError(f"ERR Invalid {argument}") from None


def _is_idle(db: Database, pending: Pending, least_idle_ms: int) -> bool:
    return least_idle_ms <= 0 or db.now_ms - pending.delivered_ms >= least_idle_ms


class _Claim(Struct):
    """The options of XCLAIM. If `deliveries` is negative, the number of deliveries grows by one."""

    delivered_ms: int
    deliveries: int = -1
    last_id: bytes = LOWEST
    is_forced: bool = False
    only_ids: bool = False


def _claim(db: Database, args: Args) -> _Claim:
    found = _Claim(db.now_ms)
    options = iter(args)
    for argument in options:
        option = argument.upper()
        if option == b"FORCE":
            found.is_forced = True
        elif option == b"JUSTID":
            found.only_ids = True
        elif option in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID") and (value := next(options, None)) is not None:
            if option == b"LASTID":
                found.last_id = stream_ids.read(value)
                continue
            number = _number(value, f"{option.decode()} option argument for XCLAIM")
            if option == b"RETRYCOUNT":
                found.deliveries = number
            else:
                found.delivered_ms = db.now_ms - number if option == b"IDLE" else number
        else:
            raise CommandError(f"ERR Unrecognized XCLAIM option '{argument.decode(errors='surrogateescape')}'")
    if not 0 <= found.delivered_ms <= db.now_ms:
        found.delivered_ms = db.now_ms
    return found


def _leading_ids(args: Args) -> list[bytes]:
    """Return the ids before the first argument that is not one."""
    found = []
    for text in args:
        try:
            found.append(stream_ids.read(text))
        except CommandError:
            break
    return found


@command("XCLAIM", -6, writes=True)
def xclaim(db: Database, args: Args) -> Reply:
    group = find_group(db, args[0], args[1])
    consumer, least_idle_ms = args[2], _number(args[3], "min-idle-time argument for XCLAIM")
    entry_ids = _leading_ids(args[4:])
    wanted = _claim(db, args[4 + len(entry_ids) :])
    claimed: list[object] = []
    is_changed = wanted.last_id > group.state.last_id
    if is_changed:
        group.state.last_id = wanted.last_id
    for entry_id in entry_ids:
        entry, old = group.stream.get(entry_id), group.pending(entry_id)
        if entry is None:
            is_changed |= group.release(entry_id)
        elif wanted.is_forced if old is None else _is_idle(db, old, least_idle_ms):
            deliveries = (1 if old is None else old.deliveries) + (not wanted.only_ids)
            if wanted.deliveries >= 0:
                deliveries = wanted.deliveries
            group.seen(consumer)
            group.assign(entry_id, old, Pending(consumer, wanted.delivered_ms, deliveries))
            claimed.append(stream_ids.written(entry_id) if wanted.only_ids else shown(entry))
    if claimed or is_changed:
        group.save()
    return claimed


@command("XAUTOCLAIM", -6, writes=True)
def xautoclaim(db: Database, args: Args) -> Reply:
    consumer, least_idle_ms = args[2], _number(args[3], "min-idle-time argument for XAUTOCLAIM")
    first_id, count, only_ids = stream_ids.read_first(args[4]), _CLAIMED, False
    options = iter(args[5:])
    for argument in options:
        option = argument.upper()
        if option == b"JUSTID":
            only_ids = True
        elif option == b"COUNT" and (value := next(options, None)) is not None:
            count = _count(value)
        else:
            raise syntax_error()
    group = find_group(db, args[0], args[1])
    claimed, deleted, next_id = _claimable(db, group, first_id, least_idle_ms, count)
    for entry_id in deleted:
        group.release(entry_id)
    for (entry_id, _), old in claimed:
        group.seen(consumer)
        group.assign(entry_id, old, Pending(consumer, db.now_ms, old.deliveries + (not only_ids)))
    if claimed or deleted:
        group.save()
    return [
        stream_ids.written(next_id),
        [stream_ids.written(entry[0]) if only_ids else shown(entry) for entry, _ in claimed],
        [stream_ids.written(entry_id) for entry_id in deleted],
    ]


def _count(text: bytes) -> int:
    error = "ERR COUNT must be > 0"
    count = natural(text, error)
    if not 0 < count <= _CLAIMED_MAX:
        raise CommandError(error)
    return count


def _claimable(
    db: Database, group: Group, first_id: bytes, least_idle_ms: int, count: int
) -> tuple[list[tuple[Entry, Pending]], list[bytes], bytes]:
    """Return the pending entries that XAUTOCLAIM claims, the ids of those that were deleted from the stream, and the id
    with which the next call begins."""
    claimed: list[tuple[Entry, Pending]] = []
    deleted: list[bytes] = []
    room_bytes = ENTRIES_BYTES_MAX
    for seen, (entry_id, pending) in enumerate(group.scan(first_id)):
        if len(claimed) + len(deleted) == count or seen == _SEEN_PER_CLAIM * count:
            return claimed, deleted, entry_id
        entry = group.stream.get(entry_id)
        if entry is None:
            deleted.append(entry_id)
        elif _is_idle(db, pending, least_idle_ms):
            room_bytes -= reply_bytes(entry[1])
            if room_bytes < 0:
                return claimed, deleted, entry_id
            claimed.append((entry, pending))
    return claimed, deleted, LOWEST
