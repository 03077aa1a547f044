"""`kvstore health` fails if a node leads a cluster of its own, although writes commit."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.cli import cluster
from kvstore.protocol.errors import Unavailable
from kvstore.protocol.model import Member, NodeStatus

N1, N2, N3 = MEMBERS = tuple(Member(f"n{n}", f"h:1{n}", f"h:2{n}", f"id{n}", True) for n in (1, 2, 3))
LEADER = NodeStatus("n2", "c", "leader", "n2", N2.client_address, 2, 9, 9, 9, 9, 5, MEMBERS, (), node_id=N2.node_id)
FOLLOWER = replace(LEADER, name="n3", role="follower", node_id=N3.node_id)
DEPOSED = replace(LEADER, name="n1", leader="n1", leader_client_address=N1.client_address, node_id=N1.node_id)
ROLLED_BACK = replace(DEPOSED, members=(N1,))
SELF_ELECTED = replace(ROLLED_BACK, node_id="the replacement's")


class FakeClient:
    """Connects to `first`, and can also reach the `others` at their addresses."""

    def __init__(self, first: NodeStatus, *others: NodeStatus) -> None:
        self._statuses = {"": first} | {f"h:2{status.name[1]}": status for status in others}

    async def status(self, address: str = "", **_options: Any) -> NodeStatus:
        if address not in self._statuses:
            raise Unavailable(f"cannot reach {address}")
        return self._statuses[address]

    async def get(self, _key: bytes, **_options: Any) -> None:
        return None


@pytest.mark.parametrize(
    ("client", "reason"),
    [
        (FakeClient(SELF_ELECTED, SELF_ELECTED), "the leader is not a member of its own cluster: n1 responds with"),
        (FakeClient(LEADER, SELF_ELECTED, LEADER, FOLLOWER), ""),  # the other two are a majority
        (FakeClient(LEADER, ROLLED_BACK, LEADER, FOLLOWER), "there are 2 leaders, and n1 acts as the only voter"),
        (FakeClient(LEADER, DEPOSED, LEADER, FOLLOWER), ""),  # it steps down within an election timeout
        (FakeClient(ROLLED_BACK, ROLLED_BACK), ""),  # like any single node
        (FakeClient(LEADER), ""),  # through a tunnel, no member's own address is reachable
    ],
)
async def test_health_fails_only_for_a_split_cluster(client: Any, reason: str) -> None:
    nodes = await cluster._fetch_statuses(client, 0.01)
    actual = await cluster._unavailable_reason(client, nodes)
    assert (actual.startswith(reason), bool(actual)) == (True, bool(reason)), actual
