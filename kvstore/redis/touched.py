"""Determines from its arguments which records a command accesses, for permission checks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress

from msgspec import Struct

from kvstore.protocol.model import DATABASE_COUNT, EFFECTS, Block, prefix_end
from kvstore.redis.arguments.registry import COMMANDS, ONE_KEY, Args
from kvstore.redis.internal import effects
from kvstore.redis.protocol.errors import RequestRefused
from kvstore.redis.storage.database import MESSAGES


class RecordAccess(Struct, frozen=True):
    """A record, or a range if `end` is not None."""

    start: bytes
    end: bytes | None
    is_written: bool


def touched_records(root: bytes, database: int, commands: Iterable[Args]) -> Iterator[RecordAccess]:
    """Yield the records that the commands access, skipping invalid commands.

    A command without key arguments, such as KEYS, accesses its whole database unless it is in `_KEYLESS_COMMANDS`. A
    key's auxiliary records, such as its members, are omitted.
    """
    for args in commands:
        command = COMMANDS.get(args[0].upper())
        if command is None or not command.accepts(args):
            continue
        if command.name == "PUBLISH":
            yield RecordAccess(root + MESSAGES, None, True)
            continue
        if command.name in _CROSS_DATABASE_COMMANDS:
            if command.name == "SELECT" and args[1].isdigit():
                if args[1] in _DATABASES:  # `SELECT 01` fails and leaves the selection unchanged
                    database = int(args[1])
                continue
            yield RecordAccess(root, prefix_end(root), command.writes)
            continue
        prefix = root + b"%d/" % database
        keys = command.keys.extract(args)
        for key in keys:
            yield RecordAccess(prefix + key, None, command.writes)
        if not keys and command.name not in _KEYLESS_COMMANDS:
            yield RecordAccess(prefix, prefix_end(prefix), command.writes)


def written_records(root: bytes, block: Block) -> Iterator[bytes]:
    """Yield the record keys named by a block's write commands. For COPY and MOVE, yield them in every database.

    This is faster than `touched_records`, but too imprecise for permission checks.
    """
    prefix = root + b"%d/" % block.database
    for args in block.commands:
        command = COMMANDS.get(args[0]) or COMMANDS.get(args[0].upper())
        if command is None or not command.accepts(args):
            if args[0] == EFFECTS and len(args) == 2:
                with suppress(RequestRefused):  # the block will be rejected, so it writes nothing
                    yield from effects.unpack(args[1]).written
            continue
        if command.keys is ONE_KEY and command.writes and command.name not in _CROSS_DATABASE_COMMANDS:  # most commands
            yield prefix + args[1]
        elif command.name == "SELECT" and args[1] in _DATABASES:
            prefix = root + args[1] + b"/"
        elif command.writes:
            for key in command.keys.extract(args):
                if command.name in _CROSS_DATABASE_COMMANDS:
                    yield from [root + b"%d/%b" % (number, key) for number in range(DATABASE_COUNT)]
                else:
                    yield prefix + key


_DATABASES = frozenset(b"%d" % number for number in range(DATABASE_COUNT))
# Commands that may access a database other than the selected one.
_CROSS_DATABASE_COMMANDS = frozenset(
    {"SELECT", "COPY", "MOVE", "FLUSHALL", "_EXPIRE", "_FLUSHALL", "_NEXT_CHORE", "_SET_EVENTS", "_SWEEP"}
)
_KEYLESS_COMMANDS = frozenset({"TIME", "PING", "ECHO", "_GET_EVENTS", "_RECORDS", "_CHANGES"})
