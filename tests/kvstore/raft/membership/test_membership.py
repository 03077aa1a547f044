"""Adding, removing and replacing members while some nodes are down or partitioned."""

from __future__ import annotations

from kvstore.raft.node import RaftNode
from tests.kvstore.raft.fixtures import Outcome, configuration
from tests.kvstore.raft.membership.changes import add_learner, has_caught_up, promote, remove, start_cluster


def connected_ids(node: RaftNode) -> set[str]:
    """Return the node ids of all connected peers, inbound and outbound."""
    return {connection.peer_identity.node_id for connection in node.peers.transport._connections if connection.is_open}


def test_replacement_with_same_name_does_not_inherit_match_index() -> None:
    """Otherwise the leader would count entries on the lost disk as replicated, and never resend them."""
    cluster, leader = start_cluster()
    term = leader.term
    assert leader.match_index("b") == leader.status().last_index
    cluster.crash("b")
    remove(cluster, leader, "b")
    (replacement,) = cluster.start("b2", members=configuration("ac"), member_name="b")
    cluster.until(lambda: not leader.peers.transport.connected("b"))
    add_learner(cluster, leader, "b2")
    assert leader.match_index("b") <= replacement.status().last_index
    cluster.until(lambda: has_caught_up(replacement, leader))
    promote(cluster, leader, "b")
    cluster.crash("c")
    response = cluster.propose(leader, "with the replacement alone")
    cluster.wait(response)
    assert response.is_ok
    assert (leader.term, leader.is_leader) == (term, True)
    cluster.until(lambda: has_caught_up(replacement, leader))
    assert cluster.machine("b2").payloads == cluster.machine("a").payloads


def test_replaced_node_cannot_vote_over_its_old_connections() -> None:
    """The old b ignores its removal and stays connected to c.

    If c counted its vote as the successor's, c could be elected while a still has a quorum with the successor.
    """
    cluster, leader = start_cluster()
    follower = cluster.nodes["c"]
    old_node = cluster.nodes["b"]
    (successor,) = cluster.start("b2", members=configuration("ac"), member_name="b")
    for host, other_host in (("b2", "b"), ("b2", "c"), ("a", "b")):
        cluster.network.cut(host, other_host)
    assert old_node.node_id in connected_ids(follower)
    old_node.peers.transport.on_refused = lambda _peer, _code: None
    remove(cluster, leader, "b")
    add_learner(cluster, leader, "b2")
    cluster.until(lambda: has_caught_up(successor, leader))
    promote(cluster, leader, "b")
    cluster.until(lambda: has_caught_up(follower, leader))
    assert old_node.failure is None
    assert old_node.node_id not in connected_ids(follower)
    cluster.network.cut("a", "c")
    for _ in range(40):
        cluster.time.advance(0.1)
        assert not follower.is_leader
    response = cluster.propose(leader, "with the successor")
    cluster.wait(response)
    assert response.is_ok


def test_new_leader_counts_only_responsive_members_as_alive() -> None:
    """b is unresponsive but its connections stay open, so removing a would lose the quorum."""
    cluster, leader = start_cluster()
    cluster.isolate("b")
    transfer = Outcome()
    removal = Outcome()
    leader.transfer("c", transfer)
    cluster.wait(transfer)
    successor = cluster.nodes["c"]
    cluster.until(lambda: successor.accepting and successor.committed == successor.status().last_index)
    assert successor.peers.transport.connected("b")
    successor.changes.remove("a", removal)
    cluster.wait(removal)
    assert removal.error is not None
    assert removal.error.code == "membership_busy", "a new leader should wait to hear from all members"
    cluster.time.advance(2.0)
    removal = Outcome()
    successor.changes.remove("a", removal)
    cluster.wait(removal)
    assert removal.error is not None
    assert removal.error.code == "would_lose_quorum"


def test_learner_removed_during_partition_learns_of_removal() -> None:
    cluster, leader = start_cluster()
    (learner,) = cluster.start("d")
    add_learner(cluster, leader, "d")
    cluster.until(lambda: has_caught_up(learner, leader) and learner.status().role == "learner")
    cluster.isolate("d")
    remove(cluster, leader, "d")
    cluster.time.advance(5.0)
    assert learner.failure is None
    cluster.network.heal()
    cluster.until(lambda: learner.failure is not None, within_s=60.0)
    assert learner.status().role == "removed"
    assert cluster.leader is leader


def test_member_removed_and_readded_during_partition_keeps_running() -> None:
    """Its log contains both changes, and it must not stop when it applies the removal."""
    cluster, leader = start_cluster()
    isolated_node = cluster.nodes["b"]
    cluster.isolate("b")
    remove(cluster, leader, "b")
    add_learner(cluster, leader, "b")
    cluster.network.heal()
    cluster.until(lambda: has_caught_up(isolated_node, leader) or isolated_node.failure is not None, within_s=30.0)
    assert isolated_node.failure is None
    assert isolated_node.status().role == "learner"


def test_node_replicates_to_members_added_after_snapshot_install() -> None:
    """Installing a snapshot creates a new engine, which initially knows only the connections to current members."""
    cluster, leader = start_cluster()
    cluster.crash_and_compact_others("c")
    (new_node,) = cluster.start("d")
    cluster.network.cut("a", "c")
    (restored_node,) = cluster.start("c")
    cluster.network.heal()
    cluster.until(lambda: has_caught_up(restored_node, leader) and restored_node.leader == "a", within_s=30.0)
    assert cluster.has_logged("c", "installing a snapshot")
    transfer = Outcome()
    leader.transfer("c", transfer)
    cluster.wait(transfer)
    assert transfer.is_ok
    cluster.until(lambda: restored_node.is_leader and restored_node.machine.applied_term == restored_node.term)
    add_learner(cluster, restored_node, "d")
    cluster.until(lambda: has_caught_up(new_node, restored_node))
    assert cluster.machine("d").payloads == cluster.machine("a").payloads
