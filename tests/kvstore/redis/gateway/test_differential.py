"""Differential tests of the gateway against a real Redis server.

Random commands of all types are sent in pipelines, transactions and scripts, over both RESP2 and RESP3. Each pipeline
ends by reading a few keys in full.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from kvstore.redis.commands import keys
from kvstore.redis.gateway.resp.replies import split
from tests.kvstore.redis.gateway.connections import gateway
from tests.kvstore.redis.gateway.random_commands import (
    UNORDERED_COMMANDS,
    Command,
    CommandGenerator,
)
from tests.kvstore.redis.real_server import needs_redis, redis_server
from tests.support.stores import embedded_store

END_MARKER = b"the end"
# Each line is one client's pipeline.
CONVERSATIONS = """
CLIENT REPLY SKIP | ECHO a | ECHO b | CLIENT REPLY SKIP | CLIENT REPLY SKIP | ECHO c | ECHO d | CLIENT REPLY x
CLIENT REPLY OFF | ECHO a | CLIENT REPLY SKIP | ECHO b | CLIENT REPLY ON | ECHO c | CLIENT REPLY OFF | RESET | ECHO d
CLIENT GETNAME | CLIENT SETNAME a | CLIENT GETNAME | CLIENT NO-EVICT on | CLIENT NO-EVICT x | CLIENT UNBLOCK x
CLIENT KILL ID 0 | CLIENT KILL ID 9999 | CLIENT KILL ID x | CLIENT KILL TYPE x | CLIENT KILL TYPE master
CLIENT KILL a | CLIENT KILL SKIPME x | CLIENT KILL ID 1 x | CLIENT LIST x | CLIENT LIST TYPE x | CLIENT LIST ID x
CLIENT KILL TYPE pubsub SKIPME no
CLIENT GETNAME | UNSUBSCRIBE a | CLIENT REPLY SKIP | UNSUBSCRIBE b | PING | CLIENT REPLY OFF | PSUBSCRIBE c | RESET
CLIENT GETNAME | CLIENT GETNAME | QUIT
MULTI | SAVE | EXEC | CONFIG SET maxmemory 0 | FUNCTION FLUSH | FUNCTION LIST | OBJECT HELP a | XGROUP HELP a
MEMORY USAGE nope | MEMORY USAGE nope SAMPLES x | MEMORY USAGE nope SAMPLES -1 | MEMORY USAGE nope x 1 | MEMORY x
SUBSCRIBE a | PING | PING x | PING x y | GET a | UNSUBSCRIBE | PING | GET
EXEC a | EXEC | WATCH a | EXEC | SET a 1 | MULTI | INCR a | EXEC | MULTI | EXEC a | EXEC | MULTI | GET | EXEC | DISCARD
MULTI | SELECT x | UNWATCH | SELECT 99 | SELECT 1 | SET a 1 | EXEC | GET a
WATCH a | SET a 2 | MULTI | SELECT 0 | EXEC | GET a
XADD $ 1-1 a b | XREAD BLOCK 10 STREAMS $ 0 | XREAD BLOCK 10 STREAMS $ $
MULTI | SET a 1 | EVALSHA ffffffffffffffffffffffffffffffffffffffff 0 | INCR a | EXEC | EVALSHA f 0
MULTI | _SET_EVENTS KEA | _FLUSHALL | EXEC | _nope a
SET a 1 | EXPIRE a -9223372036854776 | PEXPIREAT a -9223372036854775808 | GET a | BGSAVE x | BGSAVE SCHEDULE x
EVAL "for i = 1, 99 do redis.call('SET', i, i) end" 0 | DBSIZE | FLUSHALL | DBSIZE
EVAL "for i = 1, 99 do redis.call('SET', i, i) end" 0 | EVAL "local cursor, count = 0, 0 repeat local page = \
redis.call('SCAN', cursor) cursor = tonumber(page[1]) count = count + #page[2] until cursor == 0 return count" 0
"""
REPLIES_BYTES_MAX = 2**26


Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def gateway_and_redis(directory: Path) -> AsyncIterator[Callable[[], Awaitable[list[Streams]]]]:
    """Yield a function that opens two connections: the first to a gateway, the second to a Redis server."""
    connections: list[Streams] = []
    with redis_server(directory):
        async with embedded_store(directory / "store") as store, gateway(store) as ours:
            port = int(ours.address.rpartition(":")[2])

            async def connect() -> list[Streams]:
                connections.append(await asyncio.open_connection("127.0.0.1", port, limit=REPLIES_BYTES_MAX))
                connections.append(
                    await asyncio.open_unix_connection(directory / "redis.sock", limit=REPLIES_BYTES_MAX)
                )
                return connections[-2:]

            try:
                yield connect
            finally:
                for _, writer in connections:
                    writer.close()


async def run(streams: Streams, commands: Sequence[Command]) -> list[bytes]:
    """Send the commands as a pipeline and return their raw replies."""
    reader, writer = streams
    parts = [
        part
        for args in (*commands, [b"ECHO", END_MARKER])
        for part in (b"*%d\r\n" % len(args), *map(_bulk_string, args))
    ]
    writer.write(b"".join(parts))
    return split(await reader.readuntil(_bulk_string(END_MARKER)))[:-1]


def _bulk_string(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def pair_with_replies(commands: Sequence[Command], replies: Sequence[bytes]) -> Iterator[tuple[Command, object]]:
    """Yield each command with its reply, unpacking transactions and sorting the lines of unordered replies."""
    queued = []
    for args, reply in zip(commands, replies, strict=True):
        if reply == b"+QUEUED\r\n":
            queued.append(args)
        elif args[0] == b"EXEC" and queued and reply[:2] not in (b"*-", b"_\r", b"-E"):
            yield from pair_with_replies(queued, split(reply[reply.index(b"\n") + 1 :]))
        else:
            name = args[3 if args[0] == b"EVAL" else 0].upper()
            yield args, sorted(reply.split(b"\r\n")) if name in UNORDERED_COMMANDS else reply


@needs_redis
@pytest.mark.parametrize("protocol", [2, 3])
async def test_random_commands_match_redis(tmp_path: Path, protocol: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "FLUSH_BATCH_MAX", 5)  # so that FLUSHDB takes several requests
    rng = CommandGenerator(protocol)
    async with gateway_and_redis(tmp_path) as connect:
        connections = await connect()
        for connection in connections:
            await run(connection, [[b"HELLO", b"%d" % protocol]])
        for _ in range(60):
            commands = rng.commands()
            replies = [await run(connection, commands) for connection in connections]
            for (args, ours), (_, theirs) in zip(
                *[pair_with_replies(commands, batch) for batch in replies], strict=True
            ):
                assert ours == theirs, args


@needs_redis
async def test_scripted_conversations_match_redis(tmp_path: Path) -> None:
    async with gateway_and_redis(tmp_path) as connect:
        for line in CONVERSATIONS.strip().split("\n"):
            received = []
            for reader, writer in await connect():
                writer.write(f"FLUSHALL | {line} | QUIT | ECHO x | ".replace(" | ", "\r\n").encode())
                received.append((await reader.read()).split(b"\r\n"))
            assert received[0] == received[1], line
