"""The monitor reports the cluster's state, even when some or all nodes are down."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import Cluster
from bench.rig.patience import PATIENCE_S, until
from kvstore.console import monitor as monitoring
from kvstore.console.monitor import ClusterView, Monitor
from kvstore.console.pages import PAGES
from tests.kvstore.console.visitor import console, one_node, open_visitor
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    async with one_node(tmp_path) as cluster, cluster.client() as client:
        await client.get(b"any")
        yield client


@asynccontextmanager
async def run_monitor(store: kvstore.Client) -> AsyncIterator[Monitor]:
    monitor = Monitor(store)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(monitor.run())
        yield monitor
        task.cancel()


async def wait_for_view(monitor: Monitor, condition: Callable[[ClusterView], object]) -> ClusterView:
    async with asyncio.timeout(PATIENCE_S):
        while not condition(view := await monitor.view()):
            await monitor.changed()
    return view


async def test_probes_go_through_the_log_but_store_nothing(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_STATUS_TIMEOUT_S", "_RESPONSE_WAIT_S"):
        monkeypatch.setattr(monitoring, name, PATIENCE_S)
    before = await store.status()
    async with run_monitor(store) as monitor:
        view = await wait_for_view(
            monitor, lambda view: sum(bool(sample.write_ms and sample.read_ms) for sample in view.samples) >= 5
        )
        assert (view.leader, view.error, view.cluster_id) == (before.name, "", before.cluster_id)
        assert [(node.role, node.lag) for node in view.nodes] == [("leader", 0)]
        assert (view.revision, view.stored_bytes) == (before.revision, before.size_bytes)
        assert not any(sample.writes_per_s for sample in view.samples)
        assert (await store.status()).commit_index >= before.commit_index + 5
        await store.put(b"users/user/1", b"")
        await wait_for_view(monitor, lambda view: any(sample.writes_per_s for sample in view.samples))


async def test_monitor_stops_polling_without_viewers(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_monitor(store) as monitor:
        for _ in range(2):
            await monitor.changed()
            with monkeypatch.context() as patched:  # only now, or the timeout could pass before the first sample
                patched.setattr(monitoring, "IDLE_TIMEOUT_S", 0.05)
                await until(lambda: not monitor._has_viewer.is_set())


async def test_monitor_needs_an_access_key_but_no_permissions(tmp_path: Path) -> None:
    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        cluster.client("pages") as pages,
        run_monitor(pages) as monitor,
    ):
        assert not (await wait_for_view(monitor, lambda view: view.error == "unauthenticated")).nodes
        await ops.access_add("pages", secret=SECRET)
        await wait_for_view(
            monitor, lambda view: not view.error and view.samples[-1].write_ms and view.samples[-1].read_ms
        )


@pytest.mark.integration
async def test_hung_leader_lost_quorum_and_full_outage_are_shown(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as store, run_monitor(store) as monitor:
        first = await wait_for_view(
            monitor, lambda view: view.leader and [node.role for node in view.nodes].count("follower") == 2
        )
        cluster.pause(first.leader)
        await store.put(b"orders/order/1", b"")

        def is_behind(view: ClusterView) -> bool:
            assert [node.name for node in view.nodes if node.role == "leader"] in ([], [view.leader])
            return [node.name for node in view.nodes if node.role == "down" and node.lag] == [first.leader]

        view = await wait_for_view(monitor, is_behind)
        assert view.leader not in ("", first.leader)
        assert view.term > first.term
        assert any(sample.write_ms is None for sample in view.samples)

        async with console(cluster.endpoints) as url, open_visitor(url) as visitor:
            cluster.kill(first.leader)
            await wait_for_view(monitor, lambda view: all(node.lag == 0 for node in view.nodes if node.responds))
            cluster.kill(view.leader)
            await (await visitor.sign_in("")).wait_for("An election needs 2 of the 3")
            await visitor.wait_for("orders/order/1", "/keys")
            for path in PAGES.keys() - {"/download"}:
                await visitor.wait_for("There is no leader", f"{path}?key=a")
                assert visitor.response.status == 200, path
            cluster.kill_all()
            assert (await visitor.wait_for("No node is responding")).texts(".node.down h3") == ["n1", "n2", "n3"]
        view = await wait_for_view(monitor, lambda view: view.error and view.nodes)
        assert (view.leader, [node.role for node in view.nodes]) == ("", ["down"] * 3)
        assert all(node.down_for_s > 0 for node in view.nodes)
        assert view.samples[-1].writes_per_s is None
