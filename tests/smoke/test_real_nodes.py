from __future__ import annotations

from pathlib import Path

from bench.rig.cluster import Cluster
from tests.cluster.operations import join_as_voter, run_cli, wait_for_exit


async def test_writes_survive_a_failover_a_join_and_a_leave(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as kv:
        await kv.add("counter", 1)
        await cluster.converged()

        old_leader = await cluster.leader()
        cluster.kill(old_leader)
        assert (await kv.add("counter", 1)).value == 2
        cluster.start(old_leader)
        await cluster.converged()

        await join_as_voter(cluster, "n4")
        assert (await kv.add("counter", 1)).value == 3

        await run_cli(cluster, "leave", old_leader)
        await wait_for_exit(cluster, old_leader)
        assert (await kv.add("counter", 1)).value == 4

        await cluster.converged()
        assert {member.name for member in (await kv.status()).members} == {"n1", "n2", "n3", "n4"} - {old_leader}
