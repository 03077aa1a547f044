"""This program takes over the directories and the backups of three nodes of an earlier release.

That release is `programs/previous_version.py`, or with KVSTORE_PREVIOUS=DIRECTORY the checkout there (`make verify`).
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore
from kvstore.backup.directory import DirectoryReader
from kvstore.protocol import versions
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import ROOT, Cluster, NodeProcess, run_command, until

CHECKOUT = os.environ.get("KVSTORE_PREVIOUS", "")


def run_old(process: NodeProcess, *arguments: str, url: str = "") -> None:
    main = "kvstore.cli.main" if CHECKOUT else "tests.cluster.programs.previous_version"
    process.run(main, list(arguments), {"KVSTORE_URL": url} if url else {}, Path(CHECKOUT or ROOT))


async def old_command(cluster: Cluster, *arguments: str, endpoints: str = "") -> tuple[int | None, str]:
    """Run a command of the earlier release to its end. Return its exit code and its output."""
    process = NodeProcess("command", cluster.path, 0, 0)
    process.log_path.unlink(missing_ok=True)
    run_old(process, *arguments, "--timeout", str(PATIENCE_S), url=endpoints or cluster.endpoints)
    return await asyncio.to_thread(process.reap), process.log()


async def until_all_applied(cluster: Cluster) -> None:
    async def is_applied() -> bool:
        code, output = await old_command(cluster, "status", "--output", "json")
        looks = [node["status"] for node in json.loads(output) if node["status"]] if code == 0 else []
        indexes = {look[name] for look in looks for name in ("applied_index", "last_index")}
        return len(indexes) == 1 and len(looks) == sum(node.running for node in cluster.nodes.values())

    await until(is_applied, PATIENCE_S, "all running nodes have applied the same entry")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    for name, node in cluster.nodes.items():
        run_old(node, *cluster.serve_arguments(name))
    yield cluster
    cluster.show_logs()
    cluster.kill_all()


async def write(cluster: Cluster, *keys: str) -> None:
    for key in keys:
        code, output = await old_command(cluster, "put", key, key)
        assert code == 0, output


async def keys_of(kv: kvstore.Client) -> list[bytes]:
    return [record.key async for record in kv.scan(prefix=b"") if record.value == record.key]


async def test_a_cluster_that_was_stopped_cleanly_goes_on_and_its_backup_restores(cluster: Cluster) -> None:
    """n3 stops two writes before the others. It must get a snapshot, because nobody can replay these writes."""
    backups, follower = cluster.path / "backups", NodeProcess("follower", cluster.path, 0, 0)

    async def until_saved(revision: int) -> None:
        async def is_saved() -> bool:
            spans = DirectoryReader(str(backups), None).spans if (backups / "MANIFEST").exists() else []
            return bool(spans) and spans[-1].last_revision >= revision

        await until(is_saved, PATIENCE_S, f"the follower has saved revision {revision}")

    await write(cluster, "a")
    run_old(follower, "backup", "--follow", str(backups), url=cluster.endpoints)
    try:
        await until_saved(1)
        await write(cluster, "b")
        await until_all_applied(cluster)
        assert cluster.stop("n3") == 0
        await write(cluster, "c", "d")
        await until_saved(4)
    finally:
        follower.signal(signal.SIGTERM)
        follower.reap()
    await until_all_applied(cluster)
    for name in ("n1", "n2"):
        cluster.nodes[name].signal(signal.SIGTERM)
    assert [cluster.nodes[name].reap() for name in ("n1", "n2")] == [0, 0]

    cluster.start("n1")
    run_old(cluster.nodes["n3"], *cluster.serve_arguments("n3"))

    async def is_kept_out() -> bool:
        return "version_mismatch" in cluster.nodes["n3"].log()

    await until(is_kept_out, PATIENCE_S, "the old node is refused")
    assert cluster.stop("n3") == 0
    cluster.start("n2")
    cluster.start("n3")
    async with cluster.client() as kv:
        await kv.put("e", "e")
        assert await keys_of(kv) == [b"a", b"b", b"c", b"d", b"e"]
        assert (await kv.status()).cluster_version == versions.VERSION
    await cluster.converged()
    assert "installing a snapshot" in cluster.nodes["n3"].log()
    assert (await run_command("verify", "--endpoints", cluster.endpoints))[0] == 0
    for key in ("", f"kvstore://shop:{'s' * 43}@"):
        code, output = await old_command(cluster, "get", "a", endpoints=key + cluster.endpoints)
        assert code, output
        assert "speaks protocol 2, and the client 1" in output

    code, _, error = await run_command("restore", str(backups), "--data-dir", str(cluster.path / "restored"))
    assert code == 0, error
    async with kvstore.open_embedded(cluster.path / "restored", timeout_s=PATIENCE_S) as kv:
        assert await keys_of(kv) == [b"a", b"b", b"c", b"d"]


async def test_a_log_with_unapplied_requests_is_refused_and_stays_as_it_was(cluster: Cluster) -> None:
    await write(cluster, "a")
    await until_all_applied(cluster)
    cluster.kill_all()  # the states were not flushed
    node = cluster.nodes["n1"]

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in node.data_dir.rglob("*") if path.is_file()}

    before = files()
    cluster.start("n1")
    assert await asyncio.to_thread(node.reap) == 5
    assert "was not stopped cleanly" in node.log()
    assert files() == before
