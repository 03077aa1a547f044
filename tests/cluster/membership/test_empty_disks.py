"""Nodes restarted with empty disks and unchanged options must never form a new cluster with the old identity."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import kvstore
from kvstore.protocol import codec
from kvstore.protocol.errors import Refused
from tests.cluster.faults.test_processes import startup_error
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import Cluster, run_command, until


def wipe(cluster: Cluster, *names: str) -> None:
    for name in names:
        if cluster.nodes[name].running:
            cluster.kill(name)
        shutil.rmtree(cluster.nodes[name].data_dir)


async def until_it_says(cluster: Cluster, name: str, words: str) -> None:
    async def says() -> bool:
        response = await cluster.request(name, codec.StatusRequest(2), PATIENCE_S)
        return isinstance(response, codec.Failure) and words in response.message

    await until(says, PATIENCE_S, f"{name} to report {words!r}")


async def test_an_empty_majority_waits_and_the_survivor_keeps_the_data(tmp_path: Path) -> None:
    file = tmp_path / "cluster-id"
    async with Cluster(tmp_path) as cluster, kvstore.connect(cluster.endpoints, cluster_file=str(file)) as kv:
        await kv.put(b"order", b"1", timeout=PATIENCE_S)
        await cluster.converged()
        first = cluster.cluster_id
        assert file.read_text() == f"{first}\n"
        cluster.kill("n1")
        wipe(cluster, "n2", "n3")
        cluster.start("n2")
        cluster.start("n3")
        for name in ("n2", "n3"):
            await until_it_says(cluster, name, "waiting for n1:")
        cluster.start("n1")
        await until_it_says(cluster, "n2", f"n1 belongs to cluster {first}")
        assert cluster.stop("n2") == 0, "a waiting node should stop cleanly"
        assert not (cluster.nodes["n2"].data_dir / "META").exists()

        cluster.stop("n1")
        code, _, err = await run_command("recover", str(cluster.nodes["n1"].data_dir), "--name", "n1", "--yes")
        assert code == 0, err
        cluster.initialised.add("n1")
        cluster.start("n1")
        record = await kv.get(b"order", timeout=PATIENCE_S)
        assert record is not None, "the client should follow the recovered cluster"
        status = await kv.status(timeout=PATIENCE_S)
        assert status.ancestors == (first,)
        assert file.read_text() == f"{status.cluster_id}\n"

        joined = cluster.join("n4")

        async def knows_the_ancestor() -> bool:
            response = await cluster.request(joined.name, codec.StatusRequest(2), PATIENCE_S)
            return isinstance(response, codec.StatusAnswer) and response.status.ancestors == (first,)

        await until(knows_the_ancestor, PATIENCE_S, "the new node to report the ancestor cluster")


async def test_empty_disks_of_all_founders_give_another_cluster_which_programs_refuse(tmp_path: Path) -> None:
    file = tmp_path / "cluster-id"
    async with Cluster(tmp_path, nodes=1) as cluster:
        first = cluster.cluster_id
        async with kvstore.connect(cluster.endpoints, cluster_file=str(file), timeout_s=PATIENCE_S) as kv:
            await kv.put(b"order", b"1")
            wipe(cluster, "n1")
            cluster.start("n1")
            await cluster.leader()
            assert cluster.cluster_id != first
            async with kvstore.connect(cluster.endpoints, cluster_id=first, timeout_s=PATIENCE_S) as pinned:
                for client in (pinned, kv):
                    with pytest.raises(Refused) as caught:
                        await client.get(b"order")
                    assert caught.value.code == "wrong_cluster"
            assert f"echo {cluster.cluster_id} > {file}" in caught.value.message


async def test_data_without_meta_does_not_count_as_empty_and_can_be_recovered(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as kv:
        await kv.put(b"order", b"1")
        node = cluster.nodes["n1"]
        node.kill()
        (node.data_dir / "META").unlink()
        assert "but no META" in await startup_error(
            *cluster.serve_arguments("n1"), "--peers", f"{cluster.peers},n2=127.0.0.1:1"
        )
        code, _, err = await run_command("recover", str(node.data_dir), "--name", "n1", "--yes")
        assert code == 0, err
        cluster.initialised.add("n1")
        cluster.start("n1")
        assert await kv.get(b"order") is not None
