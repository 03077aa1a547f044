"""XREAD and XREADGROUP, which read entries from one or more streams.

They return null instead of blocking, and the gateway retries them when one of their keys changes.

A reply contains only as many entries as fit. The client receives the rest on its next read.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from msgspec import Struct

from kvstore.redis.arguments.registry import Args, Keys, command, counted
from kvstore.redis.commands.streams.stream_groups import Group, Pending, find_group
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import integer
from kvstore.redis.protocol.reply import NO_LIST, Named, Reply
from kvstore.redis.storage import stream_ids
from kvstore.redis.storage.database import Database
from kvstore.redis.storage.stream_ids import HIGHEST
from kvstore.redis.storage.stream_records import ENTRIES_BYTES_MAX, Entry, Stream, reply_bytes, shown
from kvstore.work import paced

_NEW = HIGHEST  # XREADGROUP with `>`: the entries that the group has not yet delivered


# --- arguments --------------------------------------------------------------------------------------------------------


class _Reading(Struct):
    """The parsed arguments of a read.

    - `ids`: one unparsed id per key.
    - `count`: None for no limit.
    - `wait_ms`: None without BLOCK.
    - `room_bytes`: the space left in the reply, which is negative once it is full.
    """

    keys: Args = ()
    ids: Args = ()
    count: int | None = None
    wait_ms: int | None = None
    group: bytes | None = None
    consumer: bytes = b""
    is_pending: bool = True  # false with NOACK
    room_bytes: int = ENTRIES_BYTES_MAX

    def take(self, entries: Iterable[Entry]) -> list[Entry]:
        """Return up to `count` entries, stopping when the reply is full."""
        found = []
        for entry in islice(entries, self.count):
            self.room_bytes -= reply_bytes(entry[1])
            if self.room_bytes < 0:
                break
            found.append(entry)
        return found


def _reading(args: Args) -> _Reading:
    """Parse `args`, which includes the command name. Raises `CommandError`."""
    has_group = args[0].upper() == b"XREADGROUP"
    found, at = _Reading(), 1
    while at < len(args):
        option, values = args[at].upper(), len(args) - at - 1
        if option == b"BLOCK" and values:
            found.wait_ms = _milliseconds(args[at + 1])
            at += 2
        elif option == b"COUNT" and values:
            count = integer(args[at + 1])
            found.count = count if count > 0 else None
            at += 2
        elif option == b"STREAMS" and values:
            if values % 2:
                raise CommandError(
                    "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified."
                )
            middle = at + 1 + values // 2
            found.keys, found.ids = args[at + 1 : middle], args[middle:]
            break
        elif option == b"GROUP" and values > 1:
            if not has_group:
                raise _only_with_group("GROUP")
            found.group, found.consumer = args[at + 1], args[at + 2]
            at += 3
        elif option == b"NOACK":
            if not has_group:
                raise _only_with_group("NOACK")
            found.is_pending = False
            at += 1
        else:
            raise syntax_error()
    if not found.keys:
        raise syntax_error()
    if has_group and found.group is None:
        raise CommandError("ERR Missing GROUP option for XREADGROUP")
    return found


def _milliseconds(text: bytes) -> int:
    try:
        wait_ms = integer(text)
    except CommandError:
        raise CommandError("ERR timeout is not an integer or out of range") from None
    if wait_ms < 0:
        raise CommandError("ERR timeout is negative")
    return wait_ms


def _only_with_group(option: str) -> CommandError:
    return CommandError(f"ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.")


def _keys(args: Args) -> Args:
    try:
        return _reading(args).keys
    except CommandError:
        return ()


def _waits(args: Args) -> float | None:
    wait_ms = _reading(args).wait_ms
    return None if wait_ms is None else wait_ms / 1000


# --- XREAD ------------------------------------------------------------------------------------------------------------


@command("XREAD", -4, Keys(other=_keys), waits=_waits)
def xread(db: Database, args: Args) -> Reply:
    wanted = _reading(counted((b"XREAD", *args), db.shared.view.work))
    streams = []
    for name, text in zip(wanted.keys, wanted.ids, strict=True):
        stream = Stream.find(db, name)
        if text == b"$":
            last_id = HIGHEST if stream is None else stream.state.last_id
        elif text == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        else:
            last_id = stream_ids.read(text)
        streams.append((name, stream, last_id))
    found = Named()
    for name, stream, last_id in paced(streams, 2):
        if stream is not None and last_id < stream.state.last_id:
            entries = wanted.take(stream.range(stream_ids.after(last_id)))
            if entries:
                found.setdefault(name, []).extend(map(shown, entries))
    return found or NO_LIST


# --- XREADGROUP -------------------------------------------------------------------------------------------------------


@command("XREADGROUP", -7, Keys(other=_keys), writes=True, waits=_waits)
def xreadgroup(db: Database, args: Args) -> Reply:
    wanted = _reading(counted((b"XREADGROUP", *args), db.shared.view.work))
    assert wanted.group is not None, "the parser requires GROUP for XREADGROUP"
    groups: dict[bytes, Group] = {}
    after = []
    for name, text in zip(wanted.keys, wanted.ids, strict=True):
        if name not in groups:
            groups[name] = find_group(db, name, wanted.group, " in XREADGROUP with GROUP option")
        if text == b"$":
            raise CommandError(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this "
                "consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return "
                "an empty result set."
            )
        after.append(_NEW if text == b">" else stream_ids.read(text))
    found = Named()
    for name, last_id in zip(wanted.keys, after, strict=True):
        if wanted.room_bytes < 0:
            break
        group = groups[name]
        entries = _deliver_new(group, wanted) if last_id == _NEW else _deliver_again(group, wanted, last_id)
        # An empty list means that nothing is pending, so omit the stream if the reply merely ran out of space.
        if entries or (last_id != _NEW and wanted.room_bytes >= 0):
            found.setdefault(name, []).extend(entries)
            group.save()
    return found or NO_LIST


def _deliver_new(group: Group, wanted: _Reading) -> list[object]:
    """Return entries that the group has not yet delivered, and mark them as pending unless NOACK is set."""
    stream, last_id = group.stream, group.state.last_id
    if last_id >= stream.state.last_id:
        return []
    entries = wanted.take(stream.range(stream_ids.after(last_id)))
    if entries:
        group.seen(wanted.consumer)
    for entry_id, _ in entries:
        group.pass_entry(entry_id)
        if wanted.is_pending:
            # The entry may already be pending if XGROUP SETID has rewound the group.
            group.assign(entry_id, group.pending(entry_id), Pending(wanted.consumer, stream.now_ms, 1))
    return [shown(entry) for entry in entries]


def _deliver_again(group: Group, wanted: _Reading, last_id: bytes) -> list[object]:
    """Return the consumer's pending entries after `last_id`. Entries deleted from the stream have null fields."""
    stream = group.stream
    owned = group.seen(wanted.consumer).pending.scan(stream_ids.after(last_id))
    entries = wanted.take(stream.get(entry_id) or (entry_id, []) for entry_id, _ in owned)
    for entry_id, fields in entries:
        pending = group.pending(entry_id)
        if fields and pending is not None:
            group.assign(entry_id, pending, Pending(pending.consumer, stream.now_ms, pending.deliveries + 1))
    return [shown(entry) if entry[1] else [stream_ids.written(entry[0]), NO_LIST] for entry in entries]
