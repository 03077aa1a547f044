from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from bench.rig import patience
from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore import Client
from tests.cluster.operations import join_as_voter, run_cli, wait_for_exit
from tests.support.length import length

WRITER_COUNT = 8
STALL_MAX_S = 3.0
WRITE_INTERVAL_S = length(short=0.01, long=0.0)  # keeps the writers from saturating the CPU


class Load:
    """Background writers that each increment their own key, and track the longest gap between responses."""

    def __init__(self, kv: Client) -> None:
        self._kv = kv
        self._loop = asyncio.get_running_loop()
        self._stop = asyncio.Event()
        self._last_response_at = self._loop.time()
        self.acknowledged = [0] * WRITER_COUNT
        self.longest_stall_s = 0.0
        self._tasks = [self._loop.create_task(self._write(writer)) for writer in range(WRITER_COUNT)]

    async def _write(self, writer: int) -> None:
        while not self._stop.is_set():
            count = (await self._kv.add(b"%d" % writer, 1, timeout=PATIENCE_S)).value
            self.acknowledged[writer] += 1
            assert count == self.acknowledged[writer], "an increment was lost or applied twice"
            now = self._loop.time()
            self.longest_stall_s = max(self.longest_stall_s, now - self._last_response_at)
            self._last_response_at = now
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def stop(self) -> None:
        self._stop.set()
        await asyncio.gather(*self._tasks)


async def test_cluster_grows_and_shrinks_under_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.transport.pool.MEMBER_REFRESH_S", 0.2)
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as kv:
        load = Load(kv)
        for name in ("n2", "n3", "n4", "n5"):
            await join_as_voter(cluster, name)
        await patience.until(lambda: len(kv._submitter.loop_state().pool._links) == len(cluster.nodes))
        leader = await cluster.leader()
        for name in (leader, next(name for name in ("n4", "n5") if name != leader)):
            await run_cli(cluster, "leave", name)
            await wait_for_exit(cluster, name)
        leader = await cluster.leader()

        # A node loses its disk, and is replaced under the same name.
        victim = next(name for name in cluster.nodes if name != leader)
        cluster.kill(victim)
        shutil.rmtree(cluster.nodes[victim].data_dir)
        await run_cli(cluster, "member", "remove", victim)
        del cluster.nodes[victim]
        await join_as_voter(cluster, victim)

        await load.stop()
        assert load.longest_stall_s < STALL_MAX_S
        assert min(load.acknowledged) > 0
        for writer, count in enumerate(load.acknowledged):
            record = await kv.get(b"%d" % writer)
            assert record is not None
            assert int(record.value) == count
        assert len((await kv.status()).members) == 3
        await cluster.converged()


async def test_learner_serves_reads_and_is_promoted_on_request(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as kv:
        await kv.put(b"a", b"1")
        cluster.join("n4", "--learner")

        async def has_caught_up() -> bool:
            status = await cluster.status("n4")
            return status is not None and status.revision == 1 and status.role == "learner"

        await until(has_caught_up, PATIENCE_S, "n4 to catch up")
        async with cluster.client() as reader:
            digest = await reader.digest(revision=1, address=cluster.nodes["n4"].client_address)
            assert digest.count == 1
        assert sum(member.voter for member in (await kv.status()).members) == 3
        assert "n4 is now a voter" in await run_cli(cluster, "member", "promote", "n4")
        assert sum(member.voter for member in (await kv.status()).members) == 4
        code, _, err = await run_command(
            "member", "promote", "n4", environment={"KVSTORE_ENDPOINTS": cluster.endpoints}
        )
        assert code == 1
        assert "not_learner" in err
