"""A script cannot hang the gateway or other scripts. Most of these tests use real processes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from bench.rig.patience import PATIENCE_S, until
from kvstore.protocol.errors import Unavailable
from kvstore.redis.gateway.scripts.runs import Done, Failed, MoreParts, Part, Query, Run
from kvstore.redis.gateway.scripts.sandbox import Sandboxes, SandboxProcess
from tests.kvstore.redis.gateway.connections import client, gateway
from tests.kvstore.redis.gateway.scripts.sandboxes import Store
from tests.support.fakes.gateway import InProcessSandbox
from tests.support.stores import embedded_store

ENDLESS_SCRIPT = "string.find(('a'):rep(60), ('a*'):rep(30) .. 'b')"


async def test_endless_call_blocks_neither_other_scripts_nor_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection.TIMEOUT_S", 10 * PATIENCE_S)
    monkeypatch.setattr("kvstore.redis.gateway.scripts.runner._SCRIPT_TIMEOUT_S", 10 * PATIENCE_S)
    # Shutdown waits this long for the endless script, which occupies a core.
    monkeypatch.setattr("kvstore.redis.gateway.gateway._DRAIN_TIMEOUT_S", 0.1)
    sandboxes: list[SandboxProcess] = []

    def create_sandbox() -> SandboxProcess:
        sandboxes.append(SandboxProcess())
        return sandboxes[-1]

    async with (
        embedded_store(tmp_path / "store") as store,
        gateway(store, sandboxes=Sandboxes(create_sandbox)) as server,
    ):
        _, writer = await asyncio.open_connection("127.0.0.1", int(server.address.rpartition(":")[2]))
        writer.write(b'EVAL "%b" 0\r\n' % ENDLESS_SCRIPT.encode())
        await until(lambda: sandboxes)
        async with client(server, socket_timeout=PATIENCE_S) as redis:
            await redis.function_load("#!lua name=l\nredis.register_function('f', function(keys) return keys end)")
            assert await redis.fcall("f", 1, "k") == ["k"]
            script = "redis.call('sadd', KEYS[1], 'a', 'b') return redis.call('sscan', KEYS[1], 0, 'count', 1)[2]"
            assert "a" in await redis.eval(script, 1, "s")
            assert await redis.scard("s") == 2
        assert sandboxes[0].is_open
        writer.close()
    assert [sandbox._process.poll() is not None for sandbox in sandboxes] == [True] * len(sandboxes)


async def reply_with_time(query: Query) -> bytes:
    return b"*1\r\n:1\r\n"


async def test_sandbox_caches_sources_and_is_killed_on_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.sandbox._SOURCES_BYTES_MAX", 300)
    sandboxes = Sandboxes()
    async with sandboxes.acquire("shop", asyncio.get_running_loop().time() + PATIENCE_S) as sandbox:
        for numbers in ([1, 2, 1], [2, 3], [3, 1], [1]):  # the third script overflows the cache and clears it
            parts = [Part(0, 2, [[b"eval", b"return %d" % number, b"0"]], []) for number in numbers]
            done = await sandbox.run(Run(b"redis/", 1, parts), reply_with_time, PATIENCE_S)
            assert isinstance(done, Done)
            assert done.replies == [b":%d\r\n" % number for number in numbers]
        run = Run(b"redis/", 1, [Part(0, 2, [[b"EVAL", ENDLESS_SCRIPT.encode(), b"0"]], [])])
        outcome = await sandbox.run(run, reply_with_time, 0.2)
        assert isinstance(outcome, Failed)
        assert outcome.timed_out
        assert not sandbox.is_open


async def test_joining_script_is_limited_by_the_batch_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.sandbox.BATCH_TIMEOUT_S", 0.05)
    store = Store()
    query_kinds = list[str]()

    async def handle_query(query: Query) -> bytes | MoreParts:
        query_kinds.append(query.kind)
        endless = Part(0, 2, [[b"EVAL", ENDLESS_SCRIPT.encode(), b"0"]], [])
        return MoreParts([endless]) if query.kind == "more" else store.handle_query(query)

    run = Run(b"redis/", 1, [Part(0, 2, [[b"EVAL", b"return 1", b"0"]], [])], may_use_mirror=True, may_grow=True)
    async with Sandboxes().acquire("shop", asyncio.get_running_loop().time() + PATIENCE_S) as sandbox:
        outcome = await asyncio.wait_for(sandbox.run(run, handle_query, PATIENCE_S), PATIENCE_S / 4)
    assert isinstance(outcome, Failed)
    assert (outcome.timed_out, query_kinds) == (True, ["store", "more"])


async def test_one_access_key_cannot_take_all_sandboxes() -> None:
    sandboxes = Sandboxes(InProcessSandbox)
    now = asyncio.get_running_loop().time()
    async with AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(sandboxes.acquire("first", now))
        with pytest.raises(Unavailable):
            await stack.enter_async_context(sandboxes.acquire("first", now))
        await stack.enter_async_context(sandboxes.acquire("second", now))
    async with sandboxes.acquire("first", now):
        pass
