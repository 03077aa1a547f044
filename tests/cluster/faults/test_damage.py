"""Damaged files under real nodes: the damage is found, does not spread, and is repaired from another replica."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.certs.authority import issue
from kvstore.state.storage import layout
from kvstore.state.storage.storage import RocksStorage
from tests.support.fakes.pki import Pki
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import Cluster, run_command, until

SMALL_LOG = "tests.cluster.programs.small_limits"
KEY, VALUE = b"record 0 5", b"the value whose bit flips"  # among the others, in a block that no start reads
REFUSED_TO_START = 5


async def fill(cluster: Cluster) -> None:
    """Write `KEY`, and so much after it that the log no longer contains it."""
    async with cluster.client() as client:
        for batch in range(4):
            keys = [b"record %d %d" % (batch, number) for number in range(160)]
            await client.txn(success=[kvstore.Put(key, VALUE if key == KEY else bytes(1000)) for key in keys])
        await asyncio.gather(*(client.put(b"more %d" % number, b"") for number in range(300)))  # causes a flush
    await cluster.converged()

    async def is_compacted() -> bool:
        return not any((node.data_dir / f"wal/{0:020}.wal").exists() for node in cluster.nodes.values())

    await until(is_compacted, PATIENCE_S, "all nodes have flushed, and deleted the start of their log")


def state_of(cluster: Cluster, name: str) -> Path:
    directory = cluster.nodes[name].data_dir / "state"
    return directory / (directory / "CURRENT").read_text().split()[0]


def flip(cluster: Cluster, name: str) -> None:
    """Flip one bit of `VALUE` in a table file, in place."""
    for table in state_of(cluster, name).glob("*.sst"):
        if (offset := table.read_bytes().find(VALUE)) >= 0:
            with table.open("r+b") as file:
                os.pwrite(file.fileno(), bytes([VALUE[0] ^ 1]), offset)
            return
    raise AssertionError("no table contains the value")


async def alarm(cluster: Cluster, name: str, expected: str) -> None:
    async def is_raised() -> bool:
        status = await cluster.status(name)
        return status is not None and expected in status.alarms

    await until(is_raised, PATIENCE_S, f"{name} serves, and has the alarm {expected}")


async def lead_with_a_cold_cache(cluster: Cluster, name: str) -> None:
    cluster.stop(name)
    cluster.start(name)
    await cluster.leader()

    async def leads() -> bool:  # the leader refuses the transfer until it has heard from the node
        return (await run_command("transfer-leader", name, "--endpoints", cluster.endpoints))[0] == 0

    await until(leads, PATIENCE_S, f"{name} leads")


async def test_a_read_finds_a_flipped_bit_and_the_leader_repairs_itself(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LOG) as cluster:
        await fill(cluster)
        await lead_with_a_cold_cache(cluster, "n1")
        before = await cluster.status("n1")
        flip(cluster, "n1")
        async with kvstore.connect(cluster.nodes["n1"].client_address, timeout_s=PATIENCE_S) as client:
            await client.status()  # it learns of the other members
            assert (await client.get(KEY)).value == VALUE
        await alarm(cluster, "n1", "state_damaged:n1")
        await cluster.converged()
        assert (await cluster.status("n1")).node_id == before.node_id

        code, output, _ = await run_command("health", "--endpoints", cluster.endpoints)
        assert (code, "alarm state_damaged:n1" in output) == (0, True)
        kept = cluster.nodes["n1"].data_dir / "state/damaged-1"
        assert "checksum mismatch" in (kept / "DAMAGED").read_text()
        assert list(kept.glob("state-*/*.sst"))
        shutil.rmtree(kept)
        assert "state_damaged:n1" not in (await cluster.status("n1")).alarms


async def test_a_snapshot_does_not_spread_a_flipped_bit(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LOG) as cluster:
        await fill(cluster)
        leader = await cluster.leader()
        flip(cluster, leader)
        cluster.join("n4")
        await alarm(cluster, leader, f"state_damaged:{leader}")
        await cluster.converged()
        assert [name for name, node in cluster.nodes.items() if node.has_logged("is damaged")] == [leader]
        assert all(node.running for node in cluster.nodes.values())


async def test_two_of_three_nodes_are_repaired_at_their_start_without_a_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LOG) as cluster:
        await fill(cluster)
        for name in ("n1", "n2"):
            cluster.kill(name)
        cluster.knowing.update(cluster.nodes)  # so they must remember their peers
        next(state_of(cluster, "n1").glob("*.sst")).unlink()
        shutil.rmtree(cluster.nodes["n2"].data_dir / "state")
        for name in ("n1", "n2"):
            cluster.start(name)
        for name in ("n1", "n2"):
            await alarm(cluster, name, f"state_damaged:{name}")
        await cluster.leader()
        await cluster.converged()


async def test_a_node_is_repaired_by_voters_that_joined_while_it_was_down(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LOG) as cluster, cluster.client() as client:
        await fill(cluster)
        cluster.stop("n3")
        await asyncio.to_thread(cluster.join("n4").wait_for_log, "raft started")

        async def is_voter() -> bool:
            return any(member.name == "n4" and member.voter for member in (await client.status()).members)

        await until(is_voter, PATIENCE_S, "n4 is a voter")
        await cluster.converged()
        for name in ("n1", "n2"):
            cluster.kill(name)
        next(state_of(cluster, "n3").glob("*.sst")).unlink()
        cluster.start("n3")
        await asyncio.to_thread(cluster.nodes["n3"].wait_for_log, "the state is repaired")


async def test_revoked_certificates_are_refused_during_and_after_a_repair(tmp_path: Path) -> None:
    (tmp_path / "certs").mkdir()
    pki = Pki(tmp_path / "certs")
    pki.write("thief", issue(pki.authority, "thief", None))
    arguments = ("--certs", str(pki.path))
    async with Cluster(tmp_path, main=SMALL_LOG, arguments=arguments, certificates=pki.files("shop")) as cluster:
        node = cluster.nodes["n3"]

        async def refuses_the_thief() -> None:
            files = pki.files("thief")
            async with kvstore.connect(node.client_address, ca=files.ca, certificate=files.certificate) as thief:
                with pytest.raises(kvstore.KvError) as refusal:
                    await thief.status()
            assert refusal.value.code == "certificate_revoked"

        await fill(cluster)
        cluster.stop("n3")
        cluster.arguments += ("--scrub-interval", "1")
        cluster.start("n3")
        await cluster.converged()
        flip(cluster, "n3")
        async with cluster.client() as client:

            async def is_repairing() -> bool:
                await client.put(b"a scrub begins with an entry", b"")
                return node.has_logged("repairing")

            await until(is_repairing, PATIENCE_S, "n3 finds the damage")
            cluster.pause("n3")
            await client.certificates_revoke("thief", int(time.time()) + 60)
        cluster.resume("n3")
        await asyncio.to_thread(node.wait_for_log, "the node takes part again")
        await cluster.converged()
        await refuses_the_thief()

        cluster.kill_all()
        shutil.rmtree(state_of(cluster, "n3"))
        cluster.start("n3")
        await asyncio.to_thread(node.wait_for_log, "repairing")
        await refuses_the_thief()


async def test_a_scrub_finds_latent_damage_and_the_node_gives_up_when_it_recurs(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LOG, arguments=("--scrub-interval", "1")) as cluster:
        await fill(cluster)
        node = cluster.nodes["n3"]
        for repairs in (1, 2):
            flip(cluster, "n3")
            await asyncio.to_thread(node.wait_for_log, "the node takes part again", repairs)
        flip(cluster, "n3")
        assert await asyncio.to_thread(node.reap) == REFUSED_TO_START
        assert "The damage recurs after 2 repairs" in node.log()
        await alarm(cluster, await cluster.leader(), "follower_stalled:n3")
        assert not any("replicas differ" in one.log() for one in cluster.nodes.values())


async def test_replicas_that_merely_differ_raise_an_alarm_and_are_left_alone(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LOG, arguments=("--scrub-interval", "1")) as cluster:
        await fill(cluster)
        cluster.stop("n3")
        with closing(RocksStorage(str(state_of(cluster, "n3")))) as storage:
            batch = storage.batch()
            batch.put(layout.CURRENT + KEY, storage.get(layout.CURRENT + KEY).replace(VALUE, VALUE.upper()))
            storage.write(batch)
            storage.flush()
        cluster.start("n3")
        for name in cluster.nodes:
            await alarm(cluster, name, "replicas_differ")
        _, output, _ = await run_command("health", "--endpoints", cluster.endpoints, "--output", "json")
        assert json.loads(output)["alarms"] == ["replicas_differ"]
        assert not any(node.has_logged("repairing") for node in cluster.nodes.values())


async def test_the_only_copy_is_kept_and_its_owner_is_told_to_restore(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, main=SMALL_LOG, arguments=("--scrub-interval", "1")) as cluster:
        await fill(cluster)
        node, state = cluster.nodes["n1"], state_of(cluster, "n1")
        flip(cluster, "n1")
        tables = {table: table.read_bytes() for table in state.glob("*.sst")}
        for starts in (1, 2):
            assert await asyncio.to_thread(node.reap) == REFUSED_TO_START
            assert node.log().count("has discarded nothing: restore a backup") == starts
            cluster.start("n1")
        assert await asyncio.to_thread(node.reap) == REFUSED_TO_START
        code, _, error = await run_command("recover", str(node.data_dir), "--name", "n1", "--yes")
        assert (code, "[state_damaged]" in error) == (REFUSED_TO_START, True), error
        assert {table: table.read_bytes() for table in tables} == tables


async def test_a_truncated_log_is_refused_so_that_no_acknowledged_write_is_lost(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        second, third = sorted(cluster.nodes.keys() - {leader})
        await cluster.converged()
        cluster.kill(third)
        async with cluster.client() as client:
            for number in range(30):
                await client.put(b"record %d" % number, b"")
        cluster.kill(second)
        (segment,) = cluster.nodes[second].data_dir.glob("wal/*.wal")
        os.truncate(segment, segment.read_bytes().index(b"record 10"))
        cluster.pause(leader)
        for name in (second, third):
            cluster.start(name)
        assert await asyncio.to_thread(cluster.nodes[second].reap) == REFUSED_TO_START
        assert "wal_damaged" in cluster.nodes[second].log()
        cluster.resume(leader)
        async with cluster.client() as client:
            assert (await client.range(prefix=b"record ", count_only=True)).count == 30


@pytest.mark.parametrize("signal_during", ["start", "run"])
async def test_a_node_that_waits_for_its_repair_says_so_and_can_be_stopped(tmp_path: Path, signal_during: str) -> None:
    async with Cluster(tmp_path, 2, main=SMALL_LOG) as cluster:
        await fill(cluster)
        node = cluster.nodes["n1"]
        cluster.stop("n1")
        cluster.kill("n2")
        flip(cluster, "n1") if signal_during == "run" else next(state_of(cluster, "n1").glob("*.sst")).unlink()
        cluster.start("n1")
        await asyncio.to_thread(node.wait_for_port, int(node.client_address.rpartition(":")[2]))
        async with kvstore.connect(node.client_address, timeout_s=1.0) as client:
            while not node.has_logged("waiting for a snapshot"):
                with pytest.raises(kvstore.Unavailable):
                    await client.get(KEY, level="local")
            with pytest.raises(kvstore.Unavailable, match=r"has stopped serving: the state in .* is damaged"):
                await client.get(KEY, level="local")
        assert await node.terminate() == 0
        assert not list(node.data_dir.glob("state/damaged-*"))
