"""Real nodes, one of which applies an entry wrongly (`programs/planted_bugs.py`)."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import versions
from kvstore.protocol.model import GrantLease
from kvstore.raft.snapshot.repair import REPAIRS_MAX
from tests.cluster.load import Load
from tests.cluster.operations import wait_for_version

EXIT_STARTUP_ERROR = 5


@asynccontextmanager
async def buggy_cluster(path: Path, nodes: int = 3, *arguments: str) -> AsyncIterator[Cluster]:
    async with Cluster(path, nodes, main="tests.cluster.programs.planted_bugs", arguments=arguments) as cluster:
        cluster.expects_divergence = True
        await wait_for_version(cluster, versions.VERSION)
        yield cluster


async def trigger(cluster: Cluster, bug: str, name: str) -> None:
    async with cluster.client() as kv:
        lease = await kv._submitter.write(GrantLease(3_600_000), None)
        await kv.put(f"{bug} on {name}", b"value", lease=lease.lease)


async def wait_for_suspects(cluster: Cluster, *names: str) -> None:
    async def are_named() -> bool:
        alarms = {alarm for alarm in await cluster.alarms() if alarm.startswith("replicas_differ")}
        return alarms == {f"replicas_differ:{name}" for name in names}

    await until(are_named, PATIENCE_S, f"the alarms to name {names}")


async def verify(cluster: Cluster) -> tuple[int, list[str]]:
    code, output, _ = await run_command("verify", "--endpoints", cluster.endpoints, "--output", "json")
    return code, [replica["status"] for replica in json.loads(output)["replicas"]]


@pytest.mark.parametrize(
    ("bug", "role"),
    [
        ("skipped write", "leader"),
        ("wrong value", "follower"),
        pytest.param("skipped write", "follower", marks=pytest.mark.slow),
        pytest.param("wrong value", "leader", marks=pytest.mark.slow),
        pytest.param("wrong deadline", "leader", marks=pytest.mark.slow),
        pytest.param("wrong deadline", "follower", marks=pytest.mark.slow),
    ],
)
async def test_outvoted_node_is_repaired_while_the_others_serve(tmp_path: Path, bug: str, role: str) -> None:
    async with buggy_cluster(tmp_path) as cluster, cluster.client() as kv:
        leader = await cluster.leader()
        name = leader if role == "leader" else min(cluster.nodes.keys() - {leader})
        node = cluster.nodes[name]
        load = Load(kv)
        await trigger(cluster, bug, name)
        await asyncio.to_thread(node.wait_for_log, "the node has recovered")
        assert f"state_damaged:{name}" not in await cluster.alarms()
        await load.stop()
        await load.check()
        await cluster.converged()
        assert (await kv.get(f"{bug} on {name}")).value == b"value"
        assert [other.name for other in cluster.nodes.values() if other.has_logged("raft stopped")] == [name]

        cluster.kill(name)
        cluster.start(name)
        await cluster.converged()
        assert f"replicas_differ:{name}" in (await cluster.status(name, timeout_s=PATIENCE_S)).alarms
        _, output, _ = await run_command("health", "--endpoints", cluster.endpoints)
        assert f"alarm replicas_differ:{name}" in output
        kept_state = node.data_dir / "state/diverged-1"
        assert "last agreed entry" in (kept_state / "DIVERGED").read_text()
        assert list(kept_state.glob("*.sst"))
        shutil.rmtree(kept_state)
        await wait_for_suspects(cluster)


async def test_cluster_of_two_only_raises_the_alarm(tmp_path: Path) -> None:
    async with buggy_cluster(tmp_path, 2) as cluster, cluster.client() as kv:
        await trigger(cluster, "wrong deadline", "n2")
        for node in cluster.nodes.values():
            await asyncio.to_thread(node.wait_for_log, "replicas differ")
        assert await verify(cluster) == (1, ["differs", "differs"])
        await kv.put(b"still serving", b"")
        assert not any(node.has_logged("raft stopped") for node in cluster.nodes.values())


@pytest.mark.slow
async def test_alarm_mode_leaves_the_repair_to_the_operator(tmp_path: Path) -> None:
    async with buggy_cluster(tmp_path, 3, "--on-divergence", "alarm") as cluster:
        await trigger(cluster, "skipped write", "n3")
        await wait_for_suspects(cluster, "n3")
        assert await verify(cluster) == (1, ["same", "same", "differs"])
        assert not cluster.nodes["n3"].has_logged("raft stopped")
        cluster.stop("n3")
        cluster.arguments = ()
        cluster.start("n3")
        await asyncio.to_thread(cluster.nodes["n3"].wait_for_log, "the state is repaired")
        await cluster.converged()


@pytest.mark.slow
async def test_node_exits_when_the_bug_keeps_recurring(tmp_path: Path) -> None:
    async with buggy_cluster(tmp_path) as cluster:
        node = cluster.nodes["n3"]
        for repair_count in range(1, REPAIRS_MAX + 1):
            await trigger(cluster, "wrong value", "n3")
            await asyncio.to_thread(node.wait_for_log, "the node has recovered", repair_count)
        await trigger(cluster, "wrong value", "n3")
        assert await asyncio.to_thread(node.reap) == EXIT_STARTUP_ERROR
        assert "diverged-2 away to allow another repair" in node.log()
        await wait_for_suspects(cluster, "n3")
        assert await verify(cluster) == (1, ["same", "same", "differs"])
