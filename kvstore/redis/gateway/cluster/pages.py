"""Reads a whole database or a whole key in pages, if the reply is too large for one request to the store.

All pages are read at one revision and one time. So the reply is that of one moment, whatever others write meanwhile.
Each page is a short request, and has its own time: a read of a million members takes longer than other commands may.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

from kvstore.protocol.errors import OutcomeUnknown, Unavailable
from kvstore.protocol.model import AT, Block, RunCommands
from kvstore.redis import answers
from kvstore.redis.arguments.patterns import literal_start
from kvstore.redis.arguments.scans import COUNT_MAX, NAME
from kvstore.redis.gateway.cluster.store import TIMEOUT_S, Store, refusal
from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import REPLY_BYTES_MAX

# The command that reads a page of these.
_SCANS = {b"KEYS": b"SCAN", b"SMEMBERS": b"SSCAN", b"HGETALL": b"HSCAN", b"HKEYS": b"HSCAN", b"HVALS": b"HSCAN"}
# These take a range of indexes. The other command returns how many members there are.
_RANGES = {b"LRANGE": b"LLEN", b"ZRANGE": b"ZCARD", b"ZREVRANGE": b"ZCARD"}
_RESP3_KINDS = {b"SMEMBERS": b"~", b"HGETALL": b"%"}

Page = tuple[int, bytes]
"""The number of the elements of an array, and their bytes."""


def has_pages(args: Command) -> bool:
    """Return whether `Pages.read` takes this command."""
    name = args[0].upper()
    return name in _SCANS or (name in _RANGES and {option.upper() for option in args[4:]} <= {b"WITHSCORES", b"REV"})


class Snapshot:
    """The keys of the store as they are when `begin` is called. They can be read until history is compacted."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.revision = self._at_ms = 0

    async def begin(self) -> None:
        """Choose the moment. It comes from the log, so that all nodes agree on which keys have expired by then.

        Raises `CommandError` and `Refused`, or `Unavailable` if the store does not answer.
        """
        request = RunCommands(self._store.root, (Block(0, 2, ((b"TIME",),)),))
        until = asyncio.get_running_loop().time() + TIMEOUT_S
        response = answers.AGAIN
        while response == answers.AGAIN:
            timeout_s = max(0.001, until - asyncio.get_running_loop().time())
            try:
                result = await self._store.client.run_commands(request, writes=True, timeout=timeout_s)
            except OutcomeUnknown as unknown:  # it changes nothing
                raise Unavailable(unknown.message) from unknown
            response, self.revision = result.answers[0], result.revision
        seconds, microseconds = map(int, _unless_error(response).split()[2::2])
        self._at_ms = 1000 * seconds + microseconds // 1000

    async def ask(self, database: int, protocol: int, commands: Sequence[Sequence[bytes]]) -> bytes:
        """Run commands that read, and return what `Store.ask` answers."""
        block = Block(database, protocol, ((AT, b"%d" % self.revision), *map(tuple, commands)), (), self._at_ms)
        response, until = answers.CHANGED, asyncio.get_running_loop().time() + TIMEOUT_S
        while response == answers.CHANGED:
            response, _ = await self._store.ask(block, writes=False, until=until)
        return response


class Pages:
    """Reads one command."""

    def __init__(self, store: Store, database: int, protocol: int) -> None:
        self._snapshot = Snapshot(store)
        self._database = database
        self._protocol = protocol
        self._count = COUNT_MAX  # of the next page

    async def read(self, args: Command, grown: Callable[[int], object]) -> bytes:
        """Return the reply to a command whose arguments are right. Raises `CommandError` and `KvError`.

        `grown` gets the size of each page in bytes. It may raise, to end the read.
        """
        name = args[0].upper()
        await self._snapshot.begin()
        parts, count, size_bytes = [], 0, 0
        async for elements, part in self._scan(name, args[1]) if name in _SCANS else self._range(name, args):
            parts.append(part)
            count += elements
            size_bytes += len(part)
            if size_bytes > REPLY_BYTES_MAX:
                raise CommandError(f"ERR a reply may have {REPLY_BYTES_MAX >> 20} MiB; ask for less at a time")
            grown(len(part))
        kind = _RESP3_KINDS.get(name, b"*") if self._protocol == 3 else b"*"
        return b"".join([b"%b%d\r\n" % (kind, count // 2 if kind == b"%" else count), *parts])

    async def _scan(self, name: bytes, argument: bytes) -> AsyncIterator[Page]:
        """Yield the pages of a command whose only argument is a key, or the pattern of KEYS."""
        is_keys = name == b"KEYS"
        cursor = first = NAME + (literal_start(argument) if is_keys else b"")
        while cursor.startswith(first):
            where = (cursor, b"MATCH", argument) if is_keys else (argument, cursor)
            reply = await self._ask(_SCANS[name], *where, b"COUNT", b"%d" % self._count)
            if reply is None:
                continue
            _, size, rest = reply.split(b"\r\n", 2)
            cursor, (count, part) = rest[: int(size[1:])], _page(rest[int(size[1:]) + 2 :])
            if name in (b"HKEYS", b"HVALS"):
                count, part = count // 2, b"".join(split(part)[name == b"HVALS" :: 2])
            yield count, part

    async def _range(self, name: bytes, args: Command) -> AsyncIterator[Page]:
        size = int((await self._ask(_RANGES[name], args[1]) or b"")[1:])
        first, last = (index + size if index < 0 else index for index in map(int, args[2:4]))
        first, last = max(0, first), min(size - 1, last)
        while first <= last:
            end = min(last, first + self._count - 1)
            reply = await self._ask(name, args[1], b"%d" % first, b"%d" % end, *args[4:])
            if reply is not None:
                yield _page(reply)
                first = end + 1

    async def _ask(self, *args: bytes) -> bytes | None:
        """Return the reply to a command. Returns None if it is too large: the next page is smaller then."""
        response = await self._snapshot.ask(self._database, self._protocol, [args])
        if response == answers.TOO_LARGE and self._count > 1:
            self._count //= 2
            return None
        self._count = min(COUNT_MAX, self._count + 1 + self._count // 16)
        return _unless_error(response)


def _page(array: bytes) -> Page:
    head, _, elements = array.partition(b"\r\n")
    return int(head[1:]), elements


def _unless_error(response: bytes) -> bytes:
    """Return the response of the store. Raises `CommandError` if it is an error."""
    reply = refusal(response) if response[:1].isalpha() else response
    if reply[:1] == b"-":
        raise CommandError(reply[1 : reply.index(b"\r\n")].decode(errors="surrogateescape"))
    return reply
