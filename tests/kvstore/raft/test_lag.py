"""A lagging node reports its lag, and `kvstore health` and `kvstore status` do not count it as healthy."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest
from msgspec.structs import replace

from kvstore.cli import cluster as commands
from kvstore.protocol.model import Member, NodeStatus
from kvstore.raft.lag import LAG_ENTRIES_MAX, LAG_MAX_S, LagTracker
from kvstore.raft.wire.messages import AppendEntries, AppendReply, ReadAck, ReadProbe
from kvstore.server.telemetry.http import HttpListener
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer
from tests.kvstore.raft.fixtures import data

MEMBERS = tuple(Member(name, f"{name}:1", f"{name}:2", "", True) for name in ("n1", "n2", "n3"))
HEALTHY_STATUS = NodeStatus("n1", "c", "follower", "n1", "n1:2", 1, 15_007, 15_007, 15_007, 15_007, 1, MEMBERS, ())
LAGGING_STATUS = replace(HEALTHY_STATUS, commit_index=6, applied_index=6, last_index=6)


def test_follower_reports_how_far_behind_it_is() -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    leader.request("b", AppendEntries(1, 500, 500, 1, ()), AppendReply)
    assert node.status().behind == "it is 499 entries behind"
    leader.request("b", ReadProbe(1, 0), ReadAck)
    assert "snapshot" in node.status().behind
    leader.request("b", AppendEntries(1, 500, 1, 0, ((1, data("x")),) * 499), AppendReply)
    cluster.until(lambda: not node.status().behind, within_s=0.1)


def test_lag_is_reported_only_if_large_or_persistent() -> None:
    lag = LagTracker()
    lag.on_append(20, applied=10, last_contact_at=100.0)
    assert not lag.describe(10, 10, 101.0)
    lag.on_append(30, applied=15, last_contact_at=104.0)
    assert lag.describe(15, 15, 101.0 + LAG_MAX_S) == "it is 15 entries behind"
    assert not lag.describe(20, 20, 101.0 + LAG_MAX_S)
    assert lag.describe(21 + LAG_ENTRIES_MAX, 20, 101.0)


def test_node_that_is_behind_is_not_ready() -> None:
    class Node:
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
