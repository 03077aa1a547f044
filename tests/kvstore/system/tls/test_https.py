"""Tests for running an aiohttp server behind `accept_tls`, on both asyncio and uvloop."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop
from aiohttp import ClientSession, WSMsgType, web

from kvstore import unstable
from tests.support.fakes.pki import Pki

LARGE_MESSAGE = bytes(range(256)) * 4000


async def echo(request: web.Request) -> web.WebSocketResponse:
    socket = web.WebSocketResponse()
    await socket.prepare(request)
    async for message in socket:
        await socket.send_bytes(message.data)
    return socket


async def send_file(request: web.Request) -> web.FileResponse:
    return web.FileResponse(__file__)


async def exercise_server(pki: Pki) -> None:
    app = web.Application()
    app.add_routes([web.get("/echo", echo), web.get("/file", send_file)])
    runner = web.AppRunner(app)
    await runner.setup()
    assert runner.server is not None
    accept = unstable.accept_tls(runner.server, certificate=pki.files("proxy").certificate)
    listener = await asyncio.get_running_loop().create_server(accept, "127.0.0.1", 0)
    url = f"https://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    context = ssl.create_default_context(cafile=pki.files().ca)
    async with ClientSession() as session:
        async with session.ws_connect(f"{url}/echo", ssl=context) as socket:
            for data in (b"hello", LARGE_MESSAGE):
                await socket.send_bytes(data)
                message = await socket.receive()
                assert (message.type, message.data) == (WSMsgType.BINARY, data)
            await socket.close()
            assert socket.close_code == 1000
        async with session.get(f"{url}/file", ssl=context) as response:
            assert (response.status, await response.text()) == (200, Path(__file__).read_text())
    listener.close()
    await runner.cleanup()


@pytest.mark.parametrize("loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_websockets_and_file_responses_work_over_tls(
    pki: Pki, loop_factory: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(exercise_server(pki))
