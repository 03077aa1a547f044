"""The Demo page, through the sandboxed templates."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

import kvstore
from bench.rig.cluster import free_base_port
from bench.rig.process import Process, python
from demo.page import local_cluster
from demo.page.controls import DemoControls
from demo.page.local_cluster import DevCluster, DevNode, LocalCluster
from demo.page.page import open_demo
from demo.page.state import ControlRefused, Sale
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages, pages

__all__ = ["pages"]


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the directory in which the page looks for its cluster."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "data").mkdir(mode=0o700)
    return tmp_path / "data"


async def press(visitor: Visitor, action: str, node: str = "") -> str:
    """Submit an action as an outdated window would, and return the refusal, if any."""
    fields = visitor.fields("sale") | {"do": action, "node": node}
    await visitor.request("POST", visitor.url, data=fields)
    assert visitor.status == (409 if visitor.text("#refusal") else 200), visitor.text()
    return visitor.text("#refusal")


async def test_visitor_loses_the_majority_and_brings_the_nodes_back(pages: Pages, data: Path) -> None:
    (data / "n1.stopped").touch()  # from an earlier run, so it must have no effect
    base_port = free_base_port()
    options = "--nodes=2", f"--data-dir={data}", f"--base-port={base_port}", "--restart-after=0"
    with Process(data.with_suffix(".log"), python("kvstore.cli.main", "dev", *options)) as dev:
        await asyncio.to_thread(dev.wait_for_log, "export KVSTORE_URL=")
        async with kvstore.connect(f"127.0.0.1:{base_port + 10},127.0.0.1:{base_port + 11}") as store:
            cluster = LocalCluster(store, str(data))
            await pages.serve(lambda _, site: open_demo(store, site))
            visitor = await (await pages.guest()).open("/demo")
            await visitor.wait_for_text("All nodes are up")
            assert "already running" in await press(visitor, "start", "n1")
            assert "does not run this node" in await press(visitor, "kill", "../n1")
            with cluster.reserved():
                assert "still adding its data" in await press(visitor, "kill", "n1")
                assert "kill-n1" not in visitor.forms()
            with pytest.raises(ControlRefused, match="would_lose_quorum"):
                await cluster.kill("n1")  # as the scenario does

            first_pid, second_pid = (node.pid for node in cluster.read().nodes)
            assert first_pid
            assert second_pid
            os.kill(first_pid, signal.SIGSTOP)
            await visitor.wait_for_text("Paused", "#node-n1")
            await visitor.submit("start-n1")
            await visitor.wait_for_text("All nodes are up")

            await visitor.submit("kill-n1")
            assert "already down" in await press(visitor, "kill", "n1")
            await visitor.wait_for_text("The majority is lost. Voting nodes running: 1 of 2. Needed: 2.")
            assert "had no leader" in await press(visitor, "sale")
            assert visitor.text("#sale-obstacle") == "A sale cannot start without a leader."

            os.kill(second_pid, signal.SIGTERM)
            await visitor.wait_for_text("It stays down", "#node-n2")
            assert "No node is responding" in visitor.text("#health")
            for name in ("n1", "n2"):
                await visitor.submit(f"start-{name}")
            await visitor.wait_for_text("All nodes are up")
            assert [node.starts for node in cluster.read().nodes] == [2, 2]
        assert await dev.terminate() == 0


def simulate_cluster(monkeypatch: pytest.MonkeyPatch, data: Path, roles: str) -> None:
    """Make the page see a node for each word in `roles`. All nodes that respond believe that n1 is the leader."""
    nodes = {f"n{number}": role for number, role in enumerate(roles.split(), 1)}
    members = [
        SimpleNamespace(name=name, voter=role != "learner")
        for name, role in nodes.items()
        if role not in ("joining", "left")
    ]
    statuses = {
        name: SimpleNamespace(role=role, leader="n1", term=2, last_index=9, members=members)
        for name, role in nodes.items()
        if role in ("leader", "follower", "learner", "left")
    }

    async def healthy_nodes(*_: object) -> dict[str, SimpleNamespace]:
        return statuses

    described = tuple(
        DevNode(name, None if role in ("dead", "manual") else os.getpid(), "", starts=int(role != "manual"))
        for name, role in nodes.items()
    )
    (data / "cluster.json").write_bytes(msgspec.json.encode(DevCluster("id", described)))
    for name, role in nodes.items():
        (data / f"{name}.joining").unlink(missing_ok=True)
        if role == "joining":
            (data / f"{name}.joining").touch()
    monkeypatch.setattr(LocalCluster, "healthy_nodes", healthy_nodes)
    monkeypatch.setattr(local_cluster, "_is_kvstore_process", bool)


async def test_page_describes_each_state_of_the_cluster(
    pages: Pages, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pages.serve(open_demo)
    visitor = await (await pages.guest()).open("/demo")
    assert "The store is not running" in visitor.text("#health")
    for service in (pages.paid_shop.shop.users, pages.paid_shop.shop.orders):
        assert visitor.page.select(f"a[href='{service.make_url('/docs')}']")
    for roles, health, last_node in (
        ("leader dead dead", "lost. Voting nodes running: 1 of 3. Needed: 2", "restarts by itself"),
        ("leader follower dead dead", "lost. Voting nodes running: 2 of 4. Needed: 3", "Down"),
        ("leader follower dead dead follower", "has a majority. Voting nodes running: 3 of 5", "Follower"),
        ("leader dead dead dead follower", "lost. Voting nodes running: 2 of 5. Needed: 3", "No leader"),
        ("leader dead dead learner", "lost. Voting nodes running: 1 of 3", "does not vote"),
        ("follower dead starting", "has no leader yet", "Not ready"),
        ("leader follower follower joining", "has a majority. Voting nodes running: 3 of 3", "Joining"),
        ("leader follower left", "All nodes are up", "n2 Follower"),
        ("leader follower manual", "has a majority. Voting nodes running: 2 of 3", "added by hand"),
    ):
        simulate_cluster(monkeypatch, data, roles)
        await visitor.open()
        assert health in visitor.text("#health"), roles
        assert last_node in visitor.text(".node:last-child"), roles


async def test_page_shows_only_known_figures_and_one_sale_at_a_time(
    pages: Pages, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_fail = asyncio.Event()

    async def fail_to_start(*_: object) -> None:
        await may_fail.wait()
        raise OSError("no such program")

    monkeypatch.setattr(DemoControls, "_start_child", fail_to_start)
    simulate_cluster(monkeypatch, data, "leader")
    await pages.serve(open_demo)
    visitor = await (await pages.guest()).open("/demo")
    assert await press(visitor, "sale") == ""
    assert "one was already running" in await press(visitor, "crowd")
    assert visitor.text("#sale-obstacle") == "Only one sale can run at a time."
    may_fail.set()
    await visitor.wait_for_text("The last sale was interrupted, so its orders were not verified. no such program")

    selling = Sale("mug", "selling", units=500, left=486, sold=14, paid=9, waiting=7, stock=[(1, 486), (2, None)])
    for roles, sale, state, figures in (
        ("leader", selling, "The sale is running", "14 486 – 9"),
        ("leader dead", selling, "Buyers who keep trying: 7", "– – – –"),
        ("leader", selling.aborted("timeout"), "not verified", "– – – –"),
    ):
        simulate_cluster(monkeypatch, data, roles)
        monkeypatch.setattr(DemoControls, "sale", AsyncMock(return_value=sale))
        await visitor.open()
        assert state in visitor.text("#sale-state")
        assert visitor.text("#sale-sold, #sale-left, #sale-oversold, #sale-paid") == figures
