"""An operator's actions on real nodes: running commands, adding voters and waiting for the effect."""

from __future__ import annotations

import shutil

from bench.rig import patience
from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S

# Several appends' worth of log, so that a joining node pauses in the configuration of that time.
MEGABYTES_WHILE_ALONE = 12


async def startup_error(*arguments: str) -> str:
    code, _, err = await run_command(*arguments)
    assert code == 5, (code, err)
    return err


async def run_cli(cluster: Cluster, *arguments: str) -> str:
    code, out, err = await run_command(*arguments, environment={"KVSTORE_ENDPOINTS": cluster.endpoints})
    assert code == 0, err
    return out


async def join_as_voter(cluster: Cluster, name: str) -> None:
    cluster.join(name)
    await cluster.wait_until_voter(name, seen_by=name)


async def wait_for_exit(cluster: Cluster, name: str) -> None:
    node = cluster.nodes[name]
    await patience.until(lambda: not node.running)
    assert node.reap() == 0
    del cluster.nodes[name]


async def replace_first_node(cluster: Cluster) -> None:
    """Replace n1 under its own name, and check that it replays its time as the sole voter without electing itself."""
    await run_cli(cluster, "leave", "n1")
    removed = cluster.nodes["n1"]
    await wait_for_exit(cluster, "n1")
    assert "Unless you removed it yourself, keep its data directory" in removed.log()
    shutil.rmtree(removed.data_dir)

    node = cluster.join("n1")
    await patience.until(lambda: '"joined"' in node.log() or not node.running)
    join_log = node.log().rpartition("raft started")[2]
    assert "installing a snapshot" not in join_log
    assert "became leader" not in join_log


async def cluster_versions(cluster: Cluster) -> set[int]:
    statuses = [await cluster.status(name, timeout_s=PATIENCE_S) for name in cluster.nodes]
    return {status.cluster_version if status else 0 for status in statuses}


async def wait_for_version(cluster: Cluster, version: int) -> None:
    async def is_reached() -> bool:
        return await cluster_versions(cluster) == {version}

    await until(is_reached, PATIENCE_S, f"all nodes to reach cluster version {version}")
