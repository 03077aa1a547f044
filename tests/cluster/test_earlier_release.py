"""Upgrading the data directories and backups of a three-node cluster from 1.0.0, with a full stop.

`programs/previous_version.py` simulates that release, unless KVSTORE_1_0_0 points to a real checkout, as it does
under `make verify`. The shop test requires the checkout.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import kvstore
from bench.rig import patience
from bench.rig.cluster import Cluster, NodeProcess, free_ports, run_command, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from bench.rig.shop import (
    SANDBOX_AUDIT_OPTION,
    SandboxProcess,
    ServiceProcess,
    Shop,
    WorkerProcess,
    command,
    sandbox_variables,
)
from kvstore.backup.directory import DirectoryReader
from kvstore.protocol import versions

CHECKOUT = os.environ.get("KVSTORE_1_0_0", "")


def start_old(process: NodeProcess, *arguments: str, url: str = "") -> None:
    main = "kvstore.cli.main" if CHECKOUT else "tests.cluster.programs.previous_version"
    process.run(main, list(arguments), {"KVSTORE_URL": url} if url else {}, Path(CHECKOUT or ROOT))


async def run_old_command(cluster: Cluster, *arguments: str) -> tuple[int | None, str]:
    process = NodeProcess("command", cluster.path, 0, 0)
    process.log_path.unlink(missing_ok=True)
    start_old(process, *arguments, "--timeout", str(PATIENCE_S), url=cluster.endpoints)
    return await asyncio.to_thread(process.reap), process.log()


async def wait_until_applied(cluster: Cluster) -> None:
    async def is_applied() -> bool:
        code, output = await run_old_command(cluster, "status", "--output", "json")
        statuses = [node["status"] for node in json.loads(output) if node["status"]] if code == 0 else []
        indexes = {status[name] for status in statuses for name in ("applied_index", "last_index")}
        return len(indexes) == 1 and len(statuses) == sum(node.running for node in cluster.nodes.values())

    await until(is_applied, PATIENCE_S, "all running nodes to apply the same entries")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    for name, node in cluster.nodes.items():
        start_old(node, *cluster.serve_arguments(name))
    yield cluster
    cluster.show_logs()
    cluster.kill_all()


async def stop_cleanly(cluster: Cluster) -> None:
    """Stop the running nodes as "Upgrading from before 4.0.0" in CHANGELOG.md describes."""
    await wait_until_applied(cluster)
    running = [node for node in cluster.nodes.values() if node.running]
    for node in running:
        node.signal(signal.SIGTERM)
    assert {node.reap() for node in running} == {0}


@asynccontextmanager
async def old_follower(cluster: Cluster) -> AsyncIterator[None]:
    """Run the old `backup --follow`, waiting for the base backup on entry and for all changes on exit."""
    backup_dir = cluster.path / "backups"
    follower = NodeProcess("follower", cluster.path, 0, 0)

    async def wait_until_saved() -> None:
        nodes = json.loads((await run_old_command(cluster, "status", "--output", "json"))[1])
        revision = max(node["status"]["revision"] for node in nodes if node["status"])

        async def is_saved() -> bool:
            spans = DirectoryReader(str(backup_dir), None, ()).spans if (backup_dir / "MANIFEST").exists() else []
            return bool(spans) and spans[-1].last_revision >= revision

        await until(is_saved, PATIENCE_S, f"the follower to save revision {revision}")

    start_old(follower, "backup", "--follow", str(backup_dir), url=cluster.endpoints)
    try:
        await wait_until_saved()
        yield
        await wait_until_saved()
    finally:
        follower.stop()


async def restore_backup(cluster: Cluster) -> Path:
    path = cluster.path / "restored"
    code, _, error = await run_command("restore", str(cluster.path / "backups"), "--data-dir", str(path))
    assert code == 0, error
    return path


async def write(cluster: Cluster, *keys: str) -> None:
    for key in keys:
        code, output = await run_old_command(cluster, "put", key, key)
        assert code == 0, output


async def written_keys(kv: kvstore.Client) -> list[bytes]:
    return [record.key async for record in kv.scan(prefix=b"") if record.value == record.key]


@pytest.mark.slow
async def test_cleanly_stopped_cluster_upgrades_and_its_backup_restores(cluster: Cluster) -> None:
    """n3 misses the last two writes. It needs a snapshot, because the new version cannot replay old entries."""
    await write(cluster, "a")
    async with old_follower(cluster):
        await write(cluster, "b")
        await wait_until_applied(cluster)
        assert cluster.stop("n3") == 0
        await write(cluster, "c", "d")
    await stop_cleanly(cluster)

    cluster.start("n1")
    start_old(cluster.nodes["n3"], *cluster.serve_arguments("n3"))
    await patience.until(lambda: "version_mismatch" in cluster.nodes["n3"].log())
    assert cluster.stop("n3") == 0
    cluster.start("n2")
    cluster.start("n3")
    async with cluster.client() as kv:
        await kv.put("e", "e")
        assert await written_keys(kv) == [b"a", b"b", b"c", b"d", b"e"]

        async def is_upgraded() -> bool:
            return (await kv.status()).cluster_version == versions.VERSION

        await until(is_upgraded, PATIENCE_S, "the cluster version to increase")
    await cluster.converged()
    assert "installing a snapshot" in cluster.nodes["n3"].log()
    assert (await run_command("verify", "--endpoints", cluster.endpoints))[0] == 0

    async with kvstore.open_embedded(await restore_backup(cluster), timeout_s=PATIENCE_S) as kv:
        assert await written_keys(kv) == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
@pytest.mark.skipif(not CHECKOUT, reason="run with `make verify NAME=upgrade`")
async def test_shop_upgrades_and_its_backup_contains_all_records(cluster: Cluster) -> None:
    path, store, (users_port, orders_port) = cluster.path, cluster.endpoints, free_ports(2)
    users_url, orders_url = (f"http://127.0.0.1:{port}" for port in (users_port, orders_port))
    shoppers = [
        "shoppers", "--endpoints", store, "--users-url", users_url, "--orders-url", orders_url, "--minutes=0.1",
        "--shoppers=4", "--accounts=3", "--hot-products=3", "--json",
    ]  # fmt: skip

    def build_shop(checkout: Path | None, variables: dict[str, str]) -> Shop:
        shop = Shop({}, variables, checkout)
        no_allowance_option = "--customer-kib-per-day=0"
        orders_args = (f"--users-url={users_url}", "--declined-cards=0", no_allowance_option)
        shop.add(
            "users",
            ServiceProcess("users", store, path, f"--orders-url={orders_url}", no_allowance_option, port=users_port),
        )
        shop.add("orders", ServiceProcess("orders", store, path, *orders_args, port=orders_port))
        shop.add("worker", WorkerProcess(store, path))
        if checkout:  # the old release uses the option's former name
            users = shop.services["users"]
            users.command = [word.replace("--email-directory", "--mail-directory") for word in users.command]
        return shop

    async def unleased_records(kv: kvstore.Client) -> dict[bytes, bytes]:
        return {record.key: record.value async for record in kv.scan(prefix=b"") if not record.lease}

    await write(cluster, "a")
    async with SandboxProcess(path, orders_port=orders_port) as provider:
        async with old_follower(cluster), build_shop(Path(CHECKOUT), {"SANDBOX_PSP_URL": provider.url}) as shop:
            with Process(path / "shoppers.log", python("services", *shoppers), directory=Path(CHECKOUT)) as old:
                assert await asyncio.to_thread(old.reap, 2 * PATIENCE_S) == 0
            assert json.loads(old.log())["orders_placed"] > 0
            shop.stop()
        await stop_cleanly(cluster)

        async with cluster, cluster.client() as kv:
            async with kvstore.open_embedded(await restore_backup(cluster), timeout_s=PATIENCE_S) as backup:
                assert await unleased_records(backup) == await unleased_records(kv)
            async with build_shop(None, sandbox_variables(provider.url)) as shop:
                code, output = await command(*shoppers, "--seed=2", main="demo")
                assert code == 0, output
                assert json.loads(output)["orders_placed"] > 0
                code, output = await command(
                    "audit",
                    "--endpoints",
                    store,
                    "--declined-cards=0",
                    SANDBOX_AUDIT_OPTION,
                    **sandbox_variables(provider.url),
                )
                assert code == 0, output
                assert (shop.unexpected_exits(), shop.logged_exceptions()) == ([], [])
            await cluster.converged()


async def test_log_with_unapplied_requests_is_rejected_and_left_unchanged(cluster: Cluster) -> None:
    await write(cluster, "a")
    await wait_until_applied(cluster)
    await write(cluster, "b")  # the first write may have been flushed along with the initial membership
    await wait_until_applied(cluster)
    cluster.kill_all()  # leaves the state unflushed
    node = cluster.nodes["n1"]

    def read_files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in node.data_dir.rglob("*") if path.is_file()}

    before = read_files()
    cluster.start("n1")
    assert await asyncio.to_thread(node.reap) == 5
    assert "was not stopped cleanly" in node.log()
    assert read_files() == before
