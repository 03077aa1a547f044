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
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.gateway.connections import ManualClient
from tests.support.fakes.gateway import InProcessGateway
from tests.support.stores import embedded_store


async def test_blocked_client_receives_element_pushed_in_same_request(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        gateway = InProcessGateway(store, Random(1))
        with gateway.connected() as consumer, gateway.connected() as producer:
            popped, length = await asyncio.gather(
                consumer.run((b"BLPOP", b"q", b"60")), producer.run((b"RPUSH", b"q", b"a"))
            )
        assert (popped, length) == ([[b"q", b"a"]], [1])


async def test_watch_detects_a_key_that_was_created_and_deleted(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        gateway = InProcessGateway(store, Random(1))
        with gateway.connected() as watcher, gateway.connected() as writer:
            for writes, expected in ([], [b"OK"]), ([(b"SET", b"a", b"1"), (b"DEL", b"a")], None):
                await watcher.run((b"WATCH", b"a"))
                for command in writes:
                    await writer.run(command)
                assert (await watcher.run((b"MULTI",), (b"SET", b"b", b"1"), (b"EXEC",)))[-1] == expected


@pytest.mark.parametrize("command", [(b"GET", b"a"), (b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"a")])
@pytest.mark.parametrize("failure", [Unavailable("no leader"), OutcomeUnknown("lost")])
async def test_failed_read_is_always_reported_as_retryable(command: tuple[bytes, ...], failure: KvError) -> None:
    """A read that must go through the log, including a script's first read, is sent as a write but changes nothing."""
    client = ManualClient()
    gateway = InProcessGateway(cast(Client, cast(Any, client)), Random(1))
    with gateway.connected() as redis:
        task = asyncio.create_task(redis.run(command))
        for outcome in (CommandsResult(1, (block_replies.NEEDS_LOG,)), failure):
            while not client.sent:
                await asyncio.sleep(0.001)
            *_, future = client.sent.pop()
            if isinstance(outcome, KvError):
                future.set_exception(outcome)
            else:
                future.set_result(outcome)
        (reply,) = await task
    assert isinstance(reply, hiredis.ReplyError)
    assert str(reply).startswith("LOADING ")


async def test_script_in_transaction_keeps_the_selected_database(tmp_path: Path) -> None:
    commands = (b"MULTI", b"SELECT 3", b"EVAL return 0", b"SET a 1", b"EXEC", b"SELECT 3", b"GET a")
    async with embedded_store(tmp_path / "store") as store:
        with InProcessGateway(store, Random(1)).connected() as redis:
            assert (await redis.run(*[tuple(command.split()) for command in commands]))[-1] == b"1"


async def test_stored_and_cached_scripts_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.script_cache._STORED_SCRIPTS_MAX", 2)
    monkeypatch.setattr("kvstore.redis.gateway.scripts.script_cache._CACHED_BYTES_MAX", 30)
    async with embedded_store(tmp_path / "store") as store:
        cache = ScriptCache(store, ROOT)
        digests = [await cache.load(b"return %d" % number) for number in range(9)]
        assert (cache.count, (await store.range(prefix=ROOT)).count) == (3, 2)
        assert await cache.find(digests[-1]) == b"return 8"
