from __future__ import annotations

import asyncio
from pathlib import Path

from bench.rig.cluster import Cluster, until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import codec
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.cluster.frames import decode_value, read_frame, write_frame


class FaultyCluster(Cluster):
    def __init__(self, path: Path) -> None:
        self.faults = path / "faults"
        self.faults.mkdir()
        environment = {"KVSTORE_TEST_FAULTS": str(self.faults)}
        super().__init__(path, 3, main="tests.cluster.programs.faulty_main", environment=environment)


async def test_node_with_full_disk_rejects_writes_serves_reads_and_recovers(tmp_path: Path) -> None:
    async with FaultyCluster(tmp_path) as cluster, cluster.client() as client:
        for number in range(20):
            await client.put(b"k%d" % number, b"v")
        await client.put(b"k", b"v")
        await cluster.converged()
        victim = await cluster.leader()
        flag = cluster.faults / f"full.{victim}"
        flag.touch()
        writes = [asyncio.create_task(client.add(b"n", 1)) for _ in range(20)]
        await asyncio.gather(*writes)
        assert await cluster.leader(other_than=victim) != victim
        status = await cluster.status(victim)
        assert status is not None
        assert status.role == "failed"
        assert "No space left" in status.storage_error
        local_read = await cluster.request(victim, read_frame(codec.ReadLevel.LOCAL), 5)
        assert isinstance(local_read, codec.Answer)
        assert decode_value(local_read) == b"v"
        rejection = await cluster.request(victim, write_frame(b"w"), 5)
        assert isinstance(rejection, codec.Failure)
        assert rejection.code == "storage_failed"
        flag.unlink()
        await cluster.converged()  # the node recovers without a restart
        status = await cluster.status(victim)
        assert status is not None
        assert (status.role, status.storage_error) == ("follower", "")
        record = await client.get(b"n")
        assert record is not None
        assert record.value == b"20"
        assert (await client.range(prefix=b"k", count_only=True)).count == 21


async def test_node_that_cannot_write_any_file_reports_disk_failure(tmp_path: Path) -> None:
    """Use the kernel's file size limit, which also prevents the node from logging the failure."""
    async with ProxiedCluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        await cluster.converged()
        victim = await cluster.leader()
        cluster.fill_disk(victim)
        assert (await client.add(b"n", 1)).value == 1
        assert await cluster.leader(other_than=victim) != victim

        async def reports_failure() -> bool:
            status = await cluster.status(victim)
            return status is not None and status.role == "failed" and "File too large" in status.storage_error

        await until(reports_failure, PATIENCE_S, "the node to report the disk failure")
        local_read = await cluster.request(victim, read_frame(codec.ReadLevel.LOCAL), 5)
        assert isinstance(local_read, codec.Answer)
        assert decode_value(local_read) == b"v"
        cluster.free_disk(victim)
        await cluster.converged()
