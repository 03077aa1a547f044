"""`max_staleness` keeps its bound while real replicas freeze, crash, catch up or lose their peers."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import Cluster
from bench.rig.patience import until
from kvstore.client.transport.pool import Route
from kvstore.unstable import max_staleness
from tests.support.staleness import stop_staleness_clock

pytestmark = pytest.mark.slow


async def wait_for_replica(client: kvstore.Client) -> str:
    """Wait until the client sends its local reads to a node other than the leader, and return that node's name."""
    pool = client._submitter.loop_state().pool
    await until(lambda: pool.leader_ready and pool.choose(Route.REPLICA) is not pool.choose(Route.LEADER))
    assert pool._replica is not None
    return pool._replica.name


async def read_price(client: kvstore.Client, timeout: float | None = None) -> bytes:
    with max_staleness(1):
        return (await client.get(b"price", b"", timeout=timeout)).value


@pytest.mark.parametrize("fault", ["pause", "kill", "fill_disk"])
async def test_reads_fail_over_from_a_replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    stop_staleness_clock(monkeypatch)
    async with Cluster(tmp_path) as cluster, cluster.client() as writer, cluster.client() as reader:
        await writer.put(b"price", b"old")
        assert await read_price(reader) == b"old"
        getattr(cluster, fault)(await wait_for_replica(reader))
        await writer.put(b"price", b"new")
        stop_staleness_clock(monkeypatch, 1)
        assert [await read_price(reader) for _ in range(3)] == [b"new"] * 3


async def test_isolated_replica_serves_nothing_beyond_the_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_staleness_clock(monkeypatch)
    async with Cluster(tmp_path) as cluster, cluster.client() as writer, cluster.client() as reader:
        await writer.put(b"price", b"old")
        await cluster.converged()
        assert await read_price(reader) == b"old"
        replica = await wait_for_replica(reader)
        peers = cluster.nodes.keys() - {replica}
        cluster.stop(replica)
        await writer.put(b"price", b"new")
        assert await read_price(writer) == b"new"
        cluster.kill_all()
        cluster.start(replica)

        assert await read_price(reader) == b"old"
        with pytest.raises(kvstore.Unavailable):  # this client has seen a later revision
            await read_price(writer, timeout=1.5)
        stop_staleness_clock(monkeypatch, 1)
        with pytest.raises(kvstore.Unavailable):
            await read_price(reader, timeout=0.5)

        for peer in peers:
            cluster.start(peer)
        assert [await read_price(reader) for _ in range(3)] == [b"new"] * 3


async def test_learner_serves_reads_without_the_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stop_staleness_clock(monkeypatch)
    async with Cluster(tmp_path, nodes=1) as cluster:
        cluster.join("n2", "--learner")
        async with cluster.client() as client:
            await client.put(b"price", b"new")
            assert await read_price(client) == b"new"
            assert await wait_for_replica(client) == "n2"
            await cluster.converged()
            cluster.kill("n1")
            assert await read_price(client) == b"new"
