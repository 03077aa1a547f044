"""How often a client asks the followers for a new leader. The loop's clock ignores the machine's speed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

import kvstore
from bench.rig.patience import until
from kvstore import Client
from kvstore.client.transport.pool import PROBE_BACKOFF_MAX_S, PROBE_INTERVAL_MAX_S
from kvstore.protocol.codec import StatusRequest
from tests.support.fakes.server import FakeCluster, FakeNode

pytestmark = [pytest.mark.idle_clock, pytest.mark.integration]


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(3) as cluster:
        yield cluster


async def connect_to_all(kv: Client) -> None:
    await kv.put(b"a", b"1")
    await until(lambda: all(link.status_at for link in kv._submitter.loop_state().pool.configured_links()))


async def write_to_silent_leader(kv: Client, leader: FakeNode) -> asyncio.Future[object]:
    """Return the pending write once the client has noticed the silence."""
    leader.silent = True
    write = asyncio.ensure_future(kv.put(b"b", b"2"))
    await until(lambda: kv._submitter.loop_state().pool._links[leader.address].is_silent)
    return write


async def wait_for_probes_in_flight(kv: Client, nodes: list[FakeNode]) -> None:
    links = kv._submitter.loop_state().pool._links
    await until(lambda: not any(links[node.address].is_probing for node in nodes))


async def count_probes(nodes: list[FakeNode], for_s: float) -> list[int]:
    for node in nodes:
        node.frames.clear()
    await asyncio.sleep(for_s)
    return [sum(isinstance(frame, StatusRequest) for frame in node.frames) for node in nodes]


async def test_client_finds_successor_of_silent_leader_within_one_probe_interval(cluster: FakeCluster) -> None:
    first, second, _ = cluster.nodes
    async with kvstore.connect(cluster.endpoints) as kv:
        await connect_to_all(kv)
        write = await write_to_silent_leader(kv, first)
        await asyncio.sleep(0.05)  # the election ends between two reports of the silence
        cluster.elect(second)
        await asyncio.wait_for(write, PROBE_INTERVAL_MAX_S + 0.02)
        await wait_for_probes_in_flight(kv, cluster.nodes)
        assert await count_probes(cluster.nodes, for_s=1.0) == [0, 0, 0]


async def test_followers_take_turns_while_leader_is_silent(cluster: FakeCluster) -> None:
    first, second, third = cluster.nodes
    async with kvstore.connect(cluster.endpoints) as kv:
        await connect_to_all(kv)
        write = await write_to_silent_leader(kv, first)
        await asyncio.sleep(0.3)  # let the interval reach its maximum
        counts = await count_probes([second, third], for_s=1.0)
        # Each also gets four probes a second, whenever the connection reports the silence.
        assert all(7 <= count <= 14 for count in counts), counts
        cluster.elect(second)
        await write


async def test_probing_stops_when_silent_leader_responds(cluster: FakeCluster) -> None:
    first, *followers = cluster.nodes
    async with kvstore.connect(cluster.endpoints) as kv:
        await connect_to_all(kv)
        write = await write_to_silent_leader(kv, first)
        first.silent = False
        (connection,) = first.connections
        first.received(connection, first.writes[-1])
        await write
        await wait_for_probes_in_flight(kv, followers)
        assert await count_probes(followers, for_s=1.0) == [0, 0]


async def test_busy_node_is_probed_less_often_but_distant_node_is_not(cluster: FakeCluster) -> None:
    _, busy, distant = cluster.nodes
    distant.status_delay_s = 0.02
    async with kvstore.connect(cluster.endpoints) as kv:
        await connect_to_all(kv)
        busy.status_delay_s = 0.02
        distant.status_delay_s += 0.004  # jitter
        cluster.elect(None)
        write = asyncio.ensure_future(kv.put(b"b", b"2"))
        await asyncio.sleep(0.3)  # let the interval reach its maximum
        busy_count, distant_count = await count_probes([busy, distant], for_s=1.0)
        assert 2 <= busy_count <= 1 + 1.0 / PROBE_BACKOFF_MAX_S
        assert distant_count >= 1.0 / PROBE_INTERVAL_MAX_S
        cluster.elect(busy)
        await write
