"""The monitor reports the cluster's state, even when some or all nodes are down."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import kvstore
from kvstore.console import monitor as monitoring
from kvstore.console.monitor import ClusterView, Monitor
from kvstore.console.pages import PAGES
from tests.kvstore.console.visitor import console, one_node, visiting
from tests.kvstore.server.access.test_access import ALL, SECRET
from tests.support.patience import PATIENCE_S, until
from tests.support.rig.cluster import Cluster


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[kvstore.Client]:
    async with one_node(tmp_path) as cluster, cluster.client() as client:
        await client.get(b"any")
        yield client


@asynccontextmanager
async def running(store: kvstore.Client) -> AsyncIterator[Monitor]:
    monitor = Monitor(store)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(monitor.run())
        yield monitor
        task.cancel()


async def seen(monitor: Monitor, condition: Callable[[ClusterView], object]) -> ClusterView:
    """Return the first view that meets the condition."""
    async with asyncio.timeout(PATIENCE_S):
        while not condition(view := await monitor.view()):
            await monitor.changed()
    return view


async def test_the_probes_go_through_the_log_and_store_nothing(store: kvstore.Client) -> None:
    before = await store.status()
    async with running(store) as monitor:
        view = await seen(monitor, lambda view: sum(bool(one.write_ms and one.read_ms) for one in view.samples) >= 5)
        assert (view.leader, view.error, view.cluster_id) == (before.name, "", before.cluster_id)
        assert [(node.role, node.lag) for node in view.nodes] == [("leader", 0)]
        assert (view.revision, view.stored_bytes) == (before.revision, before.size_bytes)
        assert not any(one.writes_per_s for one in view.samples)
        assert (await store.status()).commit_index >= before.commit_index + 5
        await store.put(b"users/user/1", b"")
        await seen(monitor, lambda view: any(one.writes_per_s for one in view.samples))


async def test_without_a_viewer_the_store_is_not_asked(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitoring, "IDLE_TIMEOUT_S", 0.05)
    async with running(store) as monitor:
        for _ in range(2):
            await monitor.changed()
            await until(lambda: not monitor._has_viewer.is_set())


async def test_the_monitor_needs_an_access_key_but_no_right(tmp_path: Path) -> None:
    async with (
        one_node(tmp_path, admin_key=ALL) as cluster,
        cluster.client("ops") as ops,
        cluster.client("pages") as pages,
        running(pages) as monitor,
    ):
        assert not (await seen(monitor, lambda view: view.error == "unauthenticated")).nodes
        await ops.access_add("pages", secret=SECRET)
        await seen(monitor, lambda view: not view.error and view.samples[-1].write_ms and view.samples[-1].read_ms)


async def test_a_hanging_leader_a_lost_majority_and_a_dead_cluster_are_shown(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as store, running(store) as monitor:
        first = await seen(monitor, lambda view: [node.role for node in view.nodes].count("follower") == 2)
        cluster.pause(first.leader)
        await store.put(b"orders/order/1", b"")

        def is_behind(view: ClusterView) -> bool:
            assert [node.name for node in view.nodes if node.role == "leader"] in ([], [view.leader])
            return [node.name for node in view.nodes if node.role == "down" and node.lag] == [first.leader]

        view = await seen(monitor, is_behind)
        assert view.leader not in ("", first.leader)
        assert view.term > first.term
        assert any(one.write_ms is None for one in view.samples)

        async with console(cluster.endpoints) as url, visiting(url) as visitor:
            cluster.kill(first.leader)
            await seen(monitor, lambda view: all(node.lag == 0 for node in view.nodes if node.responds))
            cluster.kill(view.leader)
            await (await visitor.sign_in("")).waits_for("An election needs 2 of the 3")
            await visitor.waits_for("orders/order/1", "/keys")
            for path in PAGES.keys() - {"/download"}:
                assert "There is no leader" in (await visitor.open(f"{path}?key=a")).text(), path
                assert visitor.response.status == 200, path
            cluster.kill_all()
            assert (await visitor.waits_for("No node is responding")).texts(".node.down h3") == ["n1", "n2", "n3"]
        view = await seen(monitor, lambda view: view.error and view.nodes)
        assert (view.leader, [node.role for node in view.nodes]) == ("", ["down"] * 3)
        assert all(node.down_for_s > 0 for node in view.nodes)
        assert view.samples[-1].writes_per_s is None
