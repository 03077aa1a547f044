"""Which reads `max_staleness` moves to a replica. `tests/cluster/clients/test_stale_reads.py` covers failing nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, until
from kvstore.client.transport.pool import Route
from kvstore.protocol.codec import ReadLevel
from kvstore.unstable import max_staleness
from tests.support.fakes.server import DelayedReplies, FakeCluster, fail, swallow
from tests.support.staleness import stop_staleness_clock

pytestmark = pytest.mark.idle_clock


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(3) as cluster:
        yield cluster


@pytest.fixture
async def kv(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[kvstore.Client]:
    """Yield a client that is connected to a follower, and made its last linearizable read at time 0."""
    stop_staleness_clock(monkeypatch)
    async with kvstore.connect(cluster.endpoints, timeout_s=PATIENCE_S) as kv:
        await kv.txn(success=[kvstore.Put(b"a", b"1"), kvstore.Put(b"b", b"2")])
        await kv.get(b"a")
        pool = kv._submitter.loop_state().pool
        await until(lambda: pool.choose(Route.REPLICA) is not pool.choose(Route.LEADER))
        cluster.nodes[0].frames.clear()
        yield kv


def count_linearizable(cluster: FakeCluster) -> int:
    return sum(read.level == ReadLevel.LINEARIZABLE for node in cluster.nodes for read in node.reads)


async def test_no_page_of_a_read_goes_to_the_leader(cluster: FakeCluster, kv: kvstore.Client) -> None:
    with max_staleness(1):
        assert all(await kv.get_many([b"a"] * 600))
        assert len([record async for record in kv.scan(page_records=1)]) == 2
        await kv.txn(success=[kvstore.Range(b"a")])
    assert cluster.nodes[0].reads == []
    assert count_linearizable(cluster) == 0


async def test_transactions_and_nested_blocks_stay_linearizable(cluster: FakeCluster, kv: kvstore.Client) -> None:
    with max_staleness(1):
        await kv.txn(compare=[kvstore.present(b"a")])
        await kv.run_transaction(lambda txn: txn.get_many([b"a", b"b"]))
        with max_staleness(0):
            await kv.get(b"a")
    assert count_linearizable(cluster) == 3
    assert [len(node.reads) for node in cluster.nodes] == [4, 0, 0]


async def test_task_that_outlives_the_block_is_linearizable(cluster: FakeCluster, kv: kvstore.Client) -> None:
    with max_staleness(1):
        task = asyncio.create_task(kv.get(b"a"))
    await task
    assert count_linearizable(cluster) == 1


async def test_slow_local_and_empty_reads_do_not_renew_the_bound(
    cluster: FakeCluster, kv: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    replies = DelayedReplies()
    cluster.nodes[0].script.append(replies)
    slow_read = asyncio.create_task(kv.get(b"a"))
    await until(lambda: replies.pending)
    stop_staleness_clock(monkeypatch, 1)
    replies.release()
    await slow_read
    await kv.get(b"a", level="local")
    await kv.get_many([])
    with max_staleness(1):
        for _ in range(2):  # the first read renews the bound
            await kv.get(b"a")
            assert count_linearizable(cluster) == 2


async def test_leader_serves_the_read_if_all_followers_lag(cluster: FakeCluster, kv: kvstore.Client) -> None:
    for node in cluster.nodes[1:]:
        node.always = fail("unavailable")
    with max_staleness(1):
        assert await kv.get(b"a") is not None
    assert {read.min_revision for node in cluster.nodes for read in node.reads} == {kv.revision}


async def test_client_leaves_a_replica_after_a_timeout(cluster: FakeCluster, kv: kvstore.Client) -> None:
    await kv.get(b"a", level="local")
    (replica,) = [node for node in cluster.nodes[1:] if node.reads]
    replica.always = swallow
    with pytest.raises(kvstore.Unavailable):
        await kv.get(b"a", level="local", timeout=0.1)
    assert await kv.get(b"a", level="local", timeout=0.1) is not None


async def test_configured_nodes_are_preferred_to_a_discovered_one(cluster: FakeCluster) -> None:
    leader, follower, distant = cluster.nodes
    async with kvstore.connect(f"{leader.address},{follower.address}") as kv:
        for node in cluster.nodes:
            await kv.status(node.address)
        follower.always = fail("unavailable")
        await kv.get(b"a", level="local")
    assert [len(node.reads) for node in (leader, follower, distant)] == [1, 1, 0]


async def test_client_with_one_address_moves_to_a_discovered_member(cluster: FakeCluster) -> None:
    cluster.elect(None)
    cluster.nodes[1].always = fail("unavailable")
    async with kvstore.connect(cluster.nodes[1].address) as kv:
        assert await kv.get(b"a", level="local") is None


@pytest.mark.parametrize("has_reconnected", [False, True])
async def test_restore_ends_the_bound(cluster: FakeCluster, kv: kvstore.Client, has_reconnected: bool) -> None:
    for node in cluster.nodes:
        await node.stop()
    cluster.ancestors = (cluster.cluster_id,)
    cluster.cluster_id = "restored"
    for node in cluster.nodes:
        await node.start()
    if has_reconnected:
        await kv.get(b"a", level="local")
    with max_staleness(1):
        await kv.get(b"a")
    assert count_linearizable(cluster) == 1
