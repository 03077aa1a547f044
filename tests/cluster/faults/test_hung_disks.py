from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore import Client, KvError
from tests.cluster.programs.hanging_disk import IN_THREAD, MAIN, Disk

EXIT_UNAVAILABLE = 3


@asynccontextmanager
async def background_writes(client: Client) -> AsyncIterator[None]:
    async def write() -> None:
        for number in itertools.count():
            with suppress(KvError):  # expected while there is no quorum
                await client.put(b"counter", b"%d" % number)
            await asyncio.sleep(0.01)  # leave CPU time for the nodes

    task = asyncio.create_task(write())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def health(cluster: Cluster, timeout_s: float = PATIENCE_S) -> tuple[int, str]:
    code, output, _ = await run_command("health", "--endpoints", cluster.endpoints, "--timeout", f"{timeout_s:g}")
    return code, output


async def test_leader_with_hung_disk_is_replaced_and_reported_by_health(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=MAIN) as cluster, cluster.client() as client, background_writes(client):
        leader = await cluster.leader()
        disk = Disk(cluster.nodes[leader].data_dir)
        await disk.hang(IN_THREAD)
        await cluster.leader(other_than=leader)
        await until(lambda: cluster.is_reported_as_stalled(leader), PATIENCE_S, f"a stall alarm for {leader}")
        code, output = await health(cluster)
        assert code == 0, output
        assert re.search(rf"^alarm (disk|follower)_stalled:{leader}: ", output, re.MULTILINE), output
        disk.recover()


@pytest.mark.slow
async def test_health_fails_if_all_nodes_respond_but_no_write_commits(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=MAIN) as cluster, cluster.client() as client, background_writes(client):
        leader = await cluster.leader()
        disks = [Disk(node.data_dir) for name, node in cluster.nodes.items() if name != leader]
        await asyncio.gather(*(disk.hang(IN_THREAD) for disk in disks))
        code, output = await health(cluster, timeout_s=2)
        assert (code, output.startswith("not healthy: cannot commit a write")) == (EXIT_UNAVAILABLE, True), output
        for disk in disks:
            disk.recover()
        assert (await health(cluster))[0] == 0
