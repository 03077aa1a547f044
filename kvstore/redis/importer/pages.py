"""Reads a key from the source server in pages, and builds the commands that write each page to the target."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec import Struct

from kvstore.redis.storage.database import STRING_BYTES_MAX

Command = tuple[bytes | str | int, ...]
Execute = Callable[[Command], Any]
"""Sends a command to the source server and returns its reply. Raises `redis.ResponseError`."""

STAGING_SUFFIX = b"\0import"
_PAGE_SIZE = 500
# Well below the store's request limit of 1.5 MiB.
_COMMAND_BYTES_MAX = 256 * 1024


class Key(Struct, frozen=True):
    name: bytes
    kind: str

    @property
    def staging_name(self) -> bytes:
        return self.name + STAGING_SUFFIX


class CollectionType(Struct, frozen=True):
    """The commands that read and write a collection type. `width` is the number of arguments per member."""

    read: str
    write: str
    width: int


COLLECTION_TYPES = {
    "hash": CollectionType("HSCAN", "HSET", 2),
    "list": CollectionType("LRANGE", "RPUSH", 1),
    "set": CollectionType("SSCAN", "SADD", 1),
    "zset": CollectionType("ZSCAN", "ZADD", 2),
}


def build_page_read(kind: str, name: bytes, cursor: int) -> Command:
    """Return the command that reads a page of members, or a string. `cursor` is 0 for the first page."""
    if kind == "string":
        return ("GETRANGE", name, 0, STRING_BYTES_MAX)  # one extra byte, to detect oversized values
    if kind == "list":
        return (COLLECTION_TYPES[kind].read, name, cursor, cursor + _PAGE_SIZE - 1)
    return (COLLECTION_TYPES[kind].read, name, cursor, "COUNT", _PAGE_SIZE)


def parse_page(kind: str, cursor: int, reply: Any) -> tuple[list[bytes], int]:
    """Return the items of a page, and the next cursor (0 after the last page). A string is a single item."""
    if kind == "string":
        return [reply], 0
    if kind == "list":
        return reply, cursor + len(reply) if len(reply) == _PAGE_SIZE else 0
    return reply[1], int(reply[0])


def build_page_writes(kind: str, cursor: int, reply: Any, target: bytes) -> tuple[list[Command], int]:
    """Return the commands that add a page of members to `target`, and the next cursor (0 after the last page)."""
    members, next_cursor = parse_page(kind, cursor, reply)
    if kind == "zset":
        members = members[::-1]  # ZADD takes each score before its member
    collection = COLLECTION_TYPES[kind]
    commands: list[list[bytes]] = []
    size_bytes = 0
    for index in range(0, len(members), collection.width):
        member = members[index : index + collection.width]
        size_bytes += sum(map(len, member))
        if not commands or size_bytes > _COMMAND_BYTES_MAX:
            commands.append([])
            size_bytes = sum(map(len, member))
        commands[-1] += member
    return [(collection.write, target, *arguments) for arguments in commands], next_cursor


def collection_commands(kind: str, name: bytes, target: bytes, execute: Execute) -> Iterator[list[Command]]:
    """Yield the commands that copy a collection to the key `target`, one page at a time."""
    cursor = 0
    while True:
        commands, cursor = build_page_writes(kind, cursor, execute(build_page_read(kind, name, cursor)), target)
        yield commands
        if not cursor:
            return


def stream_commands(name: bytes, target: bytes, execute: Execute) -> Iterator[list[Command]]:
    """Yield the commands that copy a stream to `target`, including its groups, consumers and pending entries."""
    yield [("XGROUP", "CREATE", target, "new", "0", "MKSTREAM"), ("XGROUP", "DESTROY", target, "new")]
    for page in _iter_pages(execute, lambda first: ("XRANGE", name, first, "+", "COUNT", _PAGE_SIZE)):
        yield [("XADD", target, entry_id, *fields) for entry_id, fields in page]
    info = _pairs_to_dict(execute(("XINFO", "STREAM", name)))
    options: Command = ()
    if b"entries-added" in info:  # since Redis 7
        options = ("ENTRIESADDED", info[b"entries-added"], "MAXDELETEDID", info[b"max-deleted-entry-id"])
    yield [("XSETID", target, info[b"last-generated-id"], *options)]
    for group in map(_pairs_to_dict, execute(("XINFO", "GROUPS", name))):
        yield from _group_commands(name, target, group, execute)


def _group_commands(name: bytes, target: bytes, info: dict[bytes, Any], execute: Execute) -> Iterator[list[Command]]:
    group = info[b"name"]
    entries_read = info.get(b"entries-read")
    options: Command = () if entries_read is None else ("ENTRIESREAD", entries_read)
    yield [
        ("XGROUP", "CREATE", target, group, info[b"last-delivered-id"], *options),
        *[
            ("XGROUP", "CREATECONSUMER", target, group, _pairs_to_dict(consumer)[b"name"])
            for consumer in execute(("XINFO", "CONSUMERS", name, group))
        ],
    ]
    for page in _iter_pages(execute, lambda first: ("XPENDING", name, group, first, "+", _PAGE_SIZE)):
        yield [
            ("XCLAIM", target, group, consumer, 0, entry_id, "IDLE", idle_ms, "RETRYCOUNT", count, "FORCE", "JUSTID")
            for entry_id, consumer, idle_ms, count in page
        ]


def _iter_pages(execute: Execute, page_command: Callable[[bytes], Command]) -> Iterator[list[Any]]:
    """Yield pages of entries whose first item is an id. `page_command` builds the command that reads from an id."""
    last_id = b""
    # Redis 5 has no exclusive ranges, so filter out the last entry of the previous page.
    while page := [entry for entry in execute(page_command(last_id or b"-")) if entry[0] != last_id]:
        yield page
        last_id = page[-1][0]


def _pairs_to_dict(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))
