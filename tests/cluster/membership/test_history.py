"""Real nodes in a cluster that began with one."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bench.rig import patience
from bench.rig.cluster import Cluster
from tests.cluster.operations import MEGABYTES_WHILE_ALONE, join_as_voter, replace_first_node, run_cli


async def test_first_node_is_replaced_under_its_own_name(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster:
        async with cluster.client() as kv:
            for number in range(MEGABYTES_WHILE_ALONE):
                await kv.put(b"%d" % number, bytes(1_000_000))
        await join_as_voter(cluster, "n2")
        await replace_first_node(cluster)
        await run_cli(cluster, "health")
        await cluster.converged()


@pytest.mark.slow
async def test_rolled_back_first_node_stops_and_the_others_keep_serving(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster:
        first = cluster.nodes["n1"]
        await run_cli(cluster, "health")
        cluster.stop("n1")
        old_disk = shutil.copytree(first.data_dir, tmp_path / "old")
        cluster.start("n1")
        for name in ("n2", "n3"):
            await join_as_voter(cluster, name)
        await run_cli(cluster, "put", "order", "1")
        cluster.kill("n1")
        shutil.rmtree(first.data_dir)
        old_disk.rename(first.data_dir)

        cluster.start("n1")
        await patience.until(lambda: not first.running)
        assert (first.reap(), "n1 was rolled back" in first.log()) == (5, True)
        assert "1" in await run_cli(cluster, "get", "order")
        assert "healthy: 2 of 3 voters" in await run_cli(cluster, "health")
