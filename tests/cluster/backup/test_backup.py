from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from random import Random
from typing import Any

import pytest

import kvstore
from bench.rig import patience
from bench.rig.cluster import Cluster, run_command
from kvstore import Client, Put, Refused
from kvstore.protocol.model import RESTORED_AHEAD
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.state.storage.layout import CURRENT
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import SystemFiles

RECORD_COUNT = 3000


async def fill(kv: Client, rng: Random) -> None:
    lease = (await kv.grant_lease(3600.0)).lease
    for start in range(0, RECORD_COUNT, 100):
        keys = range(start, start + 100)
        await kv.txn(success=[Put(b"%06d" % key, rng.randbytes(100), lease if key % 50 == 0 else 0) for key in keys])
    for key in range(0, RECORD_COUNT, 7):
        await kv.put(b"%06d" % key, b"changed")


async def run_json(cluster: Cluster, *arguments: str, expected_code: int = 0) -> Any:
    environment = {"KVSTORE_ENDPOINTS": cluster.endpoints}
    code, out, err = await run_command(*arguments, "-o", "json", environment=environment)
    assert code == expected_code, err
    return json.loads(out)


async def verify_replicas(cluster: Cluster) -> Any:
    report = await run_json(cluster, "verify")
    (digest,) = {replica["digest"] for replica in report["replicas"]}
    return digest, report["revision"]


async def test_lost_cluster_is_restored_from_backup(tmp_path: Path) -> None:
    file = str(tmp_path / "shop.backup")
    async with Cluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            await fill(kv, Random(1))
            stop = asyncio.Event()

            async def generate_load() -> None:
                while not stop.is_set():
                    await kv.add(b"~later", 1)

            writer = asyncio.ensure_future(generate_load())
            backup_under_load = await run_json(cluster, "backup", file)
            stop.set()
            await writer
            assert RECORD_COUNT <= backup_under_load["records"] <= RECORD_COUNT + 1
            code, _, err = await run_command("backup", file, environment={"KVSTORE_ENDPOINTS": cluster.endpoints})
            assert code == 2
            assert "--force" in err
            backup = await run_json(cluster, "backup", file, "--force")
            assert (backup["digest"], backup["revision"]) == await verify_replicas(cluster)
        old_id = cluster.cluster_id
        for name, node in cluster.nodes.items():
            cluster.kill(name)
            shutil.rmtree(node.data_dir)
        for name, node in cluster.nodes.items():
            restore = ("restore", file, "--name", name, "--data-dir", str(node.data_dir), "--peers", cluster.peers)
            restored = await run_json(cluster, *restore)
            assert restored["digest"] == backup["digest"]
            assert restored["ancestors"] == [old_id]
            code, _, err = await run_command(*restore)
            assert code == 5
            assert "data_dir_not_empty" in err
            cluster.initialised.add(name)
        for name in cluster.nodes:
            cluster.start(name)
        await cluster.leader()
        async with cluster.client() as kv:
            assert await verify_replicas(cluster) == (backup["digest"], backup["revision"] + RESTORED_AHEAD)
            assert [lease async for lease in kv.leases()]
            assert (await kv.status()).ancestors == (old_id,)
            assert (await kv.put(b"more", b"")).revision == backup["revision"] + RESTORED_AHEAD + 1
        cluster.join("n4")  # an empty node must receive the restored state
        await cluster.wait_until_voter("n4", seen_by="n2")
        async with kvstore.connect(cluster.endpoints, cluster_id=old_id) as kv:
            with pytest.raises(Refused) as caught:
                await kv.get(b"more")
            assert caught.value.code == "wrong_cluster"
        await cluster.converged()


@pytest.mark.slow
async def test_verify_reports_damaged_replica_and_revision(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            await fill(kv, Random(2))
            record = await kv.get(b"001234")
            assert record is not None
            leader = await cluster.leader()
            victim = next(name for name in cluster.nodes if name != leader)
            cluster.stop(victim)
            path = StateDirectory(SystemFiles(), str(cluster.nodes[victim].data_dir / "state")).current()
            storage = RocksStorage(path)
            packed = storage.get(CURRENT + b"001234")
            assert packed is not None
            batch = storage.batch()
            batch.put(CURRENT + b"001234", packed[:-1] + bytes([packed[-1] ^ 1]))
            storage.write(batch)
            storage.close()
            cluster.start(victim)
            await cluster.leader()
        report = await run_json(cluster, "verify", expected_code=1)
        assert {replica["name"] for replica in report["replicas"] if replica["status"] == "same"} == {
            name for name in cluster.nodes if name != victim
        }
        diverged_at = {replica["name"]: replica["differs_since_revision"] for replica in report["replicas"]}
        assert diverged_at.pop(victim) == record.mod_revision
        assert set(diverged_at.values()) == {None}
        cluster.kill(victim)
        code, out, _ = await run_command(
            "verify", "--timeout", "2", environment={"KVSTORE_ENDPOINTS": cluster.endpoints}
        )
        assert code == 3
        assert "unreachable" in out


@pytest.mark.slow
async def test_cluster_is_recovered_from_one_surviving_node(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        async with cluster.client() as kv:
            await fill(kv, Random(3))
        digest, _ = await verify_replicas(cluster)
        survivor = cluster.nodes["n2"]
        for name in cluster.nodes:
            cluster.kill(name)
        inspection = await run_json(cluster, "inspect", str(survivor.data_dir))
        assert len(inspection["members"]) == 3
        code, out, _ = await run_command("inspect", str(survivor.data_dir), "--digest")
        assert code == 0
        assert "member n3" in out
        code, _, err = await run_command("recover", str(survivor.data_dir), "--name", "n2", stdin=b"n3\n")
        assert code == 1
        assert "not confirmed" in err
        recovery = await run_json(cluster, "recover", str(survivor.data_dir), "--name", "n2", "--yes")
        assert recovery["lost_members"] == ["n1", "n3"]
        lost_nodes = [cluster.nodes.pop(name) for name in ("n1", "n3")]
        cluster.initialised.add("n2")
        cluster.start("n2")
        await cluster.leader()
        assert (await verify_replicas(cluster))[0] == digest
        for name in ("n4", "n5"):
            cluster.join(name)
            await cluster.wait_until_voter(name, seen_by="n2")
        await cluster.leader()
        async with cluster.client() as kv:
            await kv.put(b"after", b"")
        # A node of the old cluster is rejected if it comes back.
        cluster.nodes["n1"] = lost_nodes[0]
        cluster.initialised.add("n1")
        cluster.start("n1")
        await patience.until(lambda: "wrong_cluster" in lost_nodes[0].log())
        cluster.kill("n1")
        cluster.nodes.pop("n1")
        await cluster.converged()
