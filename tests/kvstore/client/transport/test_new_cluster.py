"""Client behaviour when a restored or unrelated cluster appears at the same addresses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import quote

import pytest

import kvstore
from kvstore import OutcomeUnknown, Refused
from kvstore.client.transport.pool import Link, LinkState
from tests.support.fakes.server import FakeCluster, FakeStore, apply_and_lose
from tests.support.patience import PATIENCE_S, until


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(3) as cluster:
        yield cluster


async def stop(cluster: FakeCluster) -> None:
    for node in cluster.nodes:
        await node.stop()


async def start_another(cluster: FakeCluster, cluster_id: str = "restored") -> FakeStore:
    """Start a cluster with an empty store at the same addresses."""
    cluster.cluster_id, cluster.store, cluster.term = cluster_id, FakeStore(), 1
    for node in cluster.nodes:
        node.frames.clear()
        await node.start()
    return cluster.fake


async def test_a_client_goes_on_with_the_new_cluster_and_says_so_once(
    cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.term = 7  # higher than the new cluster's term
    async with kvstore.connect(cluster.endpoints) as kv:
        for _ in range(5):
            await kv.put(b"a", b"1")
        assert kv.revision == 5
        await stop(cluster)
        await start_another(cluster)
        assert (await kv.put(b"b", b"2")).revision == 1
        assert await kv.get(b"a") is None
        assert await kv.get(b"b", level="local") is not None
        assert kv.revision == 1
        newest = max(read.min_revision for node in cluster.nodes for read in node.reads)
        assert newest <= 1, "reads must not wait for a revision of the old cluster"
        cluster.elect(cluster.nodes[2])
        await kv.put(b"c", b"3")
    told = [record.message for record in caplog.records if "has replaced cluster" in record.message]
    assert len(told) == 1
    assert "restored" in told[0]


async def test_after_a_change_of_clusters_only_writes_that_may_have_run_end_as_unknown(cluster: FakeCluster) -> None:
    async with kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        cluster.nodes[0].always = apply_and_lose
        doubtful = asyncio.ensure_future(kv.put(b"doubtful", b""))
        await until(lambda: len(cluster.nodes[0].writes) == 2)
        await stop(cluster)
        cluster.nodes[0].always = None
        await until(lambda: all(link.state is not LinkState.READY for link in links(kv)))
        waiting = [asyncio.ensure_future(kv.add(b"n", 1)) for _ in range(10)]
        reading = asyncio.ensure_future(kv.get(b"a", level="local"))
        await asyncio.sleep(0)
        store = await start_another(cluster)
        with pytest.raises(OutcomeUnknown, match="was replaced by another cluster"):
            await doubtful
        assert sorted([(await one).value for one in waiting]) == list(range(1, 11))
        assert await reading is None
        assert b"doubtful" not in store.records
        assert max(store.applied.values()) == 1


async def test_a_client_with_a_cluster_id_waits_for_its_own_cluster(
    cluster: FakeCluster,
) -> None:
    own = cluster.fake
    async with kvstore.connect(cluster.endpoints, cluster_id=cluster.cluster_id) as kv:
        await kv.put(b"a", b"1")
        await stop(cluster)
        await start_another(cluster)
        with pytest.raises(Refused) as caught:
            await kv.put(b"a", b"2")
        assert caught.value.code == "wrong_cluster"
        assert not any(node.writes for node in cluster.nodes)
        await stop(cluster)
        await start_another(cluster, "fake-cluster")
        cluster.store = own
        await until(lambda: all(link.retry_at < asyncio.get_running_loop().time() for link in links(kv)))
        await kv.put(b"a", b"3")


def links(kv: kvstore.Client) -> list[Link]:
    return list(kv._loop_state().pool._links.values())


async def test_a_client_does_not_switch_back_and_forth_during_a_restore(cluster: FakeCluster) -> None:
    """One node already belongs to the new cluster, and the others still serve the old one."""
    async with FakeCluster(1, cluster_id="restored") as restored, kvstore.connect(cluster.endpoints) as kv:
        await until(lambda: all(link.state is LinkState.READY for link in links(kv)))
        first, [new] = cluster.nodes[0], restored.nodes
        await first.stop()
        cluster.elect(cluster.nodes[1])
        await new.stop()
        new.address = first.address
        await new.start()
        await kv.put(b"a", b"1")

        def is_refused() -> bool:
            links(kv)[0].open(asyncio.get_running_loop().time())
            return links(kv)[0].rejection is not None

        await until(is_refused)
        await kv.put(b"a", b"2")
        assert not new.writes
        await stop(cluster)
        await until(lambda: all(link.state is not LinkState.READY for link in links(kv)[1:]))
        await kv.put(b"a", b"3")
        assert len(new.writes) == 1


async def test_a_foreign_cluster_at_an_unused_endpoint_is_ignored(cluster: FakeCluster) -> None:
    async with FakeCluster(1, cluster_id="another") as foreign:
        own = cluster.nodes[0]
        [stranger] = foreign.nodes
        await stranger.stop()
        async with kvstore.connect(f"{own.address},{stranger.address}") as kv:
            await kv.put(b"a", b"1")
            await stranger.start()
            await stop(cluster)
            await until(lambda: links(kv)[0].state is not LinkState.READY)
            writing = asyncio.ensure_future(kv.put(b"a", b"2", timeout=PATIENCE_S))
            await until(lambda: links(kv)[1].rejection)
            assert not writing.done(), "the client must wait for its own cluster"
            await cluster.nodes[0].start()
            await writing
        assert not stranger.writes


async def test_a_new_cluster_at_the_address_of_a_silent_member_is_used(cluster: FakeCluster) -> None:
    """An address counts as a member's even if the client has never reached it."""
    own, silent = cluster.nodes[:2]
    await silent.stop()
    async with kvstore.connect(f"{own.address},{silent.address}", timeout_s=PATIENCE_S) as kv:
        await kv.put(b"a", b"1")
        await until(lambda: links(kv)[1].seen_in_cluster)
        await stop(cluster)
        await until(lambda: links(kv)[0].state is not LinkState.READY)
        cluster.cluster_id = "restored"
        cluster.elect(silent)
        await silent.start()
        await kv.put(b"a", b"2")
        assert len(silent.writes) == 1


async def test_a_foreign_cluster_at_a_learned_address_is_ignored(cluster: FakeCluster) -> None:
    """This happens when the nodes move and an unrelated cluster takes over one of their addresses."""
    given, learned = cluster.nodes[:2]
    async with kvstore.connect(given.address) as kv:
        await kv.put(b"a", b"1")
        await until(lambda: [link.address for link in links(kv) if link.seen_in_cluster and not link.is_configured])
        await stop(cluster)
        await until(lambda: all(link.state is not LinkState.READY for link in links(kv)))
        cluster.cluster_id = "another"
        await learned.start()
        writing = asyncio.ensure_future(kv.put(b"a", b"2", timeout=PATIENCE_S))
        await until(lambda: any(link.rejection for link in links(kv)))
        cluster.cluster_id = "fake-cluster"
        await given.start()
        await writing
    assert not learned.writes


async def response_or_refusal(kv: kvstore.Client) -> str:
    """Reconnect, and return the cluster's id or the message of the `wrong_cluster` error."""
    await until(lambda: all(link.state is LinkState.IDLE for link in links(kv)))
    await until(lambda: all(link.retry_at < asyncio.get_running_loop().time() for link in links(kv)))
    try:
        return (await kv.status(timeout=PATIENCE_S)).cluster_id
    except Refused as error:
        if error.code != "wrong_cluster":
            raise
        return error.message


async def test_a_cluster_file_follows_descendants_and_refuses_others_until_a_person_agrees(
    cluster: FakeCluster, tmp_path: Path
) -> None:
    file = tmp_path / "new folder" / "cluster-id"

    async def meets(cluster_id: str, *ancestors: str) -> str:
        await stop(cluster)
        cluster.ancestors = ancestors
        await start_another(cluster, cluster_id)
        return await response_or_refusal(kv)

    async with kvstore.connect(cluster.endpoints, cluster_file=str(file)) as kv:
        await kv.put(b"a", b"1")
        assert await meets("grandchild", "child", "fake-cluster") == "grandchild"
        assert file.read_text() == "grandchild\n"
        assert "echo fake-cluster >" in await meets("fake-cluster"), "returning to an ancestor would lose writes"
        assert "echo sibling >" in await meets("sibling", "child", "fake-cluster")
        file.unlink()
        assert "echo empty >" in await meets("empty"), "deleting the file must not count as approval"
        file.write_text("empty\n")
        assert await response_or_refusal(kv) == "empty"
    await stop(cluster)
    await start_another(cluster, "after a restart")
    async with kvstore.connect(f"kvstore://{cluster.endpoints}?cluster_file={quote(str(file))}") as kv:
        with pytest.raises(Refused, match="echo 'after a restart' >"):
            await kv.put(b"a", b"2")
    assert not any(node.writes for node in cluster.nodes)


async def test_a_cluster_file_that_cannot_be_used_is_not_ignored(
    cluster: FakeCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with kvstore.connect(cluster.endpoints, cluster_file=str(tmp_path)) as kv:
        with pytest.raises(Refused, match="cannot read"):
            await kv.get(b"a")
    async with kvstore.connect(cluster.endpoints, cluster_file="/proc/cluster-id") as kv:
        await kv.get(b"a")
        assert "cannot write /proc/cluster-id" in caplog.text
        await stop(cluster)
        await start_another(cluster, "empty")
        assert "echo empty >" in await response_or_refusal(kv)
