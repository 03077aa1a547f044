"""Client behaviour when a restored or unrelated cluster appears at the same addresses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore import OutcomeUnknown, Refused
from kvstore.client.transport.pool import Link, LinkState
from kvstore.client.transport.url import Cluster
from kvstore.console.sessions import Sessions
from kvstore.redis.gateway.gateway import connect_to
from tests.support.fakes.server import FakeCluster, FakeStore, apply_without_reply

pytestmark = pytest.mark.idle_clock


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(3) as cluster:
        yield cluster


async def stop(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        await node.stop()


async def start_replacement(
    cluster: FakeCluster, cluster_id: str = "restored", ancestors: tuple[str, ...] = ("fake-cluster",)
) -> FakeStore:
    """Start a cluster with an empty store at the same addresses."""
    cluster.cluster_id, cluster.store, cluster.term = cluster_id, FakeStore(), 1
    cluster.ancestors = ancestors
    for node in cluster.nodes:
        node.frames.clear()
        await node.start()
    return cluster.fake


async def test_client_switches_to_new_cluster_and_logs_it_once(
    cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.term = 7  # higher than the new cluster's term
    async with kvstore.connect(cluster.endpoints) as kv:
        for _ in range(5):
            await kv.put(b"a", b"1")
        assert kv.revision == 5
        await stop(cluster)
        await start_replacement(cluster)
        assert (await kv.put(b"b", b"2")).revision == 1
        assert await kv.get(b"a") is None
        assert await kv.get(b"b", level="local") is not None
        assert kv.revision == 1
        highest_min_revision = max(read.min_revision for node in cluster.nodes for read in node.reads)
        assert highest_min_revision <= 1, "reads must not wait for a revision of the old cluster"
        cluster.elect(cluster.nodes[2])
        await kv.put(b"c", b"3")
    messages = [record.message for record in caplog.records if "has replaced cluster" in record.message]
    assert len(messages) == 1
    assert "restored" in messages[0]


async def test_only_in_flight_writes_have_unknown_outcome_after_switch(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        cluster.nodes[0].always = apply_without_reply
        in_flight = asyncio.ensure_future(kv.put(b"doubtful", b""))
        await until(lambda: len(cluster.nodes[0].writes) == 2)
        await stop(cluster)
        cluster.nodes[0].always = None
        await until(lambda: all(link.state is not LinkState.READY for link in links(kv)))
        queued = [asyncio.ensure_future(kv.add(b"n", 1)) for _ in range(10)]
        pending_read = asyncio.ensure_future(kv.get(b"a", level="local"))
        await asyncio.sleep(0)
        store = await start_replacement(cluster)
        with pytest.raises(OutcomeUnknown, match="was replaced by another cluster"):
            await in_flight
        assert sorted([(await write).value for write in queued]) == list(range(1, 11))
        assert await pending_read is None
        assert b"doubtful" not in store.records
        assert max(store.applied.values()) == 1


async def test_client_with_cluster_id_rejects_other_clusters(cluster: FakeCluster) -> None:
    original_store = cluster.fake
    async with kvstore.connect(cluster.endpoints, cluster_id=cluster.cluster_id) as kv:
        await kv.put(b"a", b"1")
        await stop(cluster)
        await start_replacement(cluster)
        with pytest.raises(Refused) as caught:
            await kv.put(b"a", b"2")
        assert caught.value.code == "wrong_cluster"
        assert not any(node.writes for node in cluster.nodes)
        await stop(cluster)
        await start_replacement(cluster, "fake-cluster", ())
        cluster.store = original_store
        await until(lambda: all(link.retry_at < asyncio.get_running_loop().time() for link in links(kv)))
        await kv.put(b"a", b"3")


def links(kv: kvstore.Client) -> list[Link]:
    return list(kv._submitter.loop_state().pool._links.values())


async def test_client_does_not_flap_between_clusters_during_restore(cluster: FakeCluster) -> None:
    """One node already belongs to the new cluster, and the others still serve the old one."""
    async with FakeCluster(1, cluster_id="restored") as restored, kvstore.connect(cluster.endpoints) as kv:
        await until(lambda: all(link.state is LinkState.READY for link in links(kv)))
        first, [new] = cluster.nodes[0], restored.nodes
        restored.ancestors = (cluster.cluster_id,)
        await first.stop()
        cluster.elect(cluster.nodes[1])
        await new.stop()
        new.address = first.address
        await new.start()
        await kv.put(b"a", b"1")

        def is_rejected() -> bool:
            links(kv)[0].open(asyncio.get_running_loop().time())
            return links(kv)[0].rejection is not None

        await until(is_rejected)
        await kv.put(b"a", b"2")
        assert not new.writes
        await stop(cluster)
        await until(lambda: all(link.state is not LinkState.READY for link in links(kv)[1:]))
        await kv.put(b"a", b"3")
        assert len(new.writes) == 1


async def test_foreign_cluster_at_unused_endpoint_is_ignored(cluster: FakeCluster) -> None:
    async with FakeCluster(1, cluster_id="another") as foreign:
        own_node = cluster.nodes[0]
        [foreign_node] = foreign.nodes
        await foreign_node.stop()
        async with kvstore.connect(f"{own_node.address},{foreign_node.address}") as kv:
            await kv.put(b"a", b"1")
            await foreign_node.start()
            await stop(cluster)
            await until(lambda: links(kv)[0].state is not LinkState.READY)
            pending_write = asyncio.ensure_future(kv.put(b"a", b"2", timeout=PATIENCE_S))
            await until(lambda: links(kv)[1].rejection)
            assert not pending_write.done(), "the client must wait for its own cluster"
            await cluster.nodes[0].start()
            await pending_write
        assert not foreign_node.writes


async def test_new_cluster_at_address_of_offline_member_is_accepted(cluster: FakeCluster) -> None:
    """An address counts as a member's even if the client has never reached it."""
    online, offline = cluster.nodes[:2]
    await offline.stop()
    async with kvstore.connect(f"{online.address},{offline.address}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        await until(lambda: links(kv)[1].seen_in_cluster)
        await stop(cluster)
        await until(lambda: links(kv)[0].state is not LinkState.READY)
        cluster.ancestors = (cluster.cluster_id,)
        cluster.cluster_id = "restored"
        cluster.elect(offline)
        await offline.start()
        await kv.put(b"a", b"2")
        assert len(offline.writes) == 1


async def test_foreign_cluster_at_discovered_address_is_ignored(cluster: FakeCluster) -> None:
    """This happens when the nodes move and an unrelated cluster takes over one of their addresses."""
    configured, discovered = cluster.nodes[:2]
    async with kvstore.connect(configured.address) as kv:
        await kv.put(b"a", b"1")
        await until(lambda: [link.address for link in links(kv) if link.seen_in_cluster and not link.is_configured])
        await stop(cluster)
        await until(lambda: all(link.state is not LinkState.READY for link in links(kv)))
        cluster.cluster_id = "another"
        await discovered.start()
        pending_write = asyncio.ensure_future(kv.put(b"a", b"2", timeout=PATIENCE_S))
        await until(lambda: any(link.rejection for link in links(kv)))
        cluster.cluster_id = "fake-cluster"
        await configured.start()
        await pending_write
    assert not discovered.writes


async def cluster_id_or_error(kv: kvstore.Client) -> str:
    """Reconnect, and return the cluster's id or the message of the `wrong_cluster` error."""
    await until(lambda: all(link.state is LinkState.IDLE for link in links(kv)))
    await until(lambda: all(link.retry_at < asyncio.get_running_loop().time() for link in links(kv)))
    try:
        return (await kv.status(timeout=PATIENCE_S)).cluster_id
    except Refused as error:
        if error.code != "wrong_cluster":
            raise
        return error.message


async def test_unrelated_cluster_is_rejected_until_the_original_returns(cluster: FakeCluster) -> None:
    original_store = cluster.fake
    async with kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
        await kv.put(b"order", b"paid")
        await stop(cluster)
        await start_replacement(cluster, "empty", ())
        for call in (kv.get(b"order"), kv.get(b"order", level="local"), kv.put(b"a", b""), kv.watch(b"a").standing()):
            with pytest.raises(Refused, match="disks are mounted") as caught:
                await call
            assert caught.value.code == "wrong_cluster"
        assert not any(node.writes or node.reads for node in cluster.nodes)
        await stop(cluster)
        await start_replacement(cluster, "fake-cluster", ())
        cluster.store = original_store
        assert await cluster_id_or_error(kv) == "fake-cluster"
        assert await kv.get(b"order") is not None


async def test_client_follows_related_clusters_but_never_returns_to_a_replaced_one(cluster: FakeCluster) -> None:
    async def switch_to(cluster_id: str, *ancestors: str) -> str:
        await stop(cluster)
        await start_replacement(cluster, cluster_id, ancestors)
        return await cluster_id_or_error(kv)

    cluster.ancestors = ("parent",)
    async with kvstore.connect(cluster.endpoints) as kv:
        await kv.put(b"a", b"1")
        assert await switch_to("sibling", "parent") == "sibling"
        assert await switch_to("grandchild", "child", "sibling", "parent") == "grandchild"
        assert await switch_to("from an older backup", "fake-cluster") == "from an older backup"
        assert "has been replaced" in await switch_to("parent")
        assert "has been replaced" in await switch_to("sibling", "parent")
        assert "not restored from it" in await switch_to("restored elsewhere", "unrelated")


async def test_new_login_at_a_gateway_cannot_reach_an_unrelated_cluster(cluster: FakeCluster) -> None:
    connect = connect_to(Cluster(addresses=tuple(node.address for node in cluster.nodes)))
    async with connect(None) as kv:
        await kv.put(b"order", b"paid")
    await stop(cluster)
    await start_replacement(cluster, "empty", ())
    async with connect(None) as kv:
        with pytest.raises(Refused, match="wrong_cluster"):
            await kv.get(b"order")


async def test_new_sign_in_at_a_console_cannot_reach_an_unrelated_cluster(cluster: FakeCluster) -> None:
    sessions = Sessions(Cluster(addresses=tuple(node.address for node in cluster.nodes)))
    await sessions.sign_in(None, "127.0.0.1")
    await sessions.close()
    await stop(cluster)
    await start_replacement(cluster, "empty", ())
    with pytest.raises(Refused, match="wrong_cluster"):
        await sessions.sign_in(None, "127.0.0.1")


async def test_cluster_file_may_have_a_byte_order_mark(cluster: FakeCluster, tmp_path: Path) -> None:
    file = tmp_path / "cluster-id"
    file.write_text(f"{cluster.cluster_id}\r\n", encoding="utf-8-sig")
    async with kvstore.connect(cluster.endpoints, cluster_file=str(file)) as kv:
        assert await kv.get(b"a") is None


async def test_cluster_file_accepts_only_descendants_until_edited(cluster: FakeCluster, tmp_path: Path) -> None:
    file = tmp_path / "new folder" / "cluster-id"

    async def switch_to(cluster_id: str, *ancestors: str) -> str:
        await stop(cluster)
        await start_replacement(cluster, cluster_id, ancestors)
        return await cluster_id_or_error(kv)

    async with kvstore.connect(cluster.endpoints, cluster_file=str(file)) as kv:
        await kv.put(b"a", b"1")
        assert await switch_to("grandchild", "child", "fake-cluster") == "grandchild"
        assert file.read_text() == "grandchild\n"
        assert "echo fake-cluster >" in await switch_to("fake-cluster"), "an ancestor cluster should need approval"
        assert "echo sibling >" in await switch_to("sibling", "child", "fake-cluster")
        file.unlink()
        assert "echo empty >" in await switch_to("empty"), "deleting the file must not count as approval"
        file.write_text("empty\n")
        assert await cluster_id_or_error(kv) == "empty"
    await stop(cluster)
    await start_replacement(cluster, "after a restart", ())
    async with kvstore.connect(f"kvstore://{cluster.endpoints}?cluster_file={quote(str(file))}") as kv:
        with pytest.raises(Refused, match="echo 'after a restart' >"):
            await kv.put(b"a", b"2")
    assert not any(node.writes for node in cluster.nodes)


async def test_unreadable_or_unwritable_cluster_file_is_reported(
    cluster: FakeCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with kvstore.connect(cluster.endpoints, cluster_file=str(tmp_path)) as kv:
        with pytest.raises(Refused, match="cannot read"):
            await kv.get(b"a")
    async with kvstore.connect(cluster.endpoints, cluster_file="/proc/cluster-id") as kv:
        await kv.get(b"a")
        assert "cannot write /proc/cluster-id" in caplog.text
        await stop(cluster)
        await start_replacement(cluster, "empty", ())
        assert "echo empty >" in await cluster_id_or_error(kv)
