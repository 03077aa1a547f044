"""Two-way partitions, one-way partitions and half-open connections, injected by a proxy between real nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import kvstore
from kvstore.protocol import codec
from tests.campaigns.chaos.campaign import Chaos, Options
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.faults import BlockLeaderInbound, BlockLeaderOutbound, FollowerOneWay, HalfOpen
from tests.campaigns.chaos.proxy import HOLD
from tests.campaigns.chaos.schedule import plan
from tests.cluster.frames import read_of, value_in, write_of
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until


async def test_a_cut_off_leader_acknowledges_nothing_and_the_majority_goes_on(tmp_path: Path) -> None:
    async with ProxiedCluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"before")
        await cluster.converged()
        old = await cluster.leader()
        others = [name for name in cluster.nodes if name != old]
        await cluster.network.cut(HOLD, [old], others)
        # The isolated leader may accept the write with an unknown outcome, but it must neither acknowledge it nor serve
        # a linearizable read.
        write, linearizable, local = await asyncio.gather(
            cluster.request(old, write_of(b"from the cut-off side"), 10),
            cluster.request(old, read_of(codec.ReadLevel.LINEARIZABLE), 10),
            cluster.request(old, read_of(codec.ReadLevel.LOCAL), 10),
        )
        assert isinstance(write, codec.Failure)
        assert write.code in ("outcome_unknown", "not_leader", "no_leader")
        assert isinstance(linearizable, codec.Failure)
        assert isinstance(local, codec.Answer)
        assert value_in(local) == b"before"
        assert await cluster.leader(other_than=old) != old
        # The client fails over to the majority, where every node serves linearizable reads.
        await client.put(b"k", b"after")
        for name in others:
            response = await cluster.request(name, read_of(codec.ReadLevel.LINEARIZABLE), 10)
            assert isinstance(response, codec.Answer)
            assert value_in(response) == b"after"

        async def stepped_down() -> bool:
            status = await cluster.status(old)
            return status is not None and status.role != "leader"

        await until(stepped_down, PATIENCE_S, "the isolated leader to step down")
        refused = await cluster.request(old, write_of(b"from the cut-off side again"), 10)
        assert isinstance(refused, codec.Failure)
        assert refused.code in ("not_leader", "no_leader")
        await cluster.network.heal()
        await cluster.converged()
        async with kvstore.connect(cluster.nodes[old].client_address, timeout_s=10) as returned:
            record = await returned.get(b"k")
            assert record is not None
            assert record.value == b"after"


async def test_a_node_that_returns_from_a_partition_does_not_disturb_the_leader(tmp_path: Path) -> None:
    async with ProxiedCluster(tmp_path) as cluster, cluster.client() as client:
        leader = await cluster.leader()
        follower = next(name for name in cluster.nodes if name != leader)
        before = await cluster.status(leader)
        assert before is not None
        await cluster.network.cut(HOLD, [follower], [name for name in cluster.nodes if name != follower])

        async def alone() -> bool:
            status = await cluster.status(follower)
            return status is not None and not any(peer.connected for peer in status.peers)

        await until(alone, PATIENCE_S, "the follower to lose its peer connections")
        await client.put(b"k", b"v")
        await cluster.network.heal()
        await cluster.converged()
        after = await cluster.status(leader)
        assert after is not None
        assert (after.role, after.term) == ("leader", before.term)


@pytest.mark.slow
async def test_one_way_cuts_and_half_open_connections_lose_nothing(tmp_path: Path) -> None:
    faults = plan((BlockLeaderOutbound, 1.5), (BlockLeaderInbound, 2.5), (FollowerOneWay, 1.5), (HalfOpen, 2.5))
    campaign = Chaos(Options(), tmp_path, plan=faults)
    await campaign.run()
    assert not campaign.violations
    assert len(campaign.spans) == len(faults)
