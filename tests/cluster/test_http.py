from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from aiohttp import ClientSession
from prometheus_client.parser import text_string_to_metric_families

from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from kvstore import Refused


class HttpCluster(Cluster):
    def __init__(self, path: Path, arguments: tuple[str, ...] = ()) -> None:
        super().__init__(path, arguments=arguments)
        self.http_ports = dict(zip(self.nodes, free_ports(3), strict=True))

    def serve_arguments(self, name: str) -> list[str]:
        return [*super().serve_arguments(name), "--http-listen", f"127.0.0.1:{self.http_ports[name]}"]

    async def get(self, name: str, path: str, method: str = "GET") -> tuple[int, str]:
        url = f"http://127.0.0.1:{self.http_ports[name]}{path}"
        async with ClientSession() as session, session.request(method, url) as response:
            return response.status, await response.text()

    async def metrics(self, name: str) -> dict[tuple[str, ...], float]:
        status, text = await self.get(name, "/metrics")
        assert status == 200
        return {
            (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
            for family in text_string_to_metric_families(text)
            for sample in family.samples
        }


async def test_health_and_metrics(tmp_path: Path) -> None:
    async with HttpCluster(tmp_path) as cluster, cluster.client() as kv:
        leader = await cluster.leader()
        for number in range(50):
            await kv.put(b"%d" % number, b"")
        with pytest.raises(Refused):
            await kv.add(b"n", -1, min=0)
        async with kv.watch(prefix=b"", from_revision=1) as watch:
            await anext(watch)
            scrapes = [await cluster.metrics(name) for name in cluster.nodes]
            assert sum(scrape[("kvstore_watches",)] for scrape in scrapes) == 1
        metrics = await cluster.metrics(leader)
        assert metrics[("kvstore_role", "leader")] == 1
        assert metrics[("kvstore_requests_total", "write", "ok")] >= 50
        assert metrics[("kvstore_requests_total", "write", "refused")] == 1
        assert metrics[("kvstore_revision",)] == 50
        assert metrics[("kvstore_proposed_requests_total",)] >= 51
        for name in ("commit", "fsync", "apply"):
            assert metrics[(f"kvstore_{name}_seconds_count",)] > 0
            assert metrics[(f"kvstore_{name}_seconds_bucket", "+Inf")] == metrics[(f"kvstore_{name}_seconds_count",)]
            assert metrics[(f"kvstore_{name}_seconds_sum",)] > 0
        assert {key[1] for key in metrics if key[0] == "kvstore_peer_lag_entries"} == set(cluster.nodes) - {leader}
        assert metrics[("kvstore_sessions",)] == 1
        # Invalid input is counted by rejection reason.
        host, port = cluster.nodes[leader].client_address.split(":")
        _, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"\x00\x00\x00\x02\xc1\xc1")

        async def is_counted() -> bool:
            return ("kvstore_refused_input_total", "malformed_frame") in await cluster.metrics(leader)

        await until(is_counted, PATIENCE_S, "the malformed frame to be counted")
        writer.close()

        for path, text in (("/livez", "ok\n"), ("/readyz", "ok\n")):
            assert await cluster.get(leader, path) == (200, text)
        assert json.loads((await cluster.get(leader, "/health"))[1]) == {"health": "true", "reason": ""}
        assert (await cluster.get(leader, "/elsewhere"))[0] == 404
        assert (await cluster.get(leader, "/metrics", "POST"))[0] == 405


async def test_full_store_accepts_writes_after_delete_and_compaction(tmp_path: Path) -> None:
    async with HttpCluster(tmp_path, ("--quota", "1MiB")) as cluster, cluster.client() as kv:
        leader = await cluster.leader()
        value = b"v" * 50_000
        written = 0

        async def fill() -> None:
            nonlocal written
            while written < 100:
                await kv.put(b"%d" % written, value)
                written += 1

        with pytest.raises(Refused, match="kvstore compact") as caught:
            await fill()
        assert caught.value.code == "quota_exceeded"
        assert 15 <= written <= 22

        async def quota_alarm_is(active: bool) -> bool:
            return (await cluster.metrics(leader))[("kvstore_alarm", "quota")] == active

        await until(lambda: quota_alarm_is(True), PATIENCE_S, "the quota alarm to be raised")
        assert (await cluster.get(leader, "/readyz"))[0] == 200
        assert await cluster.get(leader, "/health") == (503, '{"health": "false", "reason": "alarm: quota"}')
        status = await cluster.status(leader)
        assert status is not None
        assert status.alarms == ("quota",)
        assert (await kv.get(b"0", level="linearizable")) is not None
        # Deleted records remain in the history, and count towards the quota, until they are compacted.
        deleted = await kv.delete(b"", end=b"")
        with pytest.raises(Refused):
            await kv.put(b"still", value)
        await kv.compact(deleted.revision)
        await until(lambda: quota_alarm_is(False), PATIENCE_S, "the quota alarm to clear")
        await kv.put(b"again", value)
        assert (await cluster.get(leader, "/health"))[0] == 200


async def test_node_without_quorum_is_live_but_not_ready(tmp_path: Path) -> None:
    async with HttpCluster(tmp_path) as cluster:
        survivor = await cluster.leader()
        for name in cluster.nodes:
            if name != survivor:
                cluster.kill(name)

        async def is_not_ready() -> bool:
            return (await cluster.get(survivor, "/readyz"))[0] == 503

        await until(is_not_ready, PATIENCE_S, "the readiness check to fail")
        assert "no leader" in (await cluster.get(survivor, "/readyz"))[1]
        status, text = await cluster.get(survivor, "/health")
        assert (status, json.loads(text)["health"]) == (503, "false")
        assert (await cluster.get(survivor, "/livez"))[0] == 200
        assert (await cluster.metrics(survivor))[("kvstore_has_leader",)] == 0
