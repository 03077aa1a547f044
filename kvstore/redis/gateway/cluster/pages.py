"""Paginated reads for replies that are too large for a single request to the store.

All pages are read at the same revision and time, so the reply is consistent despite concurrent writes. Each page has
its own timeout, because reading a million members takes longer than the usual command timeout.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

from kvstore.protocol.errors import OutcomeUnknown, Unavailable
from kvstore.protocol.model import AT, Block, RunCommands
from kvstore.redis.arguments.patterns import literal_prefix
from kvstore.redis.arguments.scans import COUNT_MAX, CURSOR_PREFIX
from kvstore.redis.gateway.cluster.store import TIMEOUT_S, Store, rejection_reply
from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import REPLY_BYTES_MAX

_SCAN_COMMANDS = {b"KEYS": b"SCAN", b"SMEMBERS": b"SSCAN", b"HGETALL": b"HSCAN", b"HKEYS": b"HSCAN", b"HVALS": b"HSCAN"}
_LENGTH_COMMANDS = {b"LRANGE": b"LLEN", b"ZRANGE": b"ZCARD", b"ZREVRANGE": b"ZCARD"}
_RESP3_KINDS = {b"SMEMBERS": b"~", b"HGETALL": b"%"}

Page = tuple[int, bytes]
"""An element count and the encoded elements."""


def can_paginate(args: Command) -> bool:
    name = args[0].upper()
    return name in _SCAN_COMMANDS or (
        name in _LENGTH_COMMANDS and {option.upper() for option in args[4:]} <= {b"WITHSCORES", b"REV"}
    )


class Snapshot:
    """An MVCC snapshot of the keyspace, readable from `open` until its revision is compacted."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.revision = self._at_ms = 0

    async def open(self) -> None:
        """Pin the revision and time. The time comes from the log, so all nodes agree on which keys have expired.

        Raises `CommandError`, `Refused`, or `Unavailable` if the store does not reply.
        """
        request = RunCommands(self._store.root, (Block(0, 2, ((b"TIME",),)),))
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        reply = block_replies.AGAIN
        while reply == block_replies.AGAIN:
            timeout_s = max(0.001, deadline - asyncio.get_running_loop().time())
            try:
                result = await self._store.client.run_commands(request, writes=True, timeout=timeout_s)
            except OutcomeUnknown as failure:  # TIME has no side effects
                raise Unavailable(failure.message) from failure
            reply = result.answers[0]
            self.revision = result.revision
        seconds, microseconds = map(int, _check_reply(reply).split()[2::2])
        self._at_ms = 1000 * seconds + microseconds // 1000

    async def execute(self, database: int, protocol: int, commands: Sequence[Sequence[bytes]]) -> bytes:
        block = Block(database, protocol, ((AT, b"%d" % self.revision), *map(tuple, commands)), (), self._at_ms)
        reply = block_replies.CHANGED
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        while reply == block_replies.CHANGED:
            reply, _ = await self._store.execute(block, writes=False, deadline=deadline)
        return reply


class PagedReader:
    """Assembles the reply to a single command from pages."""

    def __init__(self, store: Store, database: int, protocol: int) -> None:
        self._snapshot = Snapshot(store)
        self._database = database
        self._protocol = protocol
        self._page_size = COUNT_MAX

    async def read(self, args: Command, on_page: Callable[[int], object]) -> bytes:
        """Return the reply to a command whose arguments have been validated. Raises `CommandError` or `KvError`.

        `on_page` is called with the size of each page in bytes, and may raise to abort the read.
        """
        name = args[0].upper()
        await self._snapshot.open()
        parts = []
        count = 0
        size_bytes = 0
        async for element_count, part in (
            self._scan(name, args[1]) if name in _SCAN_COMMANDS else self._range(name, args)
        ):
            parts.append(part)
            count += element_count
            size_bytes += len(part)
            if size_bytes > REPLY_BYTES_MAX:
                raise CommandError(
                    f"ERR reply exceeds the limit of {REPLY_BYTES_MAX >> 20} MiB; request less data at a time"
                )
            on_page(len(part))
        kind = _RESP3_KINDS.get(name, b"*") if self._protocol == 3 else b"*"
        return b"".join([b"%b%d\r\n" % (kind, count // 2 if kind == b"%" else count), *parts])

    async def _scan(self, name: bytes, argument: bytes) -> AsyncIterator[Page]:
        """Yield a command's pages by scanning. `argument` is the key, or the pattern in the case of KEYS."""
        is_keys = name == b"KEYS"
        cursor = prefix = CURSOR_PREFIX + (literal_prefix(argument) if is_keys else b"")
        while cursor.startswith(prefix):
            scan_args = (cursor, b"MATCH", argument) if is_keys else (argument, cursor)
            reply = await self._read_page(_SCAN_COMMANDS[name], *scan_args, b"COUNT", b"%d" % self._page_size)
            if reply is None:
                continue
            _, size, rest = reply.split(b"\r\n", 2)
            cursor, (count, part) = rest[: int(size[1:])], _parse_page(rest[int(size[1:]) + 2 :])
            if name in (b"HKEYS", b"HVALS"):
                first = 1 if name == b"HVALS" else 0
                count, part = count // 2, b"".join(split(part)[first::2])
            yield count, part

    async def _range(self, name: bytes, args: Command) -> AsyncIterator[Page]:
        size = int((await self._read_page(_LENGTH_COMMANDS[name], args[1]) or b"")[1:])
        first, last = (index + size if index < 0 else index for index in map(int, args[2:4]))
        first, last = max(0, first), min(size - 1, last)
        while first <= last:
            end = min(last, first + self._page_size - 1)
            reply = await self._read_page(name, args[1], b"%d" % first, b"%d" % end, *args[4:])
            if reply is not None:
                yield _parse_page(reply)
                first = end + 1

    async def _read_page(self, *args: bytes) -> bytes | None:
        """Return the reply to a command. If it is too large, halve the page size and return None."""
        reply = await self._snapshot.execute(self._database, self._protocol, [args])
        if reply == block_replies.TOO_LARGE and self._page_size > 1:
            self._page_size //= 2
            return None
        self._page_size = min(COUNT_MAX, self._page_size + 1 + self._page_size // 16)
        return _check_reply(reply)


def _parse_page(array: bytes) -> Page:
    header, _, elements = array.partition(b"\r\n")
    return int(header[1:]), elements


def _check_reply(block_reply: bytes) -> bytes:
    reply = rejection_reply(block_reply) if block_reply[:1].isalpha() else block_reply
    if reply[:1] == b"-":
        raise CommandError(reply[1 : reply.index(b"\r\n")].decode(errors="surrogateescape"))
    return reply
