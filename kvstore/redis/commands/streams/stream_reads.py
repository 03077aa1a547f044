"""XREAD and XREADGROUP. A reply contains only as many entries as fit, and the next read returns the rest."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from msgspec import Struct

from kvstore.redis.arguments.registry import Args, KeySpec, command, meter_args
from kvstore.redis.commands.streams.stream_groups import Group, Pending, find_group
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import NULL_ARRAY, KeyedResults, Reply
from kvstore.redis.storage import stream_ids
from kvstore.redis.storage.database import Database
from kvstore.redis.storage.stream_ids import HIGHEST
from kvstore.redis.storage.stream_records import ENTRIES_BYTES_MAX, Entry, Stream, format_entry, reply_bytes
from kvstore.work import paced

_UNDELIVERED = HIGHEST  # XREADGROUP with `>`: the entries that the group has not yet delivered


class _ReadRequest(Struct):
    """The parsed arguments of a read.

    - `ids`: one unparsed id per key.
    - `count`: None for no limit.
    - `wait_ms`: None without BLOCK.
    - `remaining_bytes`: the space left in the reply, which is negative once it is full.
    """

    keys: Args = ()
    ids: Args = ()
    count: int | None = None
    wait_ms: int | None = None
    group: bytes | None = None
    consumer: bytes = b""
    requires_ack: bool = True  # false with NOACK
    remaining_bytes: int = ENTRIES_BYTES_MAX

    def take(self, entries: Iterable[Entry]) -> list[Entry]:
        selected = []
        for entry in islice(entries, self.count):
            self.remaining_bytes -= reply_bytes(entry[1])
            if self.remaining_bytes < 0:
                break
            selected.append(entry)
        return selected


def _parse_request(args: Args) -> _ReadRequest:
    """Parse `args`, which includes the command name. Raises `CommandError`."""
    has_group = args[0].upper() == b"XREADGROUP"
    request = _ReadRequest()
    pos = 1
    while pos < len(args):
        option, remaining = args[pos].upper(), len(args) - pos - 1
        if option == b"BLOCK" and remaining:
            request.wait_ms = _parse_timeout_ms(args[pos + 1])
            pos += 2
        elif option == b"COUNT" and remaining:
            count = parse_int(args[pos + 1])
            request.count = count if count > 0 else None
            pos += 2
        elif option == b"STREAMS" and remaining:
            if remaining % 2:
                raise CommandError(
                    "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified."
                )
            middle = pos + 1 + remaining // 2
            request.keys, request.ids = args[pos + 1 : middle], args[middle:]
            break
        elif option == b"GROUP" and remaining > 1:
            if not has_group:
                raise _xreadgroup_only_error("GROUP")
            request.group, request.consumer = args[pos + 1], args[pos + 2]
            pos += 3
        elif option == b"NOACK":
            if not has_group:
                raise _xreadgroup_only_error("NOACK")
            request.requires_ack = False
            pos += 1
        else:
            raise syntax_error()
    if not request.keys:
        raise syntax_error()
    if has_group and request.group is None:
        raise CommandError("ERR Missing GROUP option for XREADGROUP")
    return request


def _parse_timeout_ms(text: bytes) -> int:
    try:
        wait_ms = parse_int(text)
    except CommandError:
        raise CommandError("ERR timeout is not an integer or out of range") from None
    if wait_ms < 0:
        raise CommandError("ERR timeout is negative")
    return wait_ms


def _xreadgroup_only_error(option: str) -> CommandError:
    return CommandError(f"ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.")


def _extract_keys(args: Args) -> Args:
    try:
        return _parse_request(args).keys
    except CommandError:
        return ()


def _block_timeout(args: Args) -> float | None:
    wait_ms = _parse_request(args).wait_ms
    return None if wait_ms is None else wait_ms / 1000


@command("XREAD", -4, KeySpec(extractor=_extract_keys), timeout_parser=_block_timeout)
def xread(db: Database, args: Args) -> Reply:
    request = _parse_request(meter_args((b"XREAD", *args), db.shared.view.work))
    streams = []
    for name, text in zip(request.keys, request.ids, strict=True):
        stream = Stream.find(db, name)
        if text == b"$":
            last_id = HIGHEST if stream is None else stream.state.last_id
        elif text == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        else:
            last_id = stream_ids.parse(text)
        streams.append((name, stream, last_id))
    reply = KeyedResults()
    for name, stream, last_id in paced(streams, 2):
        if stream is not None and last_id < stream.state.last_id:
            entries = request.take(stream.range(stream_ids.successor(last_id)))
            if entries:
                reply.setdefault(name, []).extend(map(format_entry, entries))
    return reply or NULL_ARRAY


@command("XREADGROUP", -7, KeySpec(extractor=_extract_keys), writes=True, timeout_parser=_block_timeout)
def xreadgroup(db: Database, args: Args) -> Reply:
    request = _parse_request(meter_args((b"XREADGROUP", *args), db.shared.view.work))
    assert request.group is not None, "expected a GROUP option for XREADGROUP"
    groups: dict[bytes, Group] = {}
    last_ids = []
    for name, text in zip(request.keys, request.ids, strict=True):
        if name not in groups:
            groups[name] = find_group(db, name, request.group, " in XREADGROUP with GROUP option")
        if text == b"$":
            raise CommandError(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this "
                "consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return "
                "an empty result set."
            )
        last_ids.append(_UNDELIVERED if text == b">" else stream_ids.parse(text))
    reply = KeyedResults()
    for name, last_id in zip(request.keys, last_ids, strict=True):
        if request.remaining_bytes < 0:
            break
        group = groups[name]
        entries = _deliver_new(group, request) if last_id == _UNDELIVERED else _redeliver(group, request, last_id)
        # An empty list means that nothing is pending, so omit the stream if the reply merely ran out of space.
        if entries or (last_id != _UNDELIVERED and request.remaining_bytes >= 0):
            reply.setdefault(name, []).extend(entries)
            group.save()
    return reply or NULL_ARRAY


def _deliver_new(group: Group, request: _ReadRequest) -> list[object]:
    """Return entries that the group has not yet delivered, and mark them as pending unless NOACK is set."""
    stream = group.stream
    last_id = group.state.last_id
    if last_id >= stream.state.last_id:
        return []
    entries = request.take(stream.range(stream_ids.successor(last_id)))
    if entries:
        group.touch_consumer(request.consumer)
    for entry_id, _ in entries:
        group.advance_to(entry_id)
        if request.requires_ack:
            # The entry may already be pending if XGROUP SETID has rewound the group.
            group.assign(entry_id, group.pending(entry_id), Pending(request.consumer, stream.now_ms, 1))
    return [format_entry(entry) for entry in entries]


def _redeliver(group: Group, request: _ReadRequest, last_id: bytes) -> list[object]:
    """Return the consumer's pending entries after `last_id`. Entries deleted from the stream have null fields."""
    stream = group.stream
    pending_ids = group.touch_consumer(request.consumer).pending.scan(stream_ids.successor(last_id))
    entries = request.take(stream.get(entry_id) or (entry_id, []) for entry_id, _ in pending_ids)
    for entry_id, fields in entries:
        pending = group.pending(entry_id)
        if fields and pending is not None:
            group.assign(entry_id, pending, Pending(pending.consumer, stream.now_ms, pending.deliveries + 1))
    return [format_entry(entry) if entry[1] else [stream_ids.to_text(entry[0]), NULL_ARRAY] for entry in entries]
