from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import aiohttp

from kvstore.protocol.errors import Unavailable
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
