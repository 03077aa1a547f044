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
from tests.kvstore.redis.test_state import ROOT, Node, block
from tests.kvstore.server.writes.test_quota import Setup
from tests.kvstore.state.model import Call
from tests.support.fakes.gateway import OwnGateway, RedisClient
from tests.support.stores import embedded_store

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
    assert "limited to 1 MiB" in str(replies[1])
    replies = await redis.run((b"MULTI",), (b"INCR", b"n"), large, (b"EXEC",), (b"GET", b"n"))
    assert "limited to 1 MiB" in str(replies[2:4])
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
    ask = pages.Snapshot.execute
    changes: list[tuple[bytes, ...]] = []

    async def disturbed(*arguments: object) -> bytes:
        response = await ask(*arguments)  # type: ignore[arg-type]
        await other.run(*changes)
        changes.clear()
        return response

    monkeypatch.setattr(pages.Snapshot, "execute", disturbed)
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


def _blocks_for(whole: Block) -> list[Block]:
    return [Block(0, 2, (command,)) for command in uploads.build_commands(whole, b"a")]


def _upload(node: Node, whole: Block) -> Block:
    """Upload a block in chunks, and return the block that executes it."""
    *pieces, runs = _blocks_for(whole)
    for piece in pieces:
        assert node.run(piece) == [b":1\r\n"]
    return runs


def test_an_upload_runs_once_and_leaves_nothing_behind() -> None:
    node = Node()
    runs = _upload(node, Block(0, 2, ((b"APPEND", b"a", b"x" * 700_000),), (WatchedKey(0, b"a", 0),)))
    assert node.run(runs, runs) == [b":700000\r\n", block_replies.REFUSED + uploads.INCOMPLETE.encode()]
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
    runs = _upload(node, block("SET mine:1 3"))  # no other caller can run it, not even an admin
    assert node.do(Call(RunCommands(ROOT, (runs,)), actor=NODE + 1)).answers[0].endswith(uploads.INCOMPLETE.encode())
    node.do(Call(SetAccess(model.ANYBODY, False, rights, ()), actor=NODE))
    assert b"NOPERM" in node.run(block("_UPLOAD a 0 x"))[0]


def test_an_upload_does_not_run_if_somebody_has_changed_its_records() -> None:
    node = Node()
    runs = _upload(node, block("SET a " + "x" * 5000))
    (piece,) = filter(lambda key: b"*members/" in key, node.keys())
    node.do(model.Put(piece, _blocks_for(block("SET forged 1"))[0].commands[0][-1]))
    assert node.run(runs, block("DBSIZE")) == [block_replies.REFUSED + uploads.INCOMPLETE.encode(), b":0\r\n"]


def test_subscribers_hear_nothing_of_an_upload_that_expires() -> None:
    node = Node()
    node.run(block("_SET_EVENTS AKE"))
    _upload(node, block("SET a 1"))
    node.now_ms += 60_000
    assert node.run(block("_EXPIRE")) == [b":1\r\n"]
    assert node.value(ROOT + b"*messages") is None


@pytest.mark.parametrize(
    ("words", "in_reserve", "beyond"),
    [
        (["DEL a"], [True, True], [False, True]),
        (["DEL a", "SET b 1"], [True, True], [False, False]),
        (["SET b 1"], [False, False], [False, False]),
    ],
)
def test_the_quota_judges_an_upload_by_its_commands(
    words: list[str], in_reserve: list[bool], beyond: list[bool]
) -> None:
    setup = Setup(1000)

    def passes(one: Block) -> bool:
        try:
            setup.quota.check(RunCommands(ROOT, (one,)))
        except Refused:
            return False
        return True

    for size_bytes, expected in ((1000, in_reserve), (2000, beyond)):
        setup.at(size_bytes)
        assert list(map(passes, _blocks_for(block(*words)))) == expected


def test_an_upload_cannot_lie_to_the_quota() -> None:
    node = Node()
    for command, _, *rest in uploads.build_commands(block("SET b 1"), b"a"):
        (response,) = node.run(Block(0, 2, ((command, ADDS_NOTHING + b"a", *rest),)))
    assert b"the mark that fits" in response
    assert node.look(block("DBSIZE")) == [b":0\r\n"]


def test_a_page_needs_no_clock() -> None:
    node = Node()
    node.run(block("SET a 1 PX 10"), block("DEL a"))
    request = RunCommands(ROOT, (block("_AT 1", "GET a", at_ms=node.now_ms), block("GET a")))
    result = codec.decode_result(node.machine.run_commands(request, 0, None))
    assert result == model.CommandsResult(2, (b"$1\r\n1\r\n", block_replies.NEEDS_LOG))


def test_a_block_writes_more_records_than_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node()
    node.run(block("SADD s " + " ".join(map(str, range(2000)))))
    for limit in ("REPLACED_MAX", "SCANNED_MAX"):
        monkeypatch.setattr(model, limit, 1500)
    assert node.run(block("SUNIONSTORE t s")) == [b":2000\r\n"]
