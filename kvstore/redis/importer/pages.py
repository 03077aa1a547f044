"""Reads a key from the source server in pages, and builds the commands that write each page to the target."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from msgspec import Struct

Command = tuple[bytes | str | int, ...]
Ask = Callable[[Command], Any]
"""Sends a command to the source server and returns its reply. Raises `redis.ResponseError`."""

_MEMBERS_MAX = 500
# Well below the store's request limit of 1.5 MiB.
_COMMAND_BYTES_MAX = 256 * 1024


class Table(Struct, frozen=True):
    """The commands that read and write a collection type. `width` is the number of arguments per member."""

    read: str
    write: str
    width: int


TABLES = {
    "hash": Table("HSCAN", "HSET", 2),
    "list": Table("LRANGE", "RPUSH", 1),
    "set": Table("SSCAN", "SADD", 1),
    "zset": Table("ZSCAN", "ZADD", 2),
}


def read_members(kind: str, name: bytes, at: int) -> Command:
    """Return the command that reads a page of members. `cursor` is 0 for the first page."""
    if kind == "list":
        return (TABLES[kind].read, name, at, at + _MEMBERS_MAX - 1)
    return (TABLES[kind].read, name, at, "COUNT", _MEMBERS_MAX)


def write_members(kind: str, at: int, reply: Any, to: bytes) -> tuple[list[Command], int]:
    """Return the commands that add a page of members to `target`, and the next cursor (0 after the last page)."""
    if kind == "list":
        members, next_at = reply, at + len(reply) if len(reply) == _MEMBERS_MAX else 0
    else:
        members, next_at = reply[1], int(reply[0])
    if kind == "zset":
        members = members[::-1]  # ZADD takes each score before its member
    table = TABLES[kind]
    commands: list[list[bytes]] = []
    size_bytes = 0
    for place in range(0, len(members), table.width):
        member = members[place : place + table.width]
        size_bytes += sum(map(len, member))
        if not commands or size_bytes > _COMMAND_BYTES_MAX:
            commands.append([])
            size_bytes = sum(map(len, member))
        commands[-1] += member
    return [(table.write, to, *arguments) for arguments in commands], next_at


def members_of(kind: str, name: bytes, to: bytes, ask: Ask) -> Iterator[list[Command]]:
    """Yield the commands that copy a collection to the key `target`, one page at a time."""
    at = 0
    while True:
        commands, at = write_members(kind, at, ask(read_members(kind, name, at)), to)
        yield commands
        if not at:
            return


# --- streams ----------------------------------------------------------------------------------------------------------


def stream_of(name: bytes, to: bytes, ask: Ask) -> Iterator[list[Command]]:
    """Yield the commands that copy a stream to `target`, including its groups, consumers and pending entries."""
    yield [("XGROUP", "CREATE", to, "new", "0", "MKSTREAM"), ("XGROUP", "DESTROY", to, "new")]
    for page in _entries(ask, lambda first: ("XRANGE", name, first, "+", "COUNT", _MEMBERS_MAX)):
        yield [("XADD", to, entry_id, *fields) for entry_id, fields in page]
    about = _fields(ask(("XINFO", "STREAM", name)))
    numbers: Command = ()
    if b"entries-added" in about:  # since Redis 7
        numbers = ("ENTRIESADDED", about[b"entries-added"], "MAXDELETEDID", about[b"max-deleted-entry-id"])
    yield [("XSETID", to, about[b"last-generated-id"], *numbers)]
    for group in map(_fields, ask(("XINFO", "GROUPS", name))):
        yield from _group_of(name, to, group, ask)


def _group_of(name: bytes, to: bytes, about: dict[bytes, Any], ask: Ask) -> Iterator[list[Command]]:
    group, read = about[b"name"], about.get(b"entries-read")
    numbers: Command = () if read is None else ("ENTRIESREAD", read)
    yield [
        ("XGROUP", "CREATE", to, group, about[b"last-delivered-id"], *numbers),
        *[
            ("XGROUP", "CREATECONSUMER", to, group, _fields(consumer)[b"name"])
            for consumer in ask(("XINFO", "CONSUMERS", name, group))
        ],
    ]
    for page in _entries(ask, lambda first: ("XPENDING", name, group, first, "+", _MEMBERS_MAX)):
        yield [
            ("XCLAIM", to, group, consumer, 0, entry_id, "IDLE", idle_ms, "RETRYCOUNT", count, "FORCE", "JUSTID")
            for entry_id, consumer, idle_ms, count in page
        ]


def _entries(ask: Ask, read: Callable[[bytes], Command]) -> Iterator[list[Any]]:
    """Yield pages of entries whose first item is an id. `page_command` builds the command that reads from an id."""
    last = b""
    # Redis 5 has no exclusive ranges, so filter out the last entry of the previous page.
    while page := [entry for entry in ask(read(last or b"-")) if entry[0] != last]:
        yield page
        last = page[-1][0]


def _fields(reply: list[Any]) -> dict[bytes, Any]:
    """Convert a flat list of names and values to a dict."""
    return dict(zip(reply[::2], reply[1::2], strict=True))
