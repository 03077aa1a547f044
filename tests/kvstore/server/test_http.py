"""The HTTP listener's connection limit and timeouts, over loopback and without a node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import cast

import pytest
import pytest_asyncio

from bench.rig.patience import PATIENCE_S
from kvstore.server.telemetry import http as http_module
from kvstore.server.telemetry.http import HttpListener
from kvstore.server.telemetry.metrics import MetricsSource
from kvstore.system import monitoring_server
from kvstore.system.env import system_environment
from tests.kvstore.server.fakes import RecordingLog

LIVEZ_REQUEST = b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n"
OK_BODY = b"ok\n"

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Listener(HttpListener):
    """A listener that tracks the test's client connections, so that they can be closed afterwards."""

    def __init__(self) -> None:
        super().__init__(system_environment(asyncio.get_running_loop()), cast(MetricsSource, None), RecordingLog())
        self.client_writers: list[asyncio.StreamWriter] = []

    async def connect(self) -> Stream:
        host, _, port = self.address.rpartition(":")
        stream = await asyncio.open_connection(host, int(port))
        self.client_writers.append(stream[1])
        return stream


@pytest_asyncio.fixture
async def listener() -> AsyncIterator[Listener]:
    listener = Listener()
    await listener.start("127.0.0.1:0")
    yield listener
    await listener.stop()
    assert not listener._server._connections
    for writer in listener.client_writers:
        writer.transport.abort()
    await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def no_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_module, "create_registry", lambda _node, _pauses: None)
    monkeypatch.setattr(http_module, "generate_latest", lambda _registry: bytes(1024 * 1024))


async def is_live(stream: Stream) -> bool:
    """Request /livez. Return True on a 200 response, and False if the connection is closed."""
    reader, writer = stream
    writer.write(LIVEZ_REQUEST)
    try:
        async with asyncio.timeout(PATIENCE_S):
            return (await reader.readuntil(OK_BODY)).startswith(b"HTTP/1.1 200")
    except (asyncio.IncompleteReadError, ConnectionError):
        return False


async def wait_closed(stream: Stream) -> None:
    async with asyncio.timeout(PATIENCE_S):
        try:
            while await stream[0].read(1024 * 1024):
                pass
        except ConnectionError:
            return


@pytest.mark.idle_clock
async def test_slow_first_request_times_out(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitoring_server, "HEADERS_TIMEOUT_S", 0.3)
    silent = await listener.connect()
    slow = await listener.connect()
    good = await listener.connect()
    assert await is_live(good)

    async def send_headers_slowly() -> None:
        slow[1].write(b"GET /livez HTTP/1.1\r\n")
        while True:
            slow[1].write(b"X: y\r\n")
            await asyncio.sleep(0.02)

    sender = asyncio.ensure_future(send_headers_slowly())
    await asyncio.gather(wait_closed(silent), wait_closed(slow))
    sender.cancel()
    assert await is_live(good), "the header timeout should not apply between requests"


async def test_keep_alive_connection_times_out(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitoring_server, "KEEP_ALIVE_TIMEOUT_S", 0.3)
    idle = await listener.connect()
    slow = await listener.connect()
    assert await is_live(idle)
    assert await is_live(slow)
    slow[1].write(b"GET /livez HTTP/1.1\r\n")
    await asyncio.gather(wait_closed(idle), wait_closed(slow))


async def test_least_recently_active_connection_is_evicted_at_limit(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_module, "CONNECTIONS_MAX", 3)
    streams = [await listener.connect() for _ in range(3)]
    for stream in streams:
        assert await is_live(stream)
    assert await is_live(streams[0])
    newest = await listener.connect()
    assert await is_live(newest)
    await wait_closed(streams[1])
    assert len(listener._server._connections) == 3
    for stream in (streams[0], streams[2], newest):
        assert await is_live(stream)
    # Health checks still get through during a connection flood.
    for _ in range(50):
        await listener.connect()
    assert await is_live(await listener.connect())
    assert len(listener._server._connections) == 3


async def test_connection_that_reads_no_responses_is_closed(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitoring_server, "WRITE_TIMEOUT_S", 0.3)
    stalled_reader = await listener.connect()
    good = await listener.connect()
    stalled_reader[1].transport.pause_reading()  # type: ignore[attr-defined]
    stalled_reader[1].write(LIVEZ_REQUEST.replace(b"livez", b"metrics") * 500)
    async with asyncio.timeout(PATIENCE_S):
        while len(listener._server._connections) > 1:
            assert await is_live(good)
            await asyncio.sleep(0.01)
    assert await is_live(good)


async def test_stop_ends_all_connections(listener: Listener) -> None:
    silent = await listener.connect()
    idle = await listener.connect()
    stalled_reader = await listener.connect()
    assert await is_live(idle)
    stalled_reader[1].transport.pause_reading()  # type: ignore[attr-defined]
    stalled_reader[1].write(LIVEZ_REQUEST.replace(b"livez", b"metrics") * 500)
    async with asyncio.timeout(PATIENCE_S):
        while not any(connection.writing_paused for connection in listener._server._connections):
            await asyncio.sleep(0.01)
        await listener.stop()
    assert not listener._server._connections
    stalled_reader[1].transport.resume_reading()  # type: ignore[attr-defined]
    for stream in (silent, idle, stalled_reader):
        await wait_closed(stream)
