"""Commands that check their preconditions, so that following a runbook in the wrong situation loses nothing."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from bench.rig.cluster import Cluster, free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol.model import RESTORED_AHEAD
from tests.cluster.operations import startup_error
from tests.support.fakes.pki import Pki

pytestmark = pytest.mark.slow


@pytest.fixture(params=["plain", "tls"])
def new_cluster(request: pytest.FixtureRequest, tmp_path: Path, pki: Pki) -> Cluster:
    if request.param == "plain":
        return Cluster(tmp_path)
    return Cluster(tmp_path, arguments=("--certs", str(pki.path)), certificates=pki.files("shop"))


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def wait_until_recorded(cluster: Cluster, name: str) -> None:
    """Wait until the node has saved a configuration with the members' ids."""

    async def has_saved_members() -> bool:
        return (cluster.nodes[name].data_dir / "MEMBERS").exists()

    await until(has_saved_members, PATIENCE_S, f"{name} to save the members")


async def test_recover_refuses_to_split_cluster(new_cluster: Cluster) -> None:
    async with new_cluster as cluster:
        await wait_until_recorded(cluster, "n3")
        cluster.kill("n3")
        endpoints = ("--endpoints", cluster.endpoints, "--timeout", str(PATIENCE_S))
        assert (await run_command("health", *endpoints))[0] == 0, "a dead endpoint should change nothing"

        directory = cluster.nodes["n3"].data_dir
        before = contents(directory)
        recover = ("recover", str(directory), "--name", "n3", "--yes", "--ignore-member", "n1")
        code, _, err = await run_command(*recover)
        assert (code, "[member_running]" in err, "n1 (" in err, "n2 (" in err) == (1, True, False, True), err
        assert contents(directory) == before

        assert (await run_command(*recover, "--ignore-member", "n2"))[0] == 0


async def test_health_fails_and_status_warns_if_endpoints_belong_to_different_clusters(tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
    async with Cluster(tmp_path / "first", 1) as first, Cluster(tmp_path / "second", 1) as second:
        endpoints = ("--endpoints", f"{first.endpoints},{second.endpoints}", "--timeout", str(PATIENCE_S))
        code, out, _ = await run_command("health", *endpoints)
        assert (code, "not healthy: the endpoints belong to different clusters" in out) == (3, True), out
        assert "warning: the endpoints belong to different clusters" in (await run_command("status", *endpoints))[2]


async def test_copy_of_running_node_does_not_start_even_for_a_repair(new_cluster: Cluster, tmp_path: Path) -> None:
    async with new_cluster as cluster:
        await wait_until_recorded(cluster, "n1")
        cluster.kill("n1")
        copy = shutil.copytree(cluster.nodes["n1"].data_dir, tmp_path / "copy")
        cluster.start("n1")
        await until(lambda: cluster.status("n1"), PATIENCE_S, "n1 to serve")

        # The copy would fail with `address_in_use` if it opened its client port first.
        addresses = ("--listen", f"127.0.0.1:{free_ports(1)[0]}", "--client-listen", cluster.nodes["n2"].client_address)
        serve = ("serve", "--name", "n1", "--data-dir", str(copy), *addresses, *cluster.arguments)
        assert "[duplicate_node]" in await startup_error(*serve)
        (copy / "state" / "CURRENT").write_bytes(b"damaged")
        assert "[duplicate_node]" in await startup_error(*serve)


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_recover_reports_last_revision_of_single_node(tmp_path: Path, is_repeated: bool) -> None:
    async with Cluster(tmp_path, 1) as cluster, cluster.client() as kv:
        revision = (await kv.put(b"order", b"1")).revision
        cluster.kill("n1")
        recover = ("recover", str(cluster.nodes["n1"].data_dir), "--name", "n1", "--yes")
        if is_repeated:
            assert "repeat this command with --replay" in (await run_command(*recover))[2]
        assert f"ends at revision {revision}. " in (await run_command(*recover, "--replay"))[2]
        assert f"(subtract {RESTORED_AHEAD} for each earlier" in (await run_command(*recover, "--replay"))[2]


async def test_recover_reports_last_revision_and_clears_conflict(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2) as cluster, cluster.client() as kv:
        revision = (await kv.put(b"order", b"1")).revision
        cluster.kill_all()  # the write is only in the log
        directory = cluster.nodes["n1"].data_dir
        (directory / "CONFLICT").write_text("the leader n2 has a conflicting term")
        assert "[log_conflict]" in await startup_error(*cluster.serve_arguments("n1"))

        code, _, err = await run_command("recover", str(directory), "--name", "n1", "--yes", "--replay")
        assert (code, f"the data of n1 ends at revision {revision}. " in err) == (0, True), err
        cluster.initialised.add("n1")
        cluster.start("n1")
        assert await kv.get(b"order") is not None
