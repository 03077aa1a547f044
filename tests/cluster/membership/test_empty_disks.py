"""Nodes restarted with empty disks and unchanged options must never form a new cluster with the old identity."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import Cluster, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import codec
from kvstore.protocol.errors import Refused
from tests.cluster.operations import startup_error
from tests.support.fakes.pki import Pki


def wipe(cluster: Cluster, *names: str) -> None:
    for name in names:
        if cluster.nodes[name].running:
            cluster.kill(name)
        shutil.rmtree(cluster.nodes[name].data_dir)


async def wait_for_status_error(cluster: Cluster, name: str, message: str) -> None:
    async def reports_error() -> bool:
        response = await cluster.request(name, codec.StatusRequest(2), PATIENCE_S)
        return isinstance(response, codec.Failure) and message in response.message

    await until(reports_error, PATIENCE_S, f"{name} to report {message!r}")


async def test_wiped_majority_waits_and_survivor_keeps_data(tmp_path: Path) -> None:
    file = tmp_path / "cluster-id"
    async with Cluster(tmp_path) as cluster, kvstore.connect(cluster.endpoints, cluster_file=str(file)) as kv:
        await kv.put(b"order", b"1", timeout=PATIENCE_S)
        await cluster.converged()
        original_id = cluster.cluster_id
        assert file.read_text() == f"{original_id}\n"
        cluster.kill("n1")
        wipe(cluster, "n2", "n3")
        cluster.start("n2")
        cluster.start("n3")
        for name in ("n2", "n3"):
            await wait_for_status_error(cluster, name, "waiting for n1:")
        cluster.start("n1")
        await wait_for_status_error(cluster, "n2", f"n1 belongs to cluster {original_id}")
        assert cluster.stop("n2") == 0, "a waiting node should stop cleanly"
        assert not (cluster.nodes["n2"].data_dir / "META").exists()

        cluster.stop("n1")
        cluster.stop("n3")
        code, _, err = await run_command("recover", str(cluster.nodes["n1"].data_dir), "--name", "n1", "--yes")
        assert code == 0, err
        cluster.initialised.add("n1")
        cluster.start("n1")
        record = await kv.get(b"order", timeout=PATIENCE_S)
        assert record is not None, "the client should follow the recovered cluster"
        status = await kv.status(timeout=PATIENCE_S)
        assert status.ancestors == (original_id,)
        assert file.read_text() == f"{status.cluster_id}\n"

        new_node = cluster.join("n4")

        async def reports_ancestor() -> bool:
            response = await cluster.request(new_node.name, codec.StatusRequest(2), PATIENCE_S)
            return isinstance(response, codec.StatusAnswer) and response.status.ancestors == (original_id,)

        await until(reports_ancestor, PATIENCE_S, "the new node to report the ancestor cluster")


async def test_wiping_all_nodes_creates_new_cluster_that_clients_reject(tmp_path: Path) -> None:
    file = tmp_path / "cluster-id"
    async with Cluster(tmp_path, nodes=1) as cluster:
        original_id = cluster.cluster_id
        async with (
            kvstore.connect(cluster.endpoints, cluster_file=str(file), timeout_s=PATIENCE_S) as kv,
            kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as plain,
        ):
            await kv.put(b"order", b"1")
            await plain.get(b"order")
            wipe(cluster, "n1")
            cluster.start("n1")
            await cluster.leader()
            assert cluster.cluster_id != original_id
            async with kvstore.connect(cluster.endpoints, cluster_id=original_id, timeout_s=PATIENCE_S) as pinned:
                for client in (pinned, plain, kv):
                    with pytest.raises(Refused) as caught:
                        await client.get(b"order")
                    assert caught.value.code == "wrong_cluster"
            assert f"echo {cluster.cluster_id} > {file}" in caught.value.message
            with pytest.raises(Refused, match="wrong_cluster"):  # a new event loop has connections of its own
                await asyncio.to_thread(asyncio.run, plain.get(b"order"))


async def test_admin_certificate_closes_a_new_cluster_but_not_one_in_use(tmp_path: Path, pki: Pki) -> None:
    cluster = Cluster(tmp_path, nodes=1, arguments=("--certs", str(pki.path)), certificates=pki.files("shop"))
    async with cluster, cluster.client() as kv:
        await kv.put(b"order", b"1")
        cluster.kill("n1")
        cluster.arguments += ("--admin-certificate", "admin")
        cluster.start("n1")
        await kv.put(b"order", b"2")
        assert not await kv.access_list()

        wipe(cluster, "n1")
        cluster.start("n1")
        async with cluster.client() as new_client:
            with pytest.raises(Refused, match="disks are mounted") as caught:
                await new_client.get(b"order")
        assert caught.value.code == "unauthenticated"


async def test_directory_without_meta_is_rejected_but_recoverable(tmp_path: Path) -> None:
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
