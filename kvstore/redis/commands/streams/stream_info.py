"""XINFO, which describes a stream, its groups and their consumers."""

from __future__ import annotations

from itertools import islice

from kvstore.redis.arguments.registry import Args, KeySpec, command, find_subcommand, subcommand_error
from kvstore.redis.commands.streams.entries import BLOCK_ENTRIES
from kvstore.redis.commands.streams.stream_groups import UNKNOWN, Consumer, Group, no_such_group
from kvstore.redis.protocol.errors import no_such_key
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage import stream_ids
from kvstore.redis.storage.database import Database
from kvstore.redis.storage.stream_records import Stream, format_entry

# The default length limit for each list in XINFO STREAM FULL.
_DEFAULT_COUNT = 10

_Info = dict[bytes, object]


def _require_stream(db: Database, name: bytes) -> Stream:
    stream = Stream.find(db, name)
    if stream is None:
        raise no_such_key()
    return stream


def _stream_summary(stream: Stream) -> _Info:
    state = stream.state
    block_count = -(-state.entries.count // BLOCK_ENTRIES)
    return {
        b"length": state.entries.count,
        b"radix-tree-keys": block_count,  # emulated: what Redis would report for a new stream with small entries
        b"radix-tree-nodes": block_count + 1,
        b"last-generated-id": stream_ids.to_text(state.last_id),
        b"max-deleted-entry-id": stream_ids.to_text(state.deleted_id),
        b"entries-added": state.added,
        b"recorded-first-entry-id": stream_ids.to_text(stream.entries.first()),
    }


def _group_summary(group: Group) -> _Info:
    entries_read = group.state.entries_read
    return {
        b"last-delivered-id": stream_ids.to_text(group.state.last_id),
        b"entries-read": None if entries_read == UNKNOWN else entries_read,
        b"lag": group.lag(),
    }


def _group_details(group: Group, count: int | None) -> _Info:
    return {
        b"name": group.name,
        **_group_summary(group),
        b"pel-count": group.state.pending.count,
        b"pending": [
            [stream_ids.to_text(entry_id), pending.consumer, pending.delivered_ms, pending.deliveries]
            for entry_id, pending in islice(group.scan(), count)
        ],
        b"consumers": [_consumer_details(group, consumer, count) for consumer in group.consumers()],
    }


def _consumer_details(group: Group, consumer: Consumer, count: int | None) -> _Info:
    return {
        b"name": consumer.name,
        b"seen-time": consumer.state.seen_ms,
        b"pel-count": consumer.state.pending.count,
        b"pending": [
            [stream_ids.to_text(entry_id), pending.delivered_ms, pending.deliveries]
            for entry_id, pending in islice(group.scan_consumer(consumer), count)
        ],
    }


def _info_stream(db: Database, args: Args) -> Reply:
    stream = _require_stream(db, args[1])
    options = args[2:]
    if not options:
        first = next(stream.range(), None)
        last = next(stream.range(reverse=True), None)
        return {
            **_stream_summary(stream),
            b"groups": len(Group.all(stream)),
            b"first-entry": None if first is None else format_entry(first),
            b"last-entry": None if last is None else format_entry(last),
        }
    names = [option.upper() for option in options[:2]]
    if len(options) == 2 or len(options) > 3 or names not in ([b"FULL"], [b"FULL", b"COUNT"]):
        raise subcommand_error("XINFO", args)
    count = parse_int(options[2]) if len(options) == 3 else _DEFAULT_COUNT
    limit = (count if count > 0 else _DEFAULT_COUNT) if count else None
    return {
        **_stream_summary(stream),
        b"entries": [format_entry(entry) for entry in islice(stream.range(), limit)],
        b"groups": [_group_details(group, limit) for group in Group.all(stream)],
    }


def _info_groups(db: Database, args: Args) -> Reply:
    return [
        {
            b"name": group.name,
            b"consumers": len(group.consumers()),
            b"pending": group.state.pending.count,
            **_group_summary(group),
        }
        for group in Group.all(_require_stream(db, args[1]))
    ]


def _info_consumers(db: Database, args: Args) -> Reply:
    group = Group.find(_require_stream(db, args[1]), args[2])
    if group is None:
        raise no_such_group(args[1], args[2])
    return [
        {
            b"name": consumer.name,
            b"pending": consumer.state.pending.count,
            b"idle": max(0, db.now_ms - consumer.state.seen_ms),
        }
        for consumer in group.consumers()
    ]


_SUBCOMMANDS = {b"STREAM": (-3, _info_stream), b"GROUPS": (3, _info_groups), b"CONSUMERS": (4, _info_consumers)}


@command("XINFO", -2, KeySpec(2, 2))
def xinfo(db: Database, args: Args) -> Reply:
    return find_subcommand("XINFO", args, _SUBCOMMANDS)(db, args)
