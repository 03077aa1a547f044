"""A lagging node reports its lag, and `kvstore health` and `kvstore status` do not count it as healthy."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest
from msgspec.structs import replace

from kvstore.cli import cluster as commands
from kvstore.protocol.model import Member, NodeStatus
from kvstore.raft.health.lag import LAG_MAX_S, LATE_PROBES_MAX, PROBE_INTERVAL_S
from kvstore.raft.node import RaftNode
from kvstore.raft.wire.messages import AppendEntries, AppendReply, ReadReply
from kvstore.server.telemetry.http import HttpListener
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer
from tests.kvstore.raft.fixtures import Outcome

MEMBERS = tuple(Member(name, f"{name}:1", f"{name}:2", "", True) for name in ("n1", "n2", "n3"))
HEALTHY_STATUS = NodeStatus("n1", "c", "follower", "n1", "n1:2", 1, 15_007, 15_007, 15_007, 15_007, 1, MEMBERS, ())
LAGGING_STATUS = replace(HEALTHY_STATUS, commit_index=6, applied_index=6, last_index=6)


ALARM_AFTER_S = LAG_MAX_S + LATE_PROBES_MAX * (PROBE_INTERVAL_S + 0.1)  # a probe waits for the next heartbeat


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.start(*"abc")
    cluster.make_leader("a")
    cluster.time.advance(1.0)
    return cluster


def write_steadily(cluster: Cluster, for_s: float) -> None:
    """Write 100 kB a second."""
    for _ in range(round(for_s * 10)):
        cluster.propose(cluster.nodes["a"], "x" * 10_000)
        cluster.time.advance(0.1)


def read(node: RaftNode) -> Outcome:
    outcome = Outcome()
    node.read_index(outcome)
    return outcome


def test_follower_on_a_slow_link_rejects_reads_raises_an_alarm_and_recovers(cluster: Cluster) -> None:
    node = cluster.nodes["c"]
    cluster.network.set_link("a", "c", bytes_per_s=50_000)
    write_steadily(cluster, 7.0)
    assert node.leader == "a"
    assert "last up to date" in node.status().behind
    assert read(node).error.code == "unavailable"
    assert node.status().alarms == ()
    write_steadily(cluster, ALARM_AFTER_S)
    assert node.status().alarms == ("follower_too_slow:c",)
    assert not cluster.nodes["b"].status().behind

    cluster.until(lambda: not node.status().behind, within_s=60.0)
    assert node.machine.applied_index == cluster.nodes["a"].machine.applied_index
    assert node.status().alarms == ()


@pytest.mark.parametrize(("latency_s", "links"), [(0.5, ["ac"]), (0.1, ["ab", "ba", "ac", "ca", "bc", "cb"])])
def test_distant_nodes_are_not_behind(cluster: Cluster, latency_s: float, links: list[str]) -> None:
    for source, target in links:
        cluster.network.set_link(source, target, latency_s=latency_s)
    for _ in range(100):
        write_steadily(cluster, 0.1)
        assert [node.lag_error() for node in cluster.nodes.values()] == [None] * 3


def test_idle_cluster_stays_up_to_date_without_writing(cluster: Cluster) -> None:
    last_index = cluster.wal("a").last_index
    cluster.time.advance(3 * LAG_MAX_S)
    assert {(node.status().behind, node.status().last_index) for node in cluster.nodes.values()} == {("", last_index)}


def test_rare_heartbeats_do_not_look_like_lag() -> None:
    cluster = Cluster()
    cluster.timeout_factor = 50
    cluster.start(*"abc")
    cluster.elect(within_s=500.0)
    for _ in range(20):
        cluster.time.advance(1.0)
        assert [node.lag_error() for node in cluster.nodes.values()] == [None] * 3


def test_lost_quorum_is_not_blamed_on_the_survivor(cluster: Cluster) -> None:
    node = cluster.nodes["c"]
    cluster.crash("a")
    cluster.crash("b")
    cluster.time.advance(LAG_MAX_S / 2)
    assert node.lag_error() is None
    cluster.time.advance(ALARM_AFTER_S)
    assert node.lag_error().code == "no_leader"
    assert (node.status().behind, node.status().alarms) == ("", ())
    cluster.start("a", "b")
    cluster.elect()
    cluster.until(lambda: node.lag_error() is None, within_s=0.1)


def test_follower_that_cannot_catch_up_is_not_ready_and_fails_waiting_reads() -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    outcome = Outcome()
    leader.request("b", AppendEntries(1, 1, 1, 0, ()), AppendReply)
    assert node.status().behind == "it has not caught up since it started"
    node.read_index(outcome)
    cluster.time.advance(0.05)
    leader.send("b", ReadReply(1, node._driver.reads._request_id, 500))
    cluster.time.advance(LAG_MAX_S / 2)
    assert not outcome.is_done
    cluster.until(lambda: outcome.is_done, within_s=LAG_MAX_S)
    assert outcome.error.code == "no_leader"


def test_node_that_is_behind_is_not_ready() -> None:
    class Node:
        reporter = property(lambda self: self)

        def unavailable_reason(self) -> str:
            return ""

        def certificate_expires_in_s(self) -> None:
            return None

        def status(self) -> NodeStatus:
            return replace(LAGGING_STATUS, behind="it is 15001 entries behind")

    listener = HttpListener.__new__(HttpListener)
    listener._node = cast(Any, Node())
    assert listener.not_ready_reason() == "it is 15001 entries behind"


class FakeClient:
    """A client that returns `third` as the status of n3, which is also its default node."""

    def __init__(self, third: NodeStatus, members: tuple[Member, ...] = MEMBERS) -> None:
        self.third = replace(third, name="n3")
        self.members = members

    async def status(self, address: str = "", **_options: object) -> NodeStatus:
        await asyncio.sleep(0)
        return (
            self.third if address in ("", "n3:2") else replace(HEALTHY_STATUS, name=address[:2], members=self.members)
        )


@pytest.mark.parametrize(
    ("client", "expected"),
    [
        (FakeClient(HEALTHY_STATUS), "3 of 3 voters responding"),
        (FakeClient(LAGGING_STATUS), "2 of 3 voters responding and up to date; n3: it is 15001 entries behind"),
        (
            FakeClient(replace(LAGGING_STATUS, members=MEMBERS[:1])),
            "2 of 3 voters responding and up to date; n3: it is 15001",
        ),
        (
            FakeClient(replace(HEALTHY_STATUS, storage_error="full")),
            "2 of 3 voters responding and up to date; n3: full",
        ),
        (
            FakeClient(replace(HEALTHY_STATUS, leader="")),
            "2 of 3 voters responding and up to date; n3: it has no known leader",
        ),
        (
            FakeClient(HEALTHY_STATUS, (*MEMBERS[:2], replace(MEMBERS[2], client_address=""))),
            "2 of 3 voters responding (unreachable: n3)",
        ),
        (
            FakeClient(LAGGING_STATUS, (*MEMBERS[:2], replace(MEMBERS[2], voter=False))),
            "2 of 2 voters responding; learner n3: it is",
        ),
    ],
)
async def test_health_counts_only_responsive_up_to_date_voters(client: FakeClient, expected: str) -> None:
    assert commands._summarize_members(await commands._fetch_statuses(cast(Any, client), 0.01)).startswith(expected)
