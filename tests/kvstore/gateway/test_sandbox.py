"""A script cannot hang the gateway or other scripts. These tests use real processes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvstore.gateway.runs import Failed, Part, Run
from kvstore.gateway.sandbox import Sandboxes, SandboxProcess
from kvstore.protocol.errors import Unavailable
from tests.fakes.gateway import OwnSandbox
from tests.kvstore.gateway.test_gateway import client, gateway
from tests.patience import PATIENCE_S, until
from tests.stores import embedded_store

ENDLESS = "string.find(('a'):rep(60), ('a*'):rep(30) .. 'b')"


async def test_an_endless_call_holds_up_neither_other_scripts_nor_the_end_of_the_gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.gateway.connection.TIMEOUT_S", 10 * PATIENCE_S)
    monkeypatch.setattr("kvstore.gateway.runner._ALONE_S", 10 * PATIENCE_S)
    made: list[SandboxProcess] = []

    def make() -> SandboxProcess:
        made.append(SandboxProcess())
        return made[-1]

    async with embedded_store(tmp_path / "store") as store, gateway(store, sandboxes=Sandboxes(make)) as opened:
        _, writer = await asyncio.open_connection("127.0.0.1", int(opened.address.rpartition(":")[2]))
        writer.write(b'EVAL "%b" 0\r\n' % ENDLESS.encode())
        await until(lambda: made)
        async with client(opened, socket_timeout=PATIENCE_S) as redis:
            await redis.function_load("#!lua name=l\nredis.register_function('f', function(keys) return keys end)")
            assert await redis.fcall("f", 1, "k") == ["k"]
            script = "redis.call('sadd', KEYS[1], 'a', 'b') return redis.call('sscan', KEYS[1], 0, 'count', 1)[2]"
            assert "a" in await redis.eval(script, 1, "s")
            assert await redis.scard("s") == 2
        assert made[0].is_open
        writer.close()
    assert [one._process.poll() is not None for one in made] == [True] * len(made)


async def test_a_sandbox_that_takes_too_long_is_killed() -> None:
    sandboxes = Sandboxes()
    async with sandboxes.lent("shop", asyncio.get_running_loop().time() + PATIENCE_S) as sandbox:
        run = Run(b"redis/", 1, [Part(0, 2, [[b"EVAL", ENDLESS.encode(), b"0"]], [])])
        outcome = sandbox.run(run, lambda _: b"*1\r\n:1\r\n", 0.2)  # the answer is the time of the store
        assert isinstance(outcome, Failed)
        assert outcome.is_late
        assert not sandbox.is_open
    sandboxes.threads.shutdown()


async def test_one_key_cannot_take_all_sandboxes() -> None:
    sandboxes, now = Sandboxes(OwnSandbox), asyncio.get_running_loop().time()
    async with AsyncExitStack() as stack:
        for _ in range(4):
            await stack.enter_async_context(sandboxes.lent("first", now))
        with pytest.raises(Unavailable):
            await stack.enter_async_context(sandboxes.lent("first", now))
        await stack.enter_async_context(sandboxes.lent("second", now))
    async with sandboxes.lent("first", now):
        pass
