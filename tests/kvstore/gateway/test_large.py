"""Commands, transactions and replies that are too large for one request to the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from kvstore.gateway import pages
from kvstore.protocol import model
from kvstore.protocol.model import Block, RunCommands, SetAccess, WatchedKey
from kvstore.redis import answers, uploads
from kvstore.state import commands
from kvstore.state.access import NODE
from tests.fakes.gateway import OwnGateway, RedisClient
from tests.kvstore.redis.test_state import ROOT, Node, block
from tests.kvstore.state.model import Call
from tests.stores import embedded_store

Clients = tuple[RedisClient, RedisClient]
KEYS = [b"k%d" % number for number in range(200)]
VALUE = b"v" * 10_000


@pytest.fixture
async def clients(tmp_path: Path) -> AsyncIterator[Clients]:
    async with embedded_store(tmp_path / "store") as store:
        gateway = OwnGateway(store, Random(1))
        with gateway.connected() as one, gateway.connected() as other:
            yield one, other


async def test_large_values_are_written_together(clients: Clients) -> None:
    redis, _ = clients
    script = b"for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1] .. 's') end"
    assert await redis.run((b"MSET", *[part for key in KEYS for part in (key, VALUE)])) == [b"OK"]
    assert await redis.run((b"EVAL", script, b"200", *KEYS, VALUE)) == [None]
    replies = await redis.run((b"MULTI",), *[(b"GETSET", key, VALUE + key) for key in KEYS], (b"EXEC",))
    assert replies[-1] == [VALUE + b"s"] * 200
    assert await redis.run((b"MGET", *KEYS), (b"DBSIZE",)) == [[VALUE + key for key in KEYS], 200]


async def test_a_long_transaction_takes_effect_at_one_moment_or_not_at_all(clients: Clients) -> None:
    redis, other = clients
    transaction = [(b"MULTI",), *[(b"INCR", b"n")] * 12_000, (b"EXEC",)]
    await redis.run((b"WATCH", b"w"))
    await other.run((b"SET", b"w", b"1"))
    assert (await redis.run(*transaction))[-1] is None
    running = asyncio.create_task(redis.run(*transaction))
    while not running.done():
        assert await other.run((b"GET", b"n")) in ([None], [b"12000"])
    assert running.result()[-1] == list(range(1, 12_001))


@pytest.mark.parametrize("size_bytes", [2_000_000, 7_000_000])
async def test_a_value_that_is_too_large_gets_an_error(clients: Clients, size_bytes: int) -> None:
    redis, _ = clients
    large = (b"SET", b"a", b"x" * size_bytes)
    replies = await redis.run((b"INCR", b"n"), large, (b"INCR", b"n"))
    assert replies[::2] == [1, 2]
    assert "may have 1 MiB" in str(replies[1])
    replies = await redis.run((b"MULTI",), (b"INCR", b"n"), large, (b"EXEC",), (b"GET", b"n"))
    assert "may have 1 MiB" in str(replies[2:4])
    assert replies[4] == b"2"


@pytest.mark.parametrize("protocol", [b"2", b"3"])
async def test_a_reply_in_pages_is_the_same_and_of_one_moment(
    clients: Clients, monkeypatch: pytest.MonkeyPatch, protocol: bytes
) -> None:
    redis, other = clients
    pairs = [part for number, key in enumerate(KEYS) for part in (b"%d" % number, key)]
    await redis.run((b"HELLO", protocol), (b"MSET", *pairs), (b"HSET", b"h", *pairs), (b"ZADD", b"z", *pairs))
    await redis.run((b"SADD", b"s", *KEYS), (b"RPUSH", b"l", *KEYS))
    monkeypatch.setattr(pages, "COUNT_MAX", 128)
    ask = pages.Snapshot.ask
    changes: list[tuple[bytes, ...]] = []

    async def disturbed(*arguments: object) -> bytes:
        answer = await ask(*arguments)  # type: ignore[arg-type]
        await other.run(*changes)
        changes.clear()
        return answer

    monkeypatch.setattr(pages.Snapshot, "ask", disturbed)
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
            patch.setattr(commands, "_ANSWER_BYTES_MAX", 900)
            assert await redis.run(command) == expected, read
        assert not changes, read


def _upload(node: Node, whole: Block, name: bytes = b"a") -> Block:
    """Upload a block, and return the one that runs it."""
    for number, piece in enumerate(uploads.pieces_of(whole)):
        assert node.run(Block(0, 2, ((uploads.UPLOAD, name, b"%d" % number, piece),))) == [b":1\r\n"]
    return Block(0, 2, ((uploads.UPLOADED, name),))


def test_an_upload_runs_once_and_leaves_nothing_behind() -> None:
    node = Node()
    runs = _upload(node, Block(0, 2, ((b"APPEND", b"a", b"x" * 700_000),), (WatchedKey(0, b"a", 0),)))
    assert b"unknown command" in node.do(RunCommands(ROOT, (runs,)), version=9).answers[0]
    assert node.run(runs, runs) == [b":700000\r\n", answers.REFUSED + uploads.GONE.encode()]
    _upload(node, block("SET b " + "x" * 5000))
    node.now_ms += 60_000
    for _ in range(4):
        node.run(block("_EXPIRE"), block("_SWEEP"))
    assert node.keys() == [ROOT + b"0/a"]


def test_an_upload_has_the_rights_of_its_client() -> None:
    node = Node()
    rights = (b"redis/0/mine:",)
    node.do(SetAccess("root", is_new=True, admin=True, secret=bytes(32)))
    node.do(Call(SetAccess(model.ANYBODY, True, rights, rights), actor=NODE))
    assert node.run(_upload(node, block("SET mine:1 1"))) == [b"+OK\r\n"]
    assert b"NOPERM" in node.run(_upload(node, block("SET mine:1 2", "SET other 1")))[0]
    runs = _upload(node, block("SET mine:1 3"))  # not even an admin can run it
    assert node.do(Call(RunCommands(ROOT, (runs,)), actor=NODE + 1)).answers[0].endswith(uploads.GONE.encode())
    node.do(Call(SetAccess(model.ANYBODY, False, rights, ()), actor=NODE))
    assert b"NOPERM" in node.run(block("_UPLOAD a 0 x"))[0]


def test_a_block_writes_more_records_than_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    node.run(block("SADD s " + " ".join(map(str, range(2000)))))
    for limit in ("REPLACED_MAX", "SCANNED_MAX"):
        monkeypatch.setattr(model, limit, 1500)
    store = block("SUNIONSTORE t s")
    assert node.do(RunCommands(ROOT, (store,)), version=9).answers[0].startswith(answers.REFUSED)
    assert node.run(store) == [b":2000\r\n"]
