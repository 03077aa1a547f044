from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from unittest import mock

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from bench.rig.patience import PATIENCE_S
from kvstore.protocol.errors import Unavailable
from kvstore.system import monitoring_server
from tests.kvstore.redis.gateway.connections import gateway
from tests.support.stores import embedded_store


async def test_gateway_is_ready_only_while_its_cluster_is_available(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        port = await server.serve_probes("127.0.0.1:0")

        async def status(path: str) -> int:
            async with aiohttp.request("GET", f"http://127.0.0.1:{port}{path}") as response:
                await response.read()
                return response.status

        idle = [await asyncio.open_connection("127.0.0.1", port) for _ in range(20)]
        await server.delete_expired()
        assert [await status(path) for path in ("/livez", "/readyz", "/metrics")] == [200, 200, 200]
        assert await idle[0][0].read() == b"", "the oldest connection should have been evicted"
        for _, writer in idle:
            writer.close()
        with (
            mock.patch.object(store, "run_commands", side_effect=Unavailable("no leader")),
            mock.patch("kvstore.redis.gateway.gateway._READINESS_GRACE_S", 0),
        ):
            assert [await status("/livez"), await status("/readyz")] == [200, 503]


async def exchange(port: int, request: bytes) -> bytes:
    """Send `request`, and return everything that arrives until the gateway closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with closing(writer):
        writer.write(request)
        return await asyncio.wait_for(reader.read(), PATIENCE_S)


async def test_metrics_escape_names_and_sum_anonymous_clients(tmp_path: Path) -> None:
    name = 'a "key"\\\né'  # a cluster without access keys accepts any name
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        port = await server.serve_probes("127.0.0.1:0")
        for account in (name, ("192.0.2.1",), ("192.0.2.2",)):
            server.backend.time.charge(account, 0.25, server.backend.now())
        async with aiohttp.request("GET", f"http://127.0.0.1:{port}/metrics") as response:
            families = text_string_to_metric_families(await response.text())
    samples = {(sample.name, sample.labels["key"]): sample.value for family in families for sample in family.samples}
    assert samples["kvstore_key_busy_seconds_total", name] == 0.25
    assert samples["kvstore_key_busy_seconds_total", "(not logged in)"] == 0.5
    assert samples["kvstore_key_held_seconds_total", name] == 0


async def test_each_connection_gets_one_response_and_bad_requests_are_not_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    livez = b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n"
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        port = await server.serve_probes("127.0.0.1:0")
        for request, status in (
            (livez * 2, b"200"),
            (livez.replace(b"livez", b"health"), b"404"),
            (livez.replace(b"GET", b"POST"), b"404"),
            (livez.replace(b"Host:", b"Host"), b"400"),
            (livez.replace(b"here", b"x" * 10_000), b"400"),
        ):
            response = await exchange(port, request)
            assert (response.split()[1], response.count(b"Content-Length")) == (status, 1)
    assert not [record for record in caplog.records if record.name == "aiohttp.server"]


async def test_unfinished_request_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitoring_server, "HEADERS_TIMEOUT_S", 0.1)
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        assert await exchange(await server.serve_probes("127.0.0.1:0"), b"GET /livez HTTP/1.1\r\n") == b""


async def test_stop_closes_the_port_and_its_connections(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        port = await server.serve_probes("127.0.0.1:0")
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        await exchange(port, b"GET /livez HTTP/1.0\r\n\r\n")  # so the first connection has been accepted too
    with closing(writer):
        assert await reader.read() == b""
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)
