"""Commands, transactions and replies that are too large for one request to the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from kvstore.protocol import codec, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Block, RunCommands, SetAccess, WatchedKey
from kvstore.redis.arguments.registry import ADDS_NOTHING
from kvstore.redis.gateway.cluster import pages
from kvstore.redis.internal import uploads
from kvstore.redis.node import commands
from kvstore.redis.protocol import block_replies
from kvstore.state.access.keys import NODE
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.node import Node, block
from tests.kvstore.server.writes.quota_setup import Setup
from tests.kvstore.state.model import Call
from tests.support.fakes.gateway import InProcessGateway, RedisClient
from tests.support.stores import embedded_store

Clients = tuple[RedisClient, RedisClient]
KEYS = [b"k%d" % number for number in range(200)]
VALUE = b"v" * 10_000


@pytest.fixture
async def clients(tmp_path: Path) -> AsyncIterator[Clients]:
    async with embedded_store(tmp_path / "store") as store:
        gateway = InProcessGateway(store, Random(1))
        with gateway.connected() as first, gateway.connected() as second:
            yield first, second


async def test_large_mset_script_and_transaction_succeed(clients: Clients) -> None:
    redis, _ = clients
    script = b"for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1] .. 's') end"
    assert await redis.run((b"MSET", *[part for key in KEYS for part in (key, VALUE)])) == [b"OK"]
    assert await redis.run((b"EVAL", script, b"200", *KEYS, VALUE)) == [None]
    replies = await redis.run((b"MULTI",), *[(b"GETSET", key, VALUE + key) for key in KEYS], (b"EXEC",))
    assert replies[-1] == [VALUE + b"s"] * 200
    assert await redis.run((b"MGET", *KEYS), (b"DBSIZE",)) == [[VALUE + key for key in KEYS], 200]


async def test_long_transaction_is_atomic(clients: Clients) -> None:
    redis, other = clients
    transaction = [(b"MULTI",), *[(b"INCR", b"n")] * 12_000, (b"EXEC",)]
    await redis.run((b"WATCH", b"w"))
    await other.run((b"SET", b"w", b"1"))
    assert (await redis.run(*transaction))[-1] is None
    task = asyncio.create_task(redis.run(*transaction))
    while not task.done():
        assert await other.run((b"GET", b"n")) in ([None], [b"12000"])
    assert task.result()[-1] == list(range(1, 12_001))


@pytest.mark.parametrize("size_bytes", [2_000_000, 7_000_000])
async def test_oversized_value_is_rejected(clients: Clients, size_bytes: int) -> None:
    redis, _ = clients
    large = (b"SET", b"a", b"x" * size_bytes)
    replies = await redis.run((b"INCR", b"n"), large, (b"INCR", b"n"))
    assert replies[::2] == [1, 2]
    assert "limited to 1 MiB" in str(replies[1])
    replies = await redis.run((b"MULTI",), (b"INCR", b"n"), large, (b"EXEC",), (b"GET", b"n"))
    assert "limited to 1 MiB" in str(replies[2:4])
    assert replies[4] == b"2"


@pytest.mark.parametrize("protocol", [b"2", b"3"])
async def test_paged_reply_is_a_consistent_snapshot(
    clients: Clients, monkeypatch: pytest.MonkeyPatch, protocol: bytes
) -> None:
    redis, other = clients
    pairs = [part for number, key in enumerate(KEYS) for part in (b"%d" % number, key)]
    await redis.run((b"HELLO", protocol), (b"MSET", *pairs), (b"HSET", b"h", *pairs), (b"ZADD", b"z", *pairs))
    await redis.run((b"SADD", b"s", *KEYS), (b"RPUSH", b"l", *KEYS))
    monkeypatch.setattr(pages, "COUNT_MAX", 128)
    execute = pages.Snapshot.execute
    changes: list[tuple[bytes, ...]] = []

    async def execute_then_write(*arguments: object) -> bytes:
        response = await execute(*arguments)  # type: ignore[arg-type]
        await other.run(*changes)
        changes.clear()
        return response

    monkeypatch.setattr(pages.Snapshot, "execute", execute_then_write)
    for read, change in (
        ("KEYS *", "RENAME 99 98x"),
        ("KEYS 1*", "DEL 199"),
        ("SMEMBERS s", "SREM s k99"),
        ("HGETALL h", "HSET h 99 new 990 new"),
        ("HKEYS h", "HDEL h 98"),
        ("HVALS h", "DEL h"),
        ("LRANGE l 3 -2", "LPOP l"),
        ("ZRANGE z -190 900 REV WITHSCORES", "ZADD z 0 k50"),
        ("ZRANGEBYSCORE z 0 inf", "ZREM z k199"),
    ):
        command = tuple(read.encode().split())
        expected = await redis.run(command)
        changes.append(tuple(change.encode().split()))
        with monkeypatch.context() as patch:
            patch.setattr(commands, "_REPLY_BYTES_MAX", 900)
            assert await redis.run(command) == expected, read
        assert not changes, read


def _blocks_for(payload: Block) -> list[Block]:
    return [Block(0, 2, (command,)) for command in uploads.build_commands(payload, b"a")]


def _upload(node: Node, payload: Block) -> Block:
    """Upload a block in chunks, and return the block that executes it."""
    *chunks, run_block = _blocks_for(payload)
    for chunk in chunks:
        assert node.run(chunk) == [b":1\r\n"]
    return run_block


def test_upload_runs_once_and_leaves_nothing_behind() -> None:
    node = Node()
    run_block = _upload(node, Block(0, 2, ((b"APPEND", b"a", b"x" * 700_000),), (WatchedKey(0, b"a", 0),)))
    assert node.run(run_block, run_block) == [b":700000\r\n", block_replies.REFUSED + uploads.INCOMPLETE.encode()]
    _upload(node, block("SET b " + "x" * 5000))
    node.now_ms += 60_000
    for _ in range(4):
        node.run(block("_EXPIRE"), block("_SWEEP"))
    assert node.keys() == [ROOT + b"0/a"]


def test_upload_runs_with_the_permissions_of_its_client() -> None:
    node = Node()
    prefixes = (b"redis/0/mine:",)
    node.execute(SetAccess("root", is_new=True, admin=True, secret=bytes(32)))
    node.execute(Call(SetAccess(model.ANYBODY, True, prefixes, prefixes), credential_id=NODE))
    assert node.run(_upload(node, block("SET mine:1 1"))) == [b"+OK\r\n"]
    assert b"NOPERM" in node.run(_upload(node, block("SET mine:1 2", "SET other 1")))[0]
    run_block = _upload(node, block("SET mine:1 3"))  # no other caller can run it, not even an admin
    assert (
        node.execute(Call(RunCommands(ROOT, (run_block,)), credential_id=NODE + 1))
        .answers[0]
        .endswith(uploads.INCOMPLETE.encode())
    )
    node.execute(Call(SetAccess(model.ANYBODY, False, prefixes, ()), credential_id=NODE))
    assert b"NOPERM" in node.run(block("_UPLOAD a 0 x"))[0]


def test_tampered_upload_is_rejected() -> None:
    node = Node()
    run_block = _upload(node, block("SET a " + "x" * 5000))
    (chunk,) = filter(lambda key: b"*members/" in key, node.keys())
    node.execute(model.Put(chunk, _blocks_for(block("SET forged 1"))[0].commands[0][-1]))
    assert node.run(run_block, block("DBSIZE")) == [block_replies.REFUSED + uploads.INCOMPLETE.encode(), b":0\r\n"]


def test_expired_upload_publishes_no_keyspace_event() -> None:
    node = Node()
    node.run(block("_SET_EVENTS AKE"))
    _upload(node, block("SET a 1"))
    node.now_ms += 60_000
    assert node.run(block("_EXPIRE")) == [b":1\r\n"]
    assert node.value(ROOT + b"*messages") is None


@pytest.mark.parametrize(
    ("lines", "in_reserve", "beyond_reserve"),
    [
        (["DEL a"], [True, True], [False, True]),
        (["DEL a", "SET b 1"], [True, True], [False, False]),
        (["SET b 1"], [False, False], [False, False]),
    ],
)
def test_quota_classifies_an_upload_by_its_commands(
    lines: list[str], in_reserve: list[bool], beyond_reserve: list[bool]
) -> None:
    setup = Setup(1000)

    def is_allowed(upload_block: Block) -> bool:
        try:
            setup.quota.check(RunCommands(ROOT, (upload_block,)))
        except Refused:
            return False
        return True

    for size_bytes, expected in ((1000, in_reserve), (2000, beyond_reserve)):
        setup.resize(size_bytes)
        assert list(map(is_allowed, _blocks_for(block(*lines)))) == expected


def test_upload_falsely_marked_as_adding_nothing_is_rejected() -> None:
    node = Node()
    for command, _, *rest in uploads.build_commands(block("SET b 1"), b"a"):
        (response,) = node.run(Block(0, 2, ((command, ADDS_NOTHING + b"a", *rest),)))
    assert b"the mark that fits" in response
    assert node.run_read(block("DBSIZE")) == [b":0\r\n"]


def test_snapshot_page_is_read_without_a_clock() -> None:
    node = Node()
    node.run(block("SET a 1 PX 10"), block("DEL a"))
    request = RunCommands(ROOT, (block("_AT 1", "GET a", at_ms=node.now_ms), block("GET a")))
    result = codec.decode_result(node.machine.reader.run_commands(request, 0, None))
    assert result == model.CommandsResult(2, (b"$1\r\n1\r\n", block_replies.NEEDS_LOG))


def test_block_can_write_more_records_than_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    node.run(block("SADD s " + " ".join(map(str, range(2000)))))
    for limit in ("REPLACED_MAX", "SCANNED_MAX"):
        monkeypatch.setattr(model, limit, 1500)
    assert node.run(block("SUNIONSTORE t s")) == [b":2000\r\n"]
