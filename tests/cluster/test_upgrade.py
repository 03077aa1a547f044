"""A rolling upgrade to the next cluster version, which `programs/next_version.py` pretends."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path

import pytest

from kvstore import Client, OutcomeUnknown, Unavailable
from kvstore.backup.format import FORMAT, BackupWriter, Header
from kvstore.protocol import versions
from kvstore.protocol.model import Record
from tests.support import patience
from tests.support.length import length
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import COMMAND, Cluster, run_command, until

NEXT = "tests.cluster.programs.next_version"
NEXT_VERSION = versions.VERSION + 1
WRITERS = 4
# Between two writes. Without it, the writers take all cores.
REST_S = length(short=0.01, long=0.0)


class MixedCluster(Cluster):
    """A cluster that begins with this version on all nodes."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.new: set[str] = set()

    def start(self, name: str) -> None:
        self.nodes[name].run(NEXT if name in self.new else COMMAND, self.serve_arguments(name), {})

    async def restart_as(self, name: str, *, new: bool) -> None:
        assert self.stop(name) == 0
        (self.new.add if new else self.new.discard)(name)
        self.start(name)
        await self.converging(name)

    async def converging(self, name: str) -> None:
        """Wait until a node has applied everything that is committed now."""
        commit = max([look.commit_index for look in [await self.status(each) for each in self.nodes] if look])

        async def applied() -> bool:
            look = await self.status(name)
            return look is not None and look.applied_index >= commit

        await until(applied, PATIENCE_S, f"{name} has caught up")


class Load:
    """Writes keys of its own, until it is stopped."""

    def __init__(self, kv: Client) -> None:
        self._kv = kv
        self._numbers = itertools.count()
        self.acknowledged: list[int] = []
        self.tasks = [asyncio.ensure_future(self._write()) for _ in range(WRITERS)]

    async def _write(self) -> None:
        while True:
            number = next(self._numbers)
            await self._kv.put(b"load/%d" % number, b"%d" % number, timeout=PATIENCE_S)
            self.acknowledged.append(number)
            await asyncio.sleep(REST_S)

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        ended = await asyncio.gather(*self.tasks, return_exceptions=True)
        assert all(isinstance(each, asyncio.CancelledError) for each in ended), ended

    async def check(self) -> None:
        found = {record.key: record.value async for record in self._kv.scan(prefix=b"load/", level="linearizable")}
        lost = [number for number in self.acknowledged if found.get(b"load/%d" % number) != b"%d" % number]
        assert not lost, f"{len(lost)} of {len(self.acknowledged)} acknowledged writes are lost"


async def new_requests_wait(kv: Client) -> None:
    async def refused() -> bool:
        with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
            await kv.certificates_revoke("gone", 1, timeout=0.5)
        return caught.value.code == "upgrade_pending"  # a busy machine may also not answer in time

    await until(refused, PATIENCE_S, "the request waits for the new version")


async def test_members_are_upgraded_one_after_the_other_under_load(tmp_path: Path) -> None:
    async with MixedCluster(tmp_path) as cluster, cluster.client() as kv:
        load = Load(kv)
        first, second, third = cluster.nodes
        await cluster.restart_as(first, new=True)
        # And back again, because nothing of the new version has been used yet.
        await cluster.restart_as(first, new=False)
        await cluster.restart_as(first, new=True)
        await cluster.restart_as(second, new=True)
        leader = await cluster.leader()
        if leader == third:  # in the mixed cluster, one member of each version leads in turn
            await kv.transfer_leader(first)
            await cluster.leader(other_than=third)
        await new_requests_wait(kv)
        look = await cluster.status(first)
        assert look is not None
        assert look.cluster_version == versions.OLDEST
        await cluster.restart_as(third, new=True)

        async def raised() -> bool:
            looks = [await cluster.status(name) for name in cluster.nodes]
            return all(look is not None and look.cluster_version == NEXT_VERSION for look in looks)

        await until(raised, PATIENCE_S, "the cluster's version is raised")
        await kv.certificates_revoke("gone", 1)
        await patience.until(lambda: len(load.acknowledged) > 100)
        await load.stop()
        await load.check()
        await cluster.converged()

        # Now a member cannot go back to the old version. It reports that, and the others go on.
        assert cluster.stop(first) == 0
        cluster.new.discard(first)
        cluster.start(first)
        assert await asyncio.to_thread(cluster.nodes[first].reap) == 5
        assert "data_format_newer" in cluster.nodes[first].log()
        await kv.put(b"on", b"")


async def alone_at_the_new_version(cluster: Cluster) -> None:
    async def raised() -> bool:
        look = await cluster.status("n1")
        return look is not None and look.cluster_version == NEXT_VERSION

    await until(raised, PATIENCE_S, "the cluster's version is raised")


async def test_an_older_program_does_not_join(tmp_path: Path) -> None:
    """Otherwise it would get a vote and stop at the next write. A cluster that has grown from one node
    would then have no quorum."""
    async with Cluster(tmp_path, nodes=1, main=NEXT) as cluster, cluster.client() as kv:
        await alone_at_the_new_version(cluster)
        cluster._main = COMMAND
        node = cluster.join("n2")
        assert await asyncio.to_thread(node.reap) == 5
        assert "[data_format_newer]" in node.log()
        assert [member.name for member in (await kv.status()).members] == ["n1"]
        await kv.put(b"on", b"")


async def test_an_older_program_refuses_a_log_that_raises_the_version(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1, main=NEXT) as cluster:
        await alone_at_the_new_version(cluster)
        cluster.kill("n1")  # its state on the disk is older
        cluster._main = COMMAND
        cluster.start("n1")
        assert await asyncio.to_thread(cluster.nodes["n1"].reap) == 5
        assert "[data_format_newer]" in cluster.nodes["n1"].log()
        assert "bug" not in cluster.nodes["n1"].log()
        cluster._main = NEXT
        cluster.start("n1")
        await cluster.leader()
        await alone_at_the_new_version(cluster)


async def test_members_restored_by_two_versions_form_one_cluster(tmp_path: Path) -> None:
    with (tmp_path / "backup").open("wb") as file:
        writer = BackupWriter(file)
        writer.header(Header(FORMAT, "cluster", 7, 1_700_000_000_000, "1.0"))
        writer.record(Record(b"k", b"v", 7, 7, 1))
        writer.leases(())
        writer.end()
    cluster = MixedCluster(tmp_path)  # each node runs the program that has restored its directory
    cluster.new.add("n1")
    for name, node in cluster.nodes.items():
        code, _, err = await run_command(
            "restore", str(tmp_path / "backup"), "--name", name, "--data-dir", str(node.data_dir),
            "--peers", cluster.peers, main=NEXT if name in cluster.new else COMMAND,
        )  # fmt: skip
        assert code == 0, err
        cluster.knowing.add(name)
    async with cluster, cluster.client() as kv:
        await kv.put(b"on", b"")
        await cluster.converged()
        looks = [await cluster.status(name) for name in cluster.nodes]
        assert [look and look.cluster_version for look in looks] == [versions.OLDEST] * 3
