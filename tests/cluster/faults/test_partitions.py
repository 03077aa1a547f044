from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol import codec
from tests.campaigns.chaos.campaign import Chaos, Options
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.faults import BlockLeaderInbound, BlockLeaderOutbound, FollowerOneWay, HalfOpen
from tests.campaigns.chaos.proxy import HOLD
from tests.campaigns.chaos.schedule import plan
from tests.cluster.frames import decode_value, read_frame, write_frame


async def test_isolated_leader_acknowledges_nothing_and_majority_continues(tmp_path: Path) -> None:
    async with ProxiedCluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"before")
        await cluster.converged()
        old_leader = await cluster.leader()
        others = [name for name in cluster.nodes if name != old_leader]
        await cluster.network.cut(HOLD, [old_leader], others)
        # The isolated leader may accept the write with an unknown outcome, but it must neither acknowledge it nor serve
        # a linearizable read.
        write, linearizable, local = await asyncio.gather(
            cluster.request(old_leader, write_frame(b"from the cut-off side"), 10),
            cluster.request(old_leader, read_frame(codec.ReadLevel.LINEARIZABLE), 10),
            cluster.request(old_leader, read_frame(codec.ReadLevel.LOCAL), 10),
        )
        assert isinstance(write, codec.Failure)
        assert write.code in ("outcome_unknown", "not_leader", "no_leader")
        assert isinstance(linearizable, codec.Failure)
        assert isinstance(local, codec.Answer)
        assert decode_value(local) == b"before"
        assert await cluster.leader(other_than=old_leader) != old_leader
        # The client fails over to the majority, where every node serves linearizable reads.
        await client.put(b"k", b"after")
        for name in others:
            response = await cluster.request(name, read_frame(codec.ReadLevel.LINEARIZABLE), 10)
            assert isinstance(response, codec.Answer)
            assert decode_value(response) == b"after"

        async def has_stepped_down() -> bool:
            status = await cluster.status(old_leader)
            return status is not None and status.role != "leader"

        await until(has_stepped_down, PATIENCE_S, "the isolated leader to step down")
        rejection = await cluster.request(old_leader, write_frame(b"from the cut-off side again"), 10)
        assert isinstance(rejection, codec.Failure)
        assert rejection.code in ("not_leader", "no_leader")
        await cluster.network.heal()
        await cluster.converged()
        async with kvstore.connect(cluster.nodes[old_leader].client_address, timeout_s=10) as direct_client:
            record = await direct_client.get(b"k")
            assert record is not None
            assert record.value == b"after"


async def test_rejoining_follower_does_not_disrupt_leader(tmp_path: Path) -> None:
    async with ProxiedCluster(tmp_path) as cluster, cluster.client() as client:
        leader = await cluster.leader()
        follower = next(name for name in cluster.nodes if name != leader)
        before = await cluster.status(leader)
        assert before is not None
        await cluster.network.cut(HOLD, [follower], [name for name in cluster.nodes if name != follower])

        async def is_isolated() -> bool:
            status = await cluster.status(follower)
            return status is not None and not any(peer.connected for peer in status.peers)

        await until(is_isolated, PATIENCE_S, "the follower to lose its peer connections")
        await client.put(b"k", b"v")
        await cluster.network.heal()
        await cluster.converged()
        after = await cluster.status(leader)
        assert after is not None
        assert (after.role, after.term) == ("leader", before.term)


@pytest.mark.slow
async def test_one_way_partitions_and_half_open_connections_lose_no_writes(tmp_path: Path) -> None:
    faults = plan((BlockLeaderOutbound, 1.5), (BlockLeaderInbound, 2.5), (FollowerOneWay, 1.5), (HalfOpen, 2.5))
    campaign = Chaos(Options(), tmp_path, plan=faults)
    await campaign.run()
    assert not campaign.violations
    assert len(campaign.spans) == len(faults)
