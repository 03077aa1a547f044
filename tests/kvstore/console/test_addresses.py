"""Visitors can sign in after the nodes have been replaced, and their keys never reach a former member's address."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.client.transport.url import parse_cluster
from kvstore.console import sessions as sessions_module
from kvstore.console.sessions import Sessions
from kvstore.protocol.codec import Failure, Hello
from kvstore.protocol.errors import Refused, Unavailable
from tests.kvstore.console.visitor import ADMIN, console, open_visitor
from tests.support.fakes.server import FakeCluster, FakeNode


class _NodeWithKeys(FakeNode):
    def received(self, connection: Any, frame: Any) -> None:
        if isinstance(frame, Hello) and not frame.name:
            connection.reply(Failure(frame.id, "unauthenticated", "this cluster requires an access key"))
        else:
            super().received(connection, frame)


@pytest.mark.parametrize("has_keys", [False, True])
async def test_console_follows_the_members(has_keys: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions_module, "CHECK_INTERVAL_S", 0)
    node_class = _NodeWithKeys if has_keys else FakeNode
    cluster = FakeCluster()
    first = node_class(cluster, "n1")
    cluster.nodes = [first]
    cluster.elect(first)
    async with cluster:
        sessions = Sessions(parse_cluster(cluster.endpoints))
        if has_keys:  # only a visitor's key can then read the members
            await sessions.sign_in(ADMIN, "127.0.0.1")
        await sessions.follow_members()

        second = node_class(cluster, "n2")
        await second.start()
        cluster.nodes = [second]
        cluster.elect(second)
        await sessions.follow_members()
        await first.stop()
        await first.start()  # another program takes the address
        first.frames.clear()

        session = sessions.use(await sessions.sign_in(ADMIN, "127.0.0.1"))
        assert session is not None
        assert (await session.client.status()).name == "n2"
        with pytest.raises(Unavailable):
            await session.client.status(first.address, timeout=0.1)
        assert first.frames == []
        await sessions.close()
        await first.stop()


async def test_nothing_is_sent_while_a_dev_cluster_is_stopped() -> None:
    def read_members() -> list[str]:
        raise Refused("no local cluster is running", code="dev_not_running")

    async with FakeCluster() as cluster:
        sessions = Sessions(parse_cluster(cluster.endpoints), read_members=read_members)
        with pytest.raises(Refused, match="dev_not_running"):
            await sessions.sign_in(ADMIN, "127.0.0.1")
        assert cluster.nodes[0].frames == []


async def test_guests_are_invited_only_while_the_cluster_accepts_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions_module, "_CHECK_TIMEOUT_S", 0.2)
    async with FakeCluster() as cluster, console(cluster.endpoints) as url, open_visitor(url) as visitor:
        await visitor.wait_for("Continue without a key", "/sign-in")
        await cluster.nodes[0].stop()
        await visitor.wait_for("The cluster is not responding", "/sign-in")
        assert not visitor.page.select("[name=guest]")
