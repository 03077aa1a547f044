"""A stopping process announces that it closes a connection, so that no request is lost."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest
from aiohttp import web

from bench.rig.patience import PATIENCE_S, until
from services.shared.serving import runner as runner_module
from services.shared.serving.runner import ServiceRunner

REQUEST = b"POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: 4\r\n\r\nform"


async def echo(request: web.Request) -> web.Response:
    return web.Response(body=await request.read())


async def start_and_connect() -> tuple[ServiceRunner, asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a running server, and a connection that it has kept alive after one request."""
    app = web.Application()
    app.router.add_post("/", echo)
    runner = ServiceRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    reader, writer = await asyncio.open_connection(*runner.addresses[0])
    writer.write(REQUEST)
    assert b"Connection: close" not in await reader.readuntil(b"form")
    return runner, reader, writer


@pytest.mark.parametrize("sent_bytes", [0, len(REQUEST) - 2], ids=["idle", "uploading"])
async def test_open_connection_gets_a_last_response(sent_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner_module, "DRAIN_SILENCE_S", PATIENCE_S)
    runner, reader, writer = await start_and_connect()
    with closing(writer):
        writer.write(REQUEST[:sent_bytes])
        stopping = asyncio.create_task(runner.cleanup())
        await until(lambda: not runner.sites)
        writer.write(REQUEST[sent_bytes:])
        response = await reader.read()
        await stopping
    assert b"Connection: close" in response
    assert response.endswith(b"form")


async def test_silent_connection_does_not_hold_up_the_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner_module, "DRAIN_SILENCE_S", 0.01)
    monkeypatch.setattr(runner_module, "SHUTDOWN_GRACE_S", 2 * PATIENCE_S)
    runner, reader, writer = await start_and_connect()
    with closing(writer):
        await asyncio.wait_for(runner.cleanup(), PATIENCE_S)
        assert await reader.read() == b""


async def test_unfinished_request_ends_with_the_grace_period(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner_module, "SHUTDOWN_GRACE_S", 0.05)
    runner, reader, writer = await start_and_connect()
    with closing(writer):
        writer.write(REQUEST[:-2])
        await asyncio.wait_for(runner.cleanup(), PATIENCE_S)
        assert await reader.read() == b""
