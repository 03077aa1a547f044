"""Tests for concurrent clients, retryable errors and script handling in the gateway."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any, cast

import hiredis
import pytest

from kvstore.client.client import Client
from kvstore.protocol.errors import KvError, OutcomeUnknown, Unavailable
from kvstore.protocol.model import CommandsResult
from kvstore.redis.gateway.scripts.script_cache import ScriptCache
from kvstore.redis.protocol import block_replies
from tests.kvstore.redis.gateway.test_store import SilentClient
from tests.kvstore.redis.test_state import ROOT
from tests.support.fakes.gateway import OwnGateway
from tests.support.stores import embedded_store


async def test_a_client_that_waits_gets_what_comes_in_the_same_request(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        gateway = OwnGateway(store, Random(1))
        with gateway.connected() as one, gateway.connected() as other:
            got, length = await asyncio.gather(one.run((b"BLPOP", b"q", b"60")), other.run((b"RPUSH", b"q", b"a")))
        assert (got, length) == ([[b"q", b"a"]], [1])


async def test_a_missing_key_that_is_watched_may_not_come_and_go(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        gateway = OwnGateway(store, Random(1))
        with gateway.connected() as one, gateway.connected() as other:
            for between, expected in ([], [b"OK"]), ([(b"SET", b"a", b"1"), (b"DEL", b"a")], None):
                await one.run((b"WATCH", b"a"))
                for command in between:
                    await other.run(command)
                assert (await one.run((b"MULTI",), (b"SET", b"b", b"1"), (b"EXEC",)))[-1] == expected


@pytest.mark.parametrize("command", [(b"GET", b"a"), (b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"a")])
@pytest.mark.parametrize("failure", [Unavailable("no leader"), OutcomeUnknown("lost")])
async def test_a_read_may_always_be_retried(command: tuple[bytes, ...], failure: KvError) -> None:
    """A read that must go through the log, including a script's first read, is sent as a write but changes nothing."""
    client = SilentClient()
    gateway = OwnGateway(cast(Client, cast(Any, client)), Random(1))
    with gateway.connected() as redis:
        running = asyncio.create_task(redis.run(command))
        for outcome in (CommandsResult(1, (block_replies.NEEDS_LOG,)), failure):
            while not client.sent:
                await asyncio.sleep(0.001)
            *_, future = client.sent.pop()
            if isinstance(outcome, KvError):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)
        (reply,) = await running
    assert isinstance(reply, hiredis.ReplyError)
    assert str(reply).startswith("LOADING ")


async def test_a_script_in_a_transaction_keeps_the_selected_database(tmp_path: Path) -> None:
    commands = (b"MULTI", b"SELECT 3", b"EVAL return 0", b"SET a 1", b"EXEC", b"SELECT 3", b"GET a")
    async with embedded_store(tmp_path / "store") as store:
        with OwnGateway(store, Random(1)).connected() as redis:
            assert (await redis.run(*[tuple(command.split()) for command in commands]))[-1] == b"1"


async def test_scripts_fill_neither_the_store_nor_the_gateway(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.script_cache._STORED_MAX", 2)
    monkeypatch.setattr("kvstore.redis.gateway.scripts.script_cache._CACHED_BYTES_MAX", 30)
    async with embedded_store(tmp_path / "store") as store:
        texts = ScriptCache(store, ROOT)
        loaded = [await texts.load(b"return %d" % number) for number in range(9)]
        assert (texts.count, (await store.range(prefix=ROOT)).count) == (3, 2)
        assert await texts.find(loaded[-1]) == b"return 8"
