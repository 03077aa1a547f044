"""With several gateways, scans and scripts that list keys either return correct results or fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import ANYBODY, Block, SetAccess
from kvstore.redis.gateway.scripts.runs import Done
from kvstore.redis.protocol import block_replies
from kvstore.state.access.keys import NODE
from kvstore.work import TooMuchWork
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.gateway.scripts.sandboxes import Sandbox, Store, script
from tests.kvstore.redis.node import block, numbers
from tests.kvstore.state.model import Call
from tests.support.fakes.gateway import Command, InProcessGateway, RedisClient
from tests.support.stores import embedded_store

SCAN_ALL = "local c = '0' repeat c = call('SCAN', c, 'MATCH', 'p*', 'COUNT', 1)[1] until c == '0'"


@pytest.mark.parametrize("may_use_mirror", [False, True], ids=["copy", "mirror"])
@pytest.mark.parametrize(
    ("listing", "conflicts", "harmless"),
    [
        ("call('KEYS', 'p*')", ["SET p3 1", "DEL p1", "RENAME p1 p3"], ["SET q 1", "SET p1 other", "MOVE a 1"]),
        ("call('DEL', 'p1') call('SET', 'p9', 1) call('KEYS', '*p*')", ["SET zp 1"], ["SET z 1"]),
        (SCAN_ALL, ["SET p0 1", "SET p9 1", "DEL p2"], ["SET b 1", "DEL a"]),
        ("call('SCAN', 0, 'COUNT', 2)", ["SET b 1"], ["SET p3 1"]),
        ("call('SCAN', 0, 'TYPE', 'list')", ["RPUSH l 1", "RENAME p2 p1"], []),
        ("call('DBSIZE')", ["SET z 1", "DEL a"], ["SET a other"]),
        ("call('RANDOMKEY')", ["DEL a p1 p2"], ["SET z 1"]),
        ("call('SELECT', 1) call('RANDOMKEY')", ["MOVE a 1"], ["SET z 1"]),
        ("call('RPUSH', 'l', 1, 7) call('SORT', 'l', 'BY', 'p*', 'GET', 'x*')", ["SET p7 1", "SET x1 1"], ["SET z 1"]),
    ],
)
def test_commit_fails_if_a_listing_has_changed(
    listing: str, conflicts: list[str], harmless: list[str], may_use_mirror: bool
) -> None:
    for concurrent in (*conflicts, *harmless):
        store = Store("MSET a 1 p1 1 p2 1")
        done = store.batch(script(listing + " call('SET', 'result', 1)"), may_use_mirror=may_use_mirror)
        assert isinstance(done, Done), done
        store.run(block(concurrent))
        assert store.commit(done) is (concurrent in harmless), concurrent


def test_commit_fails_if_a_listed_key_has_expired() -> None:
    store = Store("SET p1 1 PX 50")
    done = store.run_to_completion("call('SET', 'count', #call('KEYS', 'p*'))")
    store.now_ms += 50
    assert not store.commit(done)


def test_scan_pages_are_merged_into_one_check() -> None:
    assert len(Store(f"MSET {numbers(20, 'p{0} 1')}").run_to_completion(SCAN_ALL).listed) == 1


def test_listing_check_requires_read_access_to_the_database() -> None:
    sandbox = Sandbox("SET p1 1")
    done = sandbox.run_to_completion(script("call('SET', 'own', #call('KEYS', 'p*'))"))
    checks = Block(0, 3, tuple(done.listed))
    assert sandbox.run_read(checks) == [b""]
    for malformed in ("_LISTED", "_LISTED 16 a b * x"):
        assert sandbox.node.run(block(malformed))[0].startswith(block_replies.REFUSED)
    prefixes = (ROOT + b"0/own",)
    sandbox.node.restrict_access(read=prefixes, write=prefixes)
    assert sandbox.run_read(checks)[0].startswith(block_replies.REFUSED + b"NOPERM")
    sandbox.node.apply(Call(SetAccess(ANYBODY, is_new=False, read=(ROOT + b"0/",), write=prefixes), credential_id=NODE))
    assert sandbox.commit(done) == b""


@pytest.fixture
async def clients(tmp_path: Path) -> AsyncIterator[list[RedisClient]]:
    """Yield eight clients, connected alternately to two gateways."""
    async with embedded_store(tmp_path / "store") as store:
        gateways = [InProcessGateway(store, Random(number)) for number in range(2)]
        with ExitStack() as stack:
            yield [stack.enter_context(gateways[number % 2].connected()) for number in range(8)]
        for gateway in gateways:
            gateway.backend.runner_for(gateway.backend.default_store).stop()


@pytest.mark.parametrize("mode", ["EVAL", "FCALL", "MULTI"])
async def test_semaphore_built_on_keys_never_exceeds_its_limit(clients: list[RedisClient], mode: str) -> None:
    source = b"if #redis.call('KEYS', 'p*') < 3 then redis.call('SET', KEYS[1], 1) return 1 end return 0"
    library = b"#!lua name=l\nredis.register_function('f', function(KEYS) %b end)" % source
    await clients[0].run((b"FUNCTION", b"LOAD", library))

    async def acquire(number: int) -> Any:
        call: Command = (*((b"FCALL", b"f") if mode == "FCALL" else (b"EVAL", source)), b"1", b"p%d" % number)
        if mode == "MULTI":
            return (await clients[number].run((b"MULTI",), call, (b"EXEC",)))[-1][0]
        return (await clients[number].run(call))[0]

    for _ in range(3):
        assert sorted(await asyncio.gather(*map(acquire, range(8)))) == [0] * 5 + [1] * 3
        assert await clients[0].run((b"DBSIZE",), (b"FLUSHDB",)) == [3, b"OK"]


async def test_listing_too_large_to_check_is_allowed_only_without_writes(
    clients: list[RedisClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.redis.node.commands._is_listing_unchanged", Mock(side_effect=TooMuchWork))
    monkeypatch.setattr("kvstore.state.budget.Budget.too_much_work", lambda _: Refused("too much"))
    reads = b"return redis.call('DBSIZE')"
    writes = b"redis.call('SET', 'b', redis.call('DBSIZE'))"
    _, count, error, value = await clients[0].run(
        (b"SET", b"a", b"1"), (b"EVAL", reads, b"0"), (b"EVAL", writes, b"0"), (b"GET", b"b")
    )
    assert (count, value) == (1, None)
    assert "ask for less" in str(error)


@pytest.mark.parametrize("lister_writes", [False, True])
async def test_constantly_changing_listing_does_not_block_other_scripts(
    clients: list[RedisClient], monkeypatch: pytest.MonkeyPatch, lister_writes: bool
) -> None:
    is_unchanged = Mock(return_value=False)
    monkeypatch.setattr("kvstore.redis.node.commands._is_listing_unchanged", is_unchanged)
    # Behave as if the scripts shared a contended key.
    monkeypatch.setattr("kvstore.redis.gateway.scripts.contention._QUEUES_MAX", 1)
    increment = (b"EVAL", b"return redis.call('INCR', 'n')", b"0")
    if lister_writes:
        lister = asyncio.create_task(clients[0].run((b"EVAL", b"redis.call('MSET', 'a', redis.call('DBSIZE'))", b"0")))
        assert [await clients[2].run(increment) for _ in range(3)] == [[1], [2], [3]]
        is_unchanged.return_value = True
        assert await lister == [None]
    else:
        assert await clients[0].run((b"EVAL", b"return redis.call('DBSIZE')", b"0"), increment) == [0, 1]


@pytest.mark.parametrize("scan", ["SCAN", "HSCAN h", "SSCAN s", "ZSCAN z"])
async def test_cursor_from_another_gateway_is_rejected(clients: list[RedisClient], scan: str) -> None:
    client, on_other_gateway, on_same_gateway = clients[:3]
    pairs = numbers(200, "{0} m{0}")
    await client.run(*[tuple(f"{fill} {pairs}".encode().split()) for fill in ("MSET", "HSET h", "SADD s", "ZADD z")])
    command = tuple(scan.encode().split())
    ((cursor, _),) = await client.run((*command, b"0"))
    assert 0 < int(cursor) < 2**53
    plain, _, _, (queued,), in_script = await on_other_gateway.run(
        (*command, cursor),
        (b"MULTI",),
        (*command, cursor),
        (b"EXEC",),
        (b"EVAL", b"return redis.call(unpack(ARGV))", b"0", *command, cursor),
    )
    assert all(str(reply).startswith("ERR invalid cursor: ") for reply in (plain, queued, in_script))
    assert isinstance((await on_same_gateway.run((*command, cursor)))[0], list)


async def test_client_id_is_valid_only_on_its_own_gateway(clients: list[RedisClient]) -> None:
    (client_id,) = await clients[2].run((b"CLIENT", b"ID"))
    kill = (b"CLIENT", b"KILL", b"ID", b"%d" % client_id)
    assert [await client.run(kill) for client in (clients[1], clients[0])] == [[0], [1]]
