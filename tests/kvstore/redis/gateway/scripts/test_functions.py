"""Function libraries behave as in Redis and are shared by all gateways."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import hiredis
import pytest

from kvstore import Client
from kvstore.protocol.errors import OutcomeUnknown, Refused
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.gateway.scripts.libraries import Function, Library, pack_libraries
from kvstore.redis.storage.database import REDIS_ROOT
from tests.kvstore.redis.real_server import needs_redis, redis_server
from tests.support.fakes.gateway import Command, InProcessGateway
from tests.support.stores import embedded_store

CALL = b"FCALL", b"f", b"0"
FLUSH = b"FUNCTION", b"FLUSH"


@pytest.fixture
async def gateways(tmp_path: Path) -> AsyncIterator[list[InProcessGateway]]:
    async with embedded_store(tmp_path / "store") as store:
        pair = [InProcessGateway(store, Random(seed)) for seed in range(2)]
        yield pair
        for gateway in pair:
            await gateway.stop()


def load(body: str, preamble: str = "", name: str = "lib") -> Command:
    code = f"#!lua name={name}\n{preamble}\nredis.register_function('f', function(keys, args) {body} end)"
    return b"FUNCTION", b"LOAD", b"REPLACE", code.encode()


async def execute(gateway: InProcessGateway, *commands: Command) -> list[Any]:
    """Run the commands and return their replies, with errors converted to strings."""
    with gateway.connected() as client:
        return [str(reply) if isinstance(reply, Exception) else reply for reply in await client.run(*commands)]


@needs_redis
async def test_replies_match_redis(gateways: list[InProcessGateway], tmp_path: Path) -> None:
    commands: list[Command] = []
    for body in ("return ARGV", "x = 1", "rawset(redis, 'a', 1)", "return redis.call('GET')", "again('g', pcall)"):
        commands += [load(body, "local again = redis.register_function"), CALL]
    for preamble in ("redis.call('PING')", "redis.x = 1", "redis.register_function({}, 1)", "(", "while 1 do end"):
        commands.append(load("", preamble))
    commands += [load("", name="a-b"), load("", name="other"), load("return redis.call('INCRBY', keys[1], args[1])")]
    lines = (
        b"FCALL F 1 a 2|FCALL_RO f 0|FCALL f x|FCALL g x|MULTI|FCALL f 1 a 3|FCALL g 0|GET a|EXEC|FUNCTION STATS|"
        b"FUNCTION LIST LIBRARYNAME L* WITHCODE|FUNCTION KILL|FUNCTION LOAD|FUNCTION x|FUNCTION DELETE LIB|"
        b"FUNCTION DELETE lib|FCALL f 0"
    )
    commands += [tuple(line.split()) for line in lines.split(b"|")]
    with redis_server(tmp_path) as redis, gateways[0].connected() as client:
        redis.call(b"HELLO", b"2")
        reader = hiredis.Reader()
        for command in commands:
            reader.feed(redis.call(*command))
            assert repr(await client.run(command)) == repr([reader.gets()]), command


async def test_other_gateways_see_library_changes_immediately(gateways: list[InProcessGateway]) -> None:
    first, second = gateways
    for number in range(2):
        _, dump = await execute(first, load(f"return {number}"), (b"FUNCTION", b"DUMP"))
        assert await execute(second, CALL) == [number]
    await execute(first, FLUSH)
    assert await execute(second, CALL, (b"FUNCTION", b"RESTORE", dump), CALL) == ["ERR Function not found", b"OK", 1]


async def test_only_one_library_can_claim_a_function_name(gateways: list[InProcessGateway]) -> None:
    replies = await asyncio.gather(*[execute(gateways[number % 2], load("", name=f"l{number}")) for number in range(6)])
    assert replies.count(["ERR Function f already exists"]) == 5


async def test_library_state_does_not_persist_between_calls(gateways: list[InProcessGateway]) -> None:
    assert await execute(gateways[0], load("n = n + 1 return n", "local n = 0"), CALL, CALL) == [b"lib", 1, 1]


async def test_loading_a_library_is_subject_to_the_memory_limit(gateways: list[InProcessGateway]) -> None:
    error, *replies = await execute(gateways[0], load("", "local s = 'x' while 1 do s = s .. s end"), load(""), CALL)
    assert "not enough memory" in error
    assert replies == [b"lib", None]


@pytest.mark.parametrize(
    "value", [b"\xc1", pack_libraries([Library(b"l", b"\x1bLua\n\x1bLua", [Function(b"f", None, [])])])]
)
async def test_flush_repairs_a_damaged_record(gateways: list[InProcessGateway], value: bytes) -> None:
    await gateways[0].backend.default_store.client.put(REDIS_ROOT + b"*functions", value)
    error, *replies = await execute(gateways[0], CALL, FLUSH, load("return 1"), CALL)
    assert error.startswith(("ERR the libraries are damaged", "ERR Error compiling"))
    assert replies == [b"OK", b"lib", 1]


async def test_library_changes_use_the_callers_access_key(gateways: list[InProcessGateway]) -> None:
    gateway = gateways[0]
    restricted_client = AsyncMock(Client, _submitter=None)
    _, dump = await execute(gateway, load("return 1"), (b"FUNCTION", b"DUMP"))
    for method in (
        restricted_client.get,
        restricted_client.range,
        restricted_client.put,
        restricted_client.delete,
        restricted_client.delete_prefix,
        restricted_client.txn,
    ):
        method.side_effect = Refused("permission denied", code="access_denied")
    restricted_client.run_commands = gateway.backend.default_store.client.run_commands
    gateway.backend.default_store = Store(restricted_client, REDIS_ROOT, Random(1))
    changes = load(""), FLUSH, (b"FUNCTION", b"DELETE", b"lib"), (b"FUNCTION", b"RESTORE", dump, b"FLUSH")
    assert await execute(gateway, *changes, (b"SCRIPT", b"FLUSH"), CALL) == ["NOPERM permission denied"] * 5 + [1]


async def test_replies_in_a_transaction_share_a_size_limit(
    gateways: list[InProcessGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.runs.REPLY_BYTES_MAX", 150)
    *_, (first, second) = await execute(gateways[0], load("return ('x'):rep(100)"), (b"MULTI",), CALL, CALL, (b"EXEC",))
    assert first == b"x" * 100
    assert "too large" in str(second)


async def test_only_writes_report_an_unknown_outcome(
    gateways: list[InProcessGateway], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Client, "txn", AsyncMock(side_effect=OutcomeUnknown("lost")))
    assert (await execute(gateways[0], load("")))[0].startswith("ERR outcome unknown")
    monkeypatch.setattr(Client, "range", AsyncMock(side_effect=OutcomeUnknown("lost")))
    assert [reply[:7] for reply in await execute(gateways[0], load(""), CALL)] == ["LOADING"] * 2
