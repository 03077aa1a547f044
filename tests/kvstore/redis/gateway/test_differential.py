"""Differential tests of the gateway against a real Redis server.

Random commands of all types are sent in pipelines, transactions and scripts, over both RESP2 and RESP3. Each pipeline
ends by reading a few keys in full.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from kvstore.redis.commands import keys
from kvstore.redis.gateway.resp.replies import split
from tests.kvstore.redis.gateway.test_gateway import gateway
from tests.kvstore.redis.real_server import needs_redis, redis_server
from tests.support.stores import embedded_store

# Placeholders for random arguments. Those in `KEYS` usually expand to a key of the type that the command expects.
KEYS = {
    "S": (b"string", b"number"), "H": (b"hash", b"hash:2"), "L": (b"list", b"list:2"), "E": (b"set", b"set:2"),
    "Z": (b"zset", b"zset:2"), "X": (b"stream",),
}  # fmt: skip
ALL_KEYS = (*(key for keys in KEYS.values() for key in keys), b"none")
KINDS = {
    "m": (b"a", b"b", b"c", b"7", b"", b"m" * 300),
    "v": (b"1", b"-5", b"hello", b"", b"10", b"9223372036854775807", b"x" * 1500, b" 1"),
    "i": (b"0", b"0", b"1", b"-1", b"2", b"-3", b"100", b"-9223372036854775808", b"x"),
    "n": (b"1", b"2", b"-7", b"0.5", b"x", b"inf"),
    "s": (b"-inf", b"+inf", b"0", b"(1", b"2", b"-1", b"x"),
    "t": (b"99999999999", b"99999999999", b"1", b"-1", b"x", b"9223372036854775807"),
    "T": (b"99999999999", b"-1", b"x"),
    "w": (b"LEFT", b"RIGHT", b"left", b"x"),
    "o": (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR", b"GET", b"KEEPTTL", b"x"),
    "d": (b"0", b"1", b"1", b"0", b"15", b"16", b"x"),
    "-": (b"-", b"0", b"5", b"(7"),
    "+": (b"+", b"+", b"9", b"(12-1"),
    "*": (b"*", b"*", b"s*", b"[hl]*", b"none"),
}
TEMPLATES = """
GET S | SET S v | SET S v o | SET S v o o | SET S v EXAT T | SETNX S v | GETSET S v | GETDEL S | GETEX S o | MGET S S H
MSET S v S v | MSETNX S v none v | APPEND S v | STRLEN S | GETRANGE S i i | SETRANGE S 3 v | INCR S | DECRBY S i
INCRBY S i | DEL ? | DEL ? ? | UNLINK ? | EXISTS ? ? ? | TYPE ? | TOUCH ? ? | EXPIREAT ? t | PEXPIREAT ? t o | PERSIST ?
EXPIRETIME ? | PEXPIRETIME ? | RENAME ? ? | RENAMENX ? none | COPY ? none | COPY ? ? REPLACE | COPY ? ? DB d | MOVE ? d
SELECT d | KEYS * | DBSIZE | SCAN 0 COUNT 1000 | SCAN 0 MATCH * COUNT 1000 TYPE set | FLUSHDB | FLUSHALL SYNC | ECHO v
HSET H m v | HSET H m v m v | HSET H @ | HSETNX H m v | HGET H m | HMGET H m m | HGETALL H | HDEL H m m | HLEN H
HKEYS H | HSTRLEN H m | HEXISTS H m | HVALS H | HINCRBY H m i | HSCAN H 0 COUNT 1000 | HRANDFIELD H 1000
HINCRBYFLOAT H m 2
LPUSH L m m | RPUSH L m | RPUSH L @ | LPUSHX L m | LPOP L | RPOP L i | LLEN L | LRANGE L i i | LINDEX L i | LSET L i m
LINSERT L BEFORE m v | LREM L i m | LTRIM L i i | LPOS L m COUNT i | LMOVE L L w w | RPOPLPUSH L L | LMPOP 2 L L w
BLPOP L L 0.01 | BRPOP L 0.01 | BLMOVE L L w w 0.01 | BLMPOP 0.01 1 L w COUNT 2 | SORT L ALPHA | SORT L ALPHA STORE L
SADD E m m | SADD E @ | SREM E m m | SMEMBERS E | SISMEMBER E m | SMISMEMBER E m m | SCARD E | SMOVE E E m | SPOP E 1000
SINTER E E | SUNION E E | SDIFF E E | SUNIONSTORE E E E | SINTERSTORE E E E | SINTERCARD 2 E E | SSCAN E 0 COUNT 1000
ZADD Z n m | ZADD Z n m n m | ZADD Z o n m | ZADD Z @ | ZINCRBY Z n m | ZREM Z m | ZSCORE Z m | ZMSCORE Z m m | ZCARD Z
ZRANK Z m | ZCOUNT Z s s | ZRANGE Z i i | ZRANGE Z i i WITHSCORES | ZRANGE Z s s BYSCORE LIMIT 0 2 | ZREVRANGE Z i i
ZPOPMIN Z | ZPOPMAX Z 2 | BZPOPMIN Z Z 0.01 | ZMPOP 1 Z MIN | ZREMRANGEBYRANK Z i i | ZREMRANGEBYSCORE Z s s
ZUNION 2 Z Z WITHSCORES | ZINTERSTORE Z 2 Z Z | ZUNIONSTORE Z 2 Z E | ZDIFF 2 Z E | ZRANGESTORE Z Z i i
XADD X # m v | XADD X MAXLEN 5 # m v | XLEN X | XRANGE X - + | XREVRANGE X + - COUNT 2 | XREAD COUNT 3 STREAMS X 0
XREAD BLOCK 10 STREAMS X $ | XREAD BLOCK 10 COUNT 1 STREAMS X none 5 0 | XDEL X 7 | XTRIM X MAXLEN 3
XGROUP CREATE X g 0 | XREADGROUP GROUP g ann COUNT 2 STREAMS X > | XREADGROUP GROUP g bob STREAMS X 0 | XACK X g 1-0 2-0
XPENDING X g | XGROUP DESTROY X g | PUBLISH v v | NOPE S v | CLIENT GETNAME | CLIENT SETNAME m | PING | PING v
"""
COMMANDS = [template.split() for template in TEMPLATES.replace("\n", "|").split("|") if template.strip()]
# One command per type that reads a whole value. On a key of another type, it returns an error.
READ_COMMANDS = ("GET {}", "HGETALL {}", "LRANGE {} 0 -1", "SMEMBERS {}", "ZRANGE {} 0 -1 WITHSCORES", "XRANGE {} - +")
UNORDERED_COMMANDS = frozenset(
    b"HGETALL HKEYS HRANDFIELD HSCAN HVALS KEYS SCAN SDIFF SINTER SMEMBERS SPOP SSCAN SUNION".split()
)
# Without their last argument, these either pick a random member, or fail with a message that Redis words differently in
# scripts and transactions.
NEVER_TRUNCATED = ("CLIENT", "HRANDFIELD", "SPOP", "XGROUP", "XREAD")
MANY_MEMBERS = [b"%d" % number for number in range(150)]
SCRIPT = b"return redis.call(unpack(ARGV))"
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

Command = Sequence[bytes]


class CommandGenerator(Random):
    """Generates random commands. `last_id_ms` is the timestamp of the latest stream entry id."""

    last_id_ms = 0

    def argument(self, letter: str) -> bytes:
        if letter in KEYS:
            return self.choice(KEYS[letter] if self.random() < 0.93 else ALL_KEYS)
        if letter == "#":
            self.last_id_ms += 1
            return b"%d-0" % self.last_id_ms
        if letter == "?":
            return self.choice(ALL_KEYS)
        return self.choice(KINDS[letter]) if letter in KINDS else letter.encode()

    def command(self) -> Command:
        name, *letters = self.choice(COMMANDS)
        args = [self.argument(letter) for letter in letters if letter != "@"]
        if "@" in letters:
            args += (
                [part for number in MANY_MEMBERS for part in (number, number)]
                if name in ("HSET", "ZADD")
                else MANY_MEMBERS
            )
        if self.random() < 0.02 and name not in NEVER_TRUNCATED:
            args = args[:-1]
        return [(name if self.random() < 0.8 else name.lower()).encode(), *args]

    def commands(self) -> list[Command]:
        """Return a random pipeline."""
        pipeline = [self.command() for _ in range(self.choice((1, 3, 10, 30)))]
        roll = self.random()
        if roll < 0.2:
            pipeline = [[b"MULTI"], *pipeline, [b"EXEC" if self.random() < 0.9 else b"DISCARD"]]
            if self.random() < 0.3:
                pipeline = [[b"WATCH", self.choice(ALL_KEYS)], self.command(), *pipeline]
        elif roll < 0.4:
            pipeline = [
                [b"EVAL", SCRIPT, b"0", *args] for args in pipeline if not args[0].upper().startswith(b"SELECT")
            ]
        reads = [command.format(self.choice(ALL_KEYS).decode()).encode().split() for command in READ_COMMANDS]
        return [*pipeline, *reads]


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
