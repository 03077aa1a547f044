from __future__ import annotations

import asyncio
import resource
from contextlib import ExitStack
from pathlib import Path

import pytest

from bench.rig.cluster import Cluster, until
from bench.rig.patience import PATIENCE_S
from tests.support.idle_connections import idle_connections


@pytest.mark.slow
async def test_idle_connections_do_not_exhaust_descriptors(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, main="tests.cluster.programs.small_limits")
    for node in cluster.nodes.values():
        node.descriptors_max = 256
    async with cluster:
        with ExitStack() as stack:
            for node in cluster.nodes.values():
                stack.enter_context(idle_connections(node.client_address, 1000))
                stack.enter_context(idle_connections(node.peer_address, 200))
            # Write enough to trigger new log segments and flushes, both of which open files.
            async with cluster.client(timeout_s=PATIENCE_S) as client:
                for round_number in range(20):
                    await asyncio.gather(*(client.put(b"%d" % key, bytes(1000)) for key in range(50)))
                    if round_number == 10:  # a restarted node must still be able to reconnect
                        leader = await cluster.leader()
                        follower = next(name for name in cluster.nodes if name != leader)
                        cluster.kill(follower)
                        cluster.start(follower)
            await cluster.converged()
        assert not any("raft stopped after a failure" in node.log() for node in cluster.nodes.values())


async def test_node_recovers_from_descriptor_exhaustion(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main="tests.cluster.programs.small_limits") as cluster:
        name = await cluster.leader()
        node = cluster.nodes[name]
        pid = node.pid
        soft, hard = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        async with cluster.client(timeout_s=PATIENCE_S) as client:
            total = (await client.add(b"n", 1)).value  # connect to the leader before lowering its limit
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, hard))

            async def has_left_consensus() -> bool:
                nonlocal total
                total += 1
                assert (await client.add(b"n", 1)).value == total
                await client.put(b"k", bytes(10_000))
                return "raft stopped after a failure" in node.log()

            await until(has_left_consensus, PATIENCE_S, "the node to run out of descriptors")
            assert "Too many open files" in node.log()
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (soft, hard))
            await cluster.converged()
            assert "has recovered" in node.log()
            assert node.pid == pid
            assert (await client.add(b"n", 0)).value == total
