from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import Cluster
from kvstore import Client
from kvstore.client.transport.connection import ConnectionEvents, TcpConnector
from tests.kvstore.suites.client_suite import KvFactory
from tests.kvstore.suites.lease_suite import LeaseSuite
from tests.kvstore.suites.lock_suite import LockSuite
from tests.kvstore.suites.watch_suite import WatchSuite


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yield a cluster shared by this module's tests, each of which uses its own keys.

    It is started on a separate thread's loop, because pytest-asyncio tears down the fixtures of a module-scoped loop
    after every test.
    """
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, cluster.__aenter__()).result()
    yield cluster
    cluster.kill_all()


class TestRealCluster(LeaseSuite, WatchSuite, LockSuite):
    @pytest.fixture
    async def kv_factory(self, cluster: Cluster) -> AsyncIterator[KvFactory]:
        clients: list[Client] = []

        async def factory() -> Client:
            clients.append(await cluster.client())
            return clients[-1]

        yield factory
        for client in clients:
            await client.close()


async def test_writes_are_applied_exactly_once_across_leader_kills(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as kv:
        acknowledged: list[int] = []
        stop = asyncio.Event()

        async def writer() -> None:
            while not stop.is_set():
                acknowledged.append((await kv.add(b"n", 1)).value)

        writers = [asyncio.ensure_future(writer()) for _ in range(16)]
        try:
            for _ in range(2):
                leader = await cluster.leader()
                cluster.kill(leader)
                before = len(acknowledged)
                while len(acknowledged) <= before + 16:  # up to 16 writes were already in flight
                    await asyncio.sleep(0.005)
                cluster.start(leader)
                await cluster.leader()
        finally:
            stop.set()
            await asyncio.gather(*writers)
        # Consecutive sums prove that every addition was applied exactly once.
        assert sorted(acknowledged) == list(range(1, len(acknowledged) + 1))
        record = await kv.get(b"n")
        assert record is not None
        assert int(record.value) == len(acknowledged)


async def test_client_fails_over_from_paused_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as kv:
        await kv.put(b"a", b"1")
        leader = await cluster.leader()
        cluster.pause(leader)
        await kv.put(b"a", b"2")
        cluster.resume(leader)
        record = await kv.get(b"a")
        assert record is not None
        assert record.value == b"2"


class SingleAddressConnector(TcpConnector):
    """A connector that can reach only one address, like a client behind a tunnel."""

    def __init__(self, address: str) -> None:
        super().__init__(asyncio.get_running_loop(), itertools.count(1_000_000).__next__)
        self._reachable = address

    def connect(self, address: str, events: ConnectionEvents) -> None:
        if address == self._reachable:
            super().connect(address, events)
        else:
            self._loop.call_soon(events.on_failed, f"{address} is unreachable")


async def test_client_works_when_only_one_node_is_reachable(cluster: Cluster) -> None:
    for name, node in cluster.nodes.items():
        address = node.client_address
        async with Client((address,), connector=SingleAddressConnector(address)) as kv:
            await asyncio.gather(*(kv.add(b"relayed/" + name.encode(), 1) for _ in range(100)))
            record = await kv.get(b"relayed/" + name.encode())
            assert record is not None
            assert record.value == b"100"
            names = [(await kv.status(other.client_address)).name for other in cluster.nodes.values()]
            assert names == list(cluster.nodes)


async def test_wrong_cluster_id_is_rejected(cluster: Cluster) -> None:
    async with kvstore.connect(cluster.endpoints, cluster_id="another") as kv:
        with pytest.raises(kvstore.Refused) as caught:
            await kv.get(b"a")
        assert caught.value.code == "wrong_cluster"
