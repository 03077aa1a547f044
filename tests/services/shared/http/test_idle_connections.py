"""Idle connections must not lock other clients out."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import SandboxProcess, ServiceProcess
from services.shared.http import connections
from services.shared.http.connections import BoundedRunner, create_connector
from services.shared.serving.serve import listening
from tests.support.idle_connections import idle_connections
from tests.support.keepalive import has_keepalive

pytestmark = pytest.mark.integration


@pytest.mark.slow
@pytest.mark.parametrize("service", ["orders", "sandbox-psp"])
async def test_service_responds_despite_a_thousand_idle_connections(tmp_path: Path, service: str) -> None:
    path = "/livez" if service == "orders" else "/nowhere"
    process = (
        ServiceProcess(service, f"127.0.0.1:{free_ports(1)[0]}", tmp_path, wait_for="/livez")
        if service == "orders"
        else SandboxProcess(tmp_path)
    )
    process.descriptors_max = 256
    async with process, aiohttp.ClientSession() as session:
        with idle_connections(f"127.0.0.1:{process.port}", 1000):
            async with asyncio.timeout(PATIENCE_S):
                async with session.get(process.url + path) as response:
                    assert response.status == (200 if service == "orders" else 401)
        assert "Too many open files" not in process.log()


class BlockingHandler:
    """Blocks requests for /held until `release` is set, and records whether each socket uses TCP keepalive."""

    def __init__(self) -> None:
        self.release = asyncio.Event()
        self.blocked = asyncio.Event()
        self.keepalive_flags: list[bool] = []

    async def handle(self, request: web.Request) -> web.Response:
        assert request.transport is not None
        self.keepalive_flags.append(has_keepalive(request.transport.get_extra_info("socket")))
        if request.path == "/held":
            self.blocked.set()
            await self.release.wait()
        return web.Response(text="answered")


async def test_longest_idle_connection_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "connections_max", lambda: 2)
    handler = BlockingHandler()
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handler.handle)
    runner = BoundedRunner(app)
    await runner.setup()
    (port,) = free_ports(1)
    await web.TCPSite(runner, "127.0.0.1", port).start()
    try:
        async with aiohttp.ClientSession(connector=create_connector()) as session, asyncio.timeout(PATIENCE_S):
            first = asyncio.ensure_future(session.get(f"http://127.0.0.1:{port}/held"))
            await handler.blocked.wait()
            idle, writer = await asyncio.open_connection("127.0.0.1", port)
            async with session.get(f"http://127.0.0.1:{port}/") as response:
                assert await response.text() == "answered"
            assert await idle.read() == b""  # it was closed to make room for the next connection
            writer.close()
            handler.release.set()
            async with await first as response:
                assert await response.text() == "answered"
        assert handler.keepalive_flags == [True, True]
    finally:
        await runner.cleanup()


async def test_many_connections_are_accepted_per_loop_iteration() -> None:
    runner = BoundedRunner(web.Application())
    iterations = 0
    async with listening(runner, "127.0.0.1", 0):
        with ExitStack() as clients:
            for _ in range(100):
                clients.enter_context(socket.create_connection(runner.addresses[0]))
            while len(runner.bounded_server.connections) < 100 and iterations < 50:
                await asyncio.sleep(0)
                iterations += 1
    assert iterations < 50
