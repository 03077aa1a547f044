"""Starts a simulated cluster, and adds, promotes and removes its members."""

from __future__ import annotations

from kvstore.protocol.model import Member
from kvstore.raft.node import RaftNode
from tests.kvstore.raft.cluster import Cluster, cluster_led_by
from tests.kvstore.raft.fixtures import Outcome


def start_cluster() -> tuple[Cluster, RaftNode]:
    """Start a, b and c with a as the leader, and wait until their node ids are recorded."""
    cluster, leader = cluster_led_by("a")
    cluster.until(lambda: all(member.node_id for node in cluster.nodes.values() for member in node.members))
    cluster.commit(*range(30))
    return cluster, leader


def add_learner(cluster: Cluster, leader: RaftNode, host: str) -> None:
    node = cluster.nodes[host]
    outcome = Outcome()
    leader.changes.add_learner(Member(node.config.name, f"{host}:1", "", node.node_id, False), outcome)
    cluster.wait(outcome)
    assert outcome.error is None


def promote(cluster: Cluster, leader: RaftNode, name: str) -> None:
    outcome = Outcome()
    leader.changes.promote(name, outcome)
    cluster.wait(outcome)
    assert outcome.error is None


def remove(cluster: Cluster, leader: RaftNode, name: str) -> None:
    outcome = Outcome()
    leader.changes.remove(name, outcome)
    cluster.wait(outcome)
    assert outcome.error is None


def has_caught_up(node: RaftNode, leader: RaftNode) -> bool:
    """Return whether the node has caught up, and the leader knows it."""
    applied = leader.machine.applied_index
    return node.machine.applied_index == applied == leader.match_index(node.config.name)
