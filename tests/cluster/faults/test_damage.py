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
from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore.cli.certs.authority import issue
from kvstore.state.storage import layout
from kvstore.state.storage.storage import RocksStorage
from tests.cluster.faults.flushed_records import KEY, SMALL_LIMITS_MAIN, VALUE, fill, value_for
from tests.support.fakes.pki import Pki

EXIT_STARTUP_ERROR = 5


def state_dir(cluster: Cluster, name: str) -> Path:
    directory = cluster.nodes[name].data_dir / "state"
    return directory / (directory / "CURRENT").read_text().split()[0]


def flip_bit(cluster: Cluster, name: str, value: bytes = VALUE, pattern: str = "state/state-*/*.sst") -> None:
    for path in cluster.nodes[name].data_dir.glob(pattern):
        if (offset := path.read_bytes().find(value)) >= 0:
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), bytes([value[0] ^ 1]), offset)
            return
    raise AssertionError("no file contains the value")


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def wait_for_alarm(cluster: Cluster, name: str, expected: str) -> None:
    async def is_raised() -> bool:
        status = await cluster.status(name)
        return status is not None and expected in status.alarms

    await until(is_raised, PATIENCE_S, f"{name} to raise the alarm {expected}")


async def make_leader_with_cold_cache(cluster: Cluster, name: str) -> None:
    cluster.stop(name)
    cluster.start(name)
    await cluster.leader()

    async def try_transfer() -> bool:  # the leader rejects the transfer until it has heard from the node
        return (await run_command("transfer-leader", name, "--endpoints", cluster.endpoints))[0] == 0

    await until(try_transfer, PATIENCE_S, f"{name} to become the leader")


async def test_leader_repairs_itself_when_read_finds_flipped_bit(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        await make_leader_with_cold_cache(cluster, "n1")
        before = await cluster.status("n1")
        flip_bit(cluster, "n1")
        async with kvstore.connect(cluster.nodes["n1"].client_address, timeout_s=PATIENCE_S) as client:
            await client.status()  # discover the other members
            assert (await client.get(KEY)).value == VALUE
        await asyncio.to_thread(cluster.nodes["n1"].wait_for_log, "the node has recovered")
        await wait_for_alarm(cluster, "n1", "state_damaged:n1")
        await cluster.converged()
        assert (await cluster.status("n1")).node_id == before.node_id

        code, output, _ = await run_command("health", "--endpoints", cluster.endpoints)
        assert (code, "alarm state_damaged:n1" in output) == (0, True)
        quarantine = cluster.nodes["n1"].data_dir / "state/damaged-1"
        assert "checksum mismatch" in (quarantine / "DAMAGED").read_text()
        assert list(quarantine.glob("state-*/*.sst"))
        shutil.rmtree(quarantine)
        assert "state_damaged:n1" not in (await cluster.status("n1")).alarms


async def test_snapshot_does_not_spread_flipped_bit(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        leader = await cluster.leader()
        flip_bit(cluster, leader)
        cluster.join("n4")
        await wait_for_alarm(cluster, leader, f"state_damaged:{leader}")
        await cluster.converged()
        assert [name for name, node in cluster.nodes.items() if node.has_logged("is damaged")] == [leader]
        assert all(node.running for node in cluster.nodes.values())


async def test_two_of_three_nodes_are_repaired_at_startup_without_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        for name in ("n1", "n2"):
            cluster.kill(name)
        cluster.initialised.update(cluster.nodes)  # restart without --peers
        next(state_dir(cluster, "n1").glob("*.sst")).unlink()
        shutil.rmtree(cluster.nodes["n2"].data_dir / "state")
        for name in ("n1", "n2"):
            cluster.start(name)
        for name in ("n1", "n2"):
            await wait_for_alarm(cluster, name, f"state_damaged:{name}")
        await cluster.leader()
        await cluster.converged()


async def test_node_is_repaired_by_voter_that_joined_while_it_was_down(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN) as cluster, cluster.client() as client:
        await fill(cluster)
        cluster.stop("n3")
        await asyncio.to_thread(cluster.join("n4").wait_for_log, "raft started")

        async def is_voter() -> bool:
            return any(member.name == "n4" and member.voter for member in (await client.status()).members)

        await until(is_voter, PATIENCE_S, "n4 to become a voter")
        await cluster.converged()
        for name in ("n1", "n2"):
            cluster.kill(name)
        next(state_dir(cluster, "n3").glob("*.sst")).unlink()
        cluster.start("n3")
        await asyncio.to_thread(cluster.nodes["n3"].wait_for_log, "the state is repaired")


async def test_revoked_certificate_is_rejected_during_and_after_repair(tmp_path: Path) -> None:
    (tmp_path / "certs").mkdir()
    pki = Pki(tmp_path / "certs")
    pki.write("thief", issue(pki.authority, "thief", None))
    arguments = ("--certs", str(pki.path))
    async with Cluster(
        tmp_path, main=SMALL_LIMITS_MAIN, arguments=arguments, certificates=pki.files("shop")
    ) as cluster:
        node = cluster.nodes["n3"]

        async def assert_thief_is_rejected() -> None:
            files = pki.files("thief")
            async with kvstore.connect(node.client_address, ca=files.ca, certificate=files.certificate) as thief:
                with pytest.raises(kvstore.KvError) as caught:
                    await thief.status()
            assert caught.value.code == "certificate_revoked"

        await fill(cluster)
        cluster.stop("n3")
        cluster.arguments += ("--scrub-interval", "1")
        cluster.start("n3")
        await cluster.converged()
        flip_bit(cluster, "n3")
        async with cluster.client() as client:

            async def is_repairing() -> bool:
                await client.put(b"a scrub begins with an entry", b"")
                return node.has_logged("scrub failed")

            await until(is_repairing, PATIENCE_S, "n3 to detect the damage")
            cluster.pause("n3")
            await client.certificates_revoke("thief", int(time.time()) + 60)
        cluster.resume("n3")
        await asyncio.to_thread(node.wait_for_log, "the node has recovered")
        await cluster.converged()
        await assert_thief_is_rejected()

        cluster.kill_all()
        shutil.rmtree(state_dir(cluster, "n3"))
        cluster.start("n3")
        await asyncio.to_thread(node.wait_for_log, "repairing")
        await assert_thief_is_rejected()


async def test_scrub_repairs_latent_damage_until_it_recurs_too_often(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN, arguments=("--scrub-interval", "1")) as cluster:
        await fill(cluster)
        node = cluster.nodes["n3"]
        for repair_count in (1, 2):
            flip_bit(cluster, "n3")
            await asyncio.to_thread(node.wait_for_log, "the state is repaired", repair_count)
            # If a compaction meets the damage first, the node also recovers once without a repair.
            recovery_count = node.log().rpartition("the state is repaired")[0].count("the node has recovered")
            await asyncio.to_thread(node.wait_for_log, "the node has recovered", recovery_count + 1)
        flip_bit(cluster, "n3")

        async def has_given_up() -> bool:
            if not node.running:  # a compaction has met the damage before the scrub, and the node cannot write
                return "The damage recurs after 2 repairs" in node.log()
            status = await cluster.status("n3")
            has_alarm = status is not None and "state_damaged:n3" in status.alarms
            return has_alarm and "the damage recurs after 2 repairs" in node.log()

        await until(has_given_up, PATIENCE_S, "n3 to give up its repairs")
        assert node.log().count("the state is repaired") == 2
        assert not any("replicas differ" in replica.log() for replica in cluster.nodes.values())


async def test_diverged_replicas_raise_alarm_but_are_not_repaired(tmp_path: Path) -> None:
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN, arguments=("--scrub-interval", "1")) as cluster:
        cluster.expects_divergence = True
        await fill(cluster)
        cluster.stop("n3")
        with closing(RocksStorage(str(state_dir(cluster, "n3")))) as storage:
            batch = storage.batch()
            batch.put(layout.CURRENT + KEY, storage.get(layout.CURRENT + KEY).replace(VALUE, VALUE.upper()))
            storage.write(batch)
            storage.flush()
        cluster.start("n3")
        for name in cluster.nodes:
            await wait_for_alarm(cluster, name, "replicas_differ:n3")

        async def names_only_the_changed_node() -> bool:  # both sides are named until the third digest arrives
            _, output, _ = await run_command("health", "--endpoints", cluster.endpoints, "--output", "json")
            return json.loads(output)["alarms"] == ["replicas_differ:n3"]

        await until(names_only_the_changed_node, PATIENCE_S, "health to name n3")
        assert not any(node.has_logged("repairing") for node in cluster.nodes.values())


async def test_failed_startup_leaves_files_unchanged(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        node = cluster.nodes["n1"]
        cluster.stop("n1")
        (manifest,) = state_dir(cluster, "n1").glob("MANIFEST-*")
        intact = manifest.read_bytes()
        offset = 0
        # Skip to the first record that is long enough to list a table.
        while (length := int.from_bytes(intact[offset + 4 : offset + 6], "little")) < 60:
            offset += 7 + length
        for damaged in (intact[:offset], intact[: offset + 5] + b"\x40" + intact[offset + 6 :]):
            manifest.write_bytes(damaged)
            before = read_files(node.data_dir)
            cluster.start("n1")
            assert await asyncio.to_thread(node.reap) == EXIT_STARTUP_ERROR
            assert read_files(node.data_dir) == before
        assert "the only copy: restore a backup" in node.log()
        assert f"First preserve the damaged directory with `mv {node.data_dir} " in node.log()


async def test_node_with_unknown_peers_does_not_assume_it_has_the_only_copy(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        node = cluster.nodes["n1"]
        cluster.kill("n1")
        cluster.initialised.add("n1")
        (node.data_dir / "MEMBERS").write_bytes(b"damaged")
        (state_dir(cluster, "n1") / "CURRENT").write_bytes(b"damaged")
        cluster.start("n1")
        assert await asyncio.to_thread(node.reap) == EXIT_STARTUP_ERROR
        assert "Restore the backup if no node is intact" in node.log()
        assert "restore a backup" not in node.log()


async def test_all_records_are_served_when_each_node_has_different_damage(tmp_path: Path) -> None:
    keys = {"n1": b"record 0 50", "n2": b"record 1 50", "n3": b"record 2 50"}
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        cluster.kill_all()
        cluster.arguments += ("--scrub-interval", "1")
        for name, key in keys.items():
            flip_bit(cluster, name, value_for(key))
            cluster.start(name)
        for name in keys:
            await wait_for_alarm(cluster, name, f"state_damaged:{name}")
        async with cluster.client() as client:
            with pytest.raises(kvstore.KvError, match=r"storage_failed|export_ended"):
                await client.backup(tmp_path / "backup")
            await client.put(b"new", b"")
            for key in keys.values():
                assert (await client.get(key)).value == value_for(key)
                assert (await client.get(key, level="local")).value == value_for(key)
        assert not list(tmp_path.rglob("damaged-*"))


async def test_single_node_with_damaged_deleted_record_serves_with_alarm(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, main=SMALL_LIMITS_MAIN) as cluster, cluster.client() as client:
        await fill(cluster)
        await client.txn(success=[kvstore.Delete(b"record 0 %d" % number) for number in range(160)])
        cluster.stop("n1")
        flip_bit(cluster, "n1")
        for interval in ("1", "0"):
            cluster.arguments = ("--scrub-interval", interval)
            cluster.start("n1")
            await wait_for_alarm(cluster, "n1", "state_damaged:n1")
            for _ in range(10):  # enough flushes for a compaction, which would read the damaged block
                await asyncio.gather(*(client.put(b"more %d" % number, b"") for number in range(160)))
            assert (await client.get(b"record 2 50")).value == value_for(b"record 2 50")
            assert cluster.stop("n1") == 0


async def test_single_node_advises_continuous_backup_when_damaged_record_expires(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, main=SMALL_LIMITS_MAIN) as cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        key = b"record 1 expiring"
        lease = (await client.grant_lease(600)).lease
        await client.put(key, value_for(key), lease=lease)
        await fill(cluster)
        cluster.stop("n1")
        flip_bit(cluster, "n1", value_for(key))
        cluster.start("n1")
        # Revoking the lease deletes the record as its expiry would, without the wait.
        revocation = asyncio.create_task(client.revoke_lease(lease))
        node = cluster.nodes["n1"]
        assert await asyncio.to_thread(node.reap) == EXIT_STARTUP_ERROR
        revocation.cancel()
        await asyncio.gather(revocation, return_exceptions=True)
        assert "--skip-entry" not in node.log()
        assert "continuous backup" in node.log()


async def test_damaged_first_record_fails_only_requests_for_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, main=SMALL_LIMITS_MAIN) as cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        await client.txn(success=[kvstore.Put(b"a%d" % number, value_for(b"a%d" % number)) for number in range(9)])
        await fill(cluster)
        cluster.stop("n1")
        flip_bit(cluster, "n1", value_for(b"a0"))
        assert "checksum mismatch" in (await run_command("inspect", str(cluster.nodes["n1"].data_dir)))[1]
        cluster.arguments = ("--scrub-interval", "1")
        cluster.start("n1")
        await wait_for_alarm(cluster, "n1", "state_damaged:n1")
        with pytest.raises(kvstore.Unavailable, match=r"^this node cannot read"):
            await client.get(b"a0")
        with pytest.raises((kvstore.Unavailable, kvstore.OutcomeUnknown)):
            await client.delete(b"a0", timeout=1.0)
        await client.put(KEY, b"still writable")


@pytest.mark.parametrize("found_by", ["start", "scrub"])
async def test_cluster_restarts_with_damaged_applied_entry_in_every_log(tmp_path: Path, found_by: str) -> None:
    arguments = ("--scrub-interval", "1" if found_by == "scrub" else "0")
    async with Cluster(tmp_path, main=SMALL_LIMITS_MAIN, arguments=arguments) as cluster, cluster.client() as client:
        for name in (*cluster.nodes, "last"):
            await client.put(name.encode(), value_for(name.encode()))
        await cluster.converged()
        for name in cluster.nodes:
            flip_bit(cluster, name, value_for(name.encode()), "wal/*.wal")
        for name in cluster.nodes if found_by == "scrub" else ():
            await wait_for_alarm(cluster, name, f"state_damaged:{name}")
        for action in (cluster.stop, cluster.start):
            for name in cluster.nodes:
                action(name)
        for name in cluster.nodes:
            await wait_for_alarm(cluster, name, f"state_damaged:{name}")
            assert (await client.get(name.encode())).value == value_for(name.encode())


async def test_node_with_truncated_log_fails_to_start_and_no_write_is_lost(tmp_path: Path) -> None:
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
        assert await asyncio.to_thread(cluster.nodes[second].reap) == EXIT_STARTUP_ERROR
        assert "wal_damaged" in cluster.nodes[second].log()
        cluster.resume(leader)
        async with cluster.client() as client:
            assert (await client.range(prefix=b"record ", count_only=True)).count == 30


@pytest.mark.parametrize("can_open", [False, True])
async def test_node_awaiting_repair_reports_it_and_stops_cleanly(tmp_path: Path, can_open: bool) -> None:
    async with Cluster(tmp_path, 2, main=SMALL_LIMITS_MAIN) as cluster:
        await fill(cluster)
        node = cluster.nodes["n1"]
        cluster.stop("n1")
        cluster.kill("n2")
        if can_open:
            flip_bit(cluster, "n1")
        else:
            next(state_dir(cluster, "n1").glob("*.sst")).unlink()
        cluster.start("n1")
        await asyncio.to_thread(node.wait_for_port, int(node.client_address.rpartition(":")[2]))
        async with kvstore.connect(node.client_address, timeout_s=1.0) as client:
            while not node.has_logged("scrub failed" if can_open else "waiting for a snapshot"):
                with pytest.raises(kvstore.Unavailable):
                    await client.get(KEY, level="local")
            with pytest.raises(kvstore.Unavailable, match="cannot read" if can_open else "has stopped serving"):
                await client.get(KEY, level="local")
        assert await node.terminate() == 0
        assert not list(node.data_dir.glob("state/damaged-*"))
