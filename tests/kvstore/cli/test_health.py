"""`kvstore health` fails if a node leads a cluster of its own, although writes commit."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.cli import cluster
from kvstore.protocol.errors import Unavailable
from kvstore.protocol.model import Member, NodeStatus

N1, N2, N3 = MEMBERS = tuple(Member(f"n{n}", f"h:1{n}", f"h:2{n}", f"id{n}", True) for n in (1, 2, 3))
LEADER = NodeStatus("n2", "c", "leader", "n2", "h:22", 2, 9, 9, 9, 9, 5, MEMBERS, (), node_id="id2")
FOLLOWER = replace(LEADER, name="n3", role="follower", node_id="id3")
DEPOSED = replace(LEADER, name="n1", leader="n1", leader_client_address="h:21", node_id="id1")
ALONE = replace(DEPOSED, members=(N1,))
SELF_ELECTED = replace(ALONE, node_id="the replacement's")
REPLACED_N2 = replace(LEADER, leader_client_address="old:22", members=(replace(N2, client_address="old:22"),))
REPLAYING = replace(FOLLOWER, role="learner", leader="n1", leader_client_address="old:21")


def client_with(endpoints: dict[str, NodeStatus]) -> Any:
    """Return a client that can reach only these addresses, and prefers the first."""

    async def status(address: str = next(iter(endpoints)), **_options: Any) -> NodeStatus:
        if address not in endpoints:
            raise Unavailable(f"cannot reach {address}")
        return endpoints[address]

    links = [SimpleNamespace(address=address, rejection=None) for address in endpoints]
    state = SimpleNamespace(pool=SimpleNamespace(configured_links=lambda: links))
    return SimpleNamespace(status=status, _submitter=SimpleNamespace(loop_state=lambda: state))


@pytest.mark.parametrize(
    ("endpoints", "false_leader"),
    [
        ({"h:21": SELF_ELECTED}, "n1 at h:21"),
        ({"h:22": LEADER, "h:21": SELF_ELECTED}, "n1 at h:21"),
        ({"h:22": LEADER, "h:21": ALONE}, "n1 at h:21"),
        ({"h:21": ALONE, "h:23": FOLLOWER}, "n1 at h:21"),
        ({"h:22": LEADER, "old:22": REPLACED_N2}, "n2 at old:22"),
        ({"h:22": replace(LEADER, members=(N2,)), "h:21": SELF_ELECTED}, "n1 at h:21"),
        ({"h:22": replace(LEADER, members=(N2,)), "h:21": ALONE}, "n2 at h:22 or n1 at h:21"),
        ({"h:22": LEADER, "h:21": DEPOSED}, ""),  # it steps down within an election timeout
        ({"h:21": ALONE, "h:23": REPLAYING}, ""),
        ({"tunnel:1": ALONE}, ""),
    ],
)
async def test_only_a_leader_of_its_own_cluster_is_reported(
    endpoints: dict[str, NodeStatus], false_leader: str
) -> None:
    _, problem = await cluster._survey(client_with(endpoints), 0.01)
    assert problem.partition(" leads a cluster of its own")[0] == false_leader
