"""Faults 7, 17 and 18 of pysyncobj 0.3.17: cluster membership.

The `stock` tests reproduce each fault in the unmodified engine, and the `ours` tests verify the fix.
"""

from __future__ import annotations

import pytest
from pysyncobj.node import Node, TCPNode

from kvstore.protocol.model import Member
from kvstore.raft.wire.messages import AppendReply, PreVote, PreVoteReply, RequestVote, VoteReply
from tests.kvstore.raft.cluster import Cluster, ScriptedPeer, cluster_led_by, three_node_cluster
from tests.kvstore.raft.fixtures import NOOP, LoneNode, Outcome, append, configuration, data
from tests.support.fakes.stock_engine import NOOP as STOCK_NOOP
from tests.support.fakes.stock_engine import StockEngine, membership_change


def new_learner(name: str) -> Member:
    return Member(name, f"{name}:1", "", f"id-{name}", False)


# --- 7: concurrent changes --------------------------------------------------------------------------------------------


def test_fault_07_stock_accepts_concurrent_membership_changes() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(2)
    stock.poke("raftLastApplied", stock.peek("noopIDx"))
    for name in "def":
        assert stock.peek("changeCluster")(["add", name, Node(name)])
    assert {node.id for node in stock.otherNodes} == set("bcdef")


def test_fault_07_ours_accepts_one_change_at_a_time() -> None:
    cluster = three_node_cluster()
    leader = cluster.elect()
    cluster.time.advance(1.0)  # wait for the node ids to be recorded
    responses = [Outcome(), Outcome(), Outcome()]
    for name, response in zip("def", responses, strict=True):
        leader.changes.add_learner(new_learner(name), response)
    assert [response.error and response.error.code for response in responses] == [
        None,
        "membership_busy",
        "membership_busy",
    ]
    cluster.wait(responses[0])
    assert responses[0].is_ok
    retry = Outcome()
    leader.changes.add_learner(new_learner("e"), retry)
    cluster.wait(retry)
    assert retry.is_ok
    assert [member.name for member in leader.members] == ["a", "b", "c", "d", "e"]


def test_fault_07_stock_leader_cannot_leave() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(2)
    stock.poke("raftLastApplied", stock.peek("noopIDx"))
    assert not stock.peek("changeCluster")(["rem", "a", Node("a")])


def test_fault_07_ours_leader_transfers_leadership_and_leaves() -> None:
    cluster, old_leader = cluster_led_by("a")
    cluster.time.advance(1.0)
    rejected = Outcome()
    transfer = Outcome()
    removal = Outcome()
    old_leader.changes.remove("a", rejected)
    assert rejected.error is not None
    assert rejected.error.code == "cannot_remove_leader"
    old_leader.transfer("", transfer)
    cluster.wait(transfer)
    leader = cluster.elect()
    cluster.time.advance(1.0)
    leader.changes.remove("a", removal)
    cluster.wait(removal)
    assert removal.is_ok
    assert [member.name for member in leader.members] == ["b", "c"]
    # The node learns of its removal when it next campaigns.
    cluster.until(lambda: old_leader.failure is not None)
    assert old_leader.failure is not None
    assert old_leader.failure.code == "removed_from_cluster"
    assert old_leader.status().role == "removed"
    assert cluster.leader is leader


# --- 17: members after a restart --------------------------------------------------------------------------------------


def test_fault_17_stock_ignores_logged_members_and_wins_with_minority() -> None:
    stock = StockEngine("b", "ac")  # the initial members; the log entries below add d and e
    for index, entry in enumerate([membership_change("add", "d"), membership_change("add", "e"), STOCK_NOOP], 2):
        stock.log.add(entry, index, 1)
    stock.poke("raftCurrentTerm", 1)
    stock.campaign()
    stock.receive("c", type="response_vote", term=2)
    assert stock._isLeader()
    assert {node.id for node in stock.otherNodes} == set("ac")


def test_fault_17_ours_needs_majority_of_logged_members() -> None:
    cluster = Cluster()
    entries = [
        (NOOP, 1, 0),
        (configuration("abcd").entry(), 2, 1),
        (configuration("abcde").entry(), 3, 1),
        (data("x"), 4, 1),
    ]
    cluster.prepare_log("b", entries)
    (node,) = cluster.start("b")
    assert [member.name for member in node.members] == list("abcde")
    peers = [ScriptedPeer(cluster, name, "b") for name in "cd"]
    c, d = peers
    assert node.machine.applied_index == 1  # the node does not know whether these entries are committed
    cluster.until(lambda: all(peer.received_messages(PreVote) for peer in peers))
    c.send("b", PreVoteReply(1, 2, True))
    cluster.time.advance(0.01)
    assert node.term == 1
    d.send("b", PreVoteReply(1, 2, True))
    cluster.until(lambda: all(peer.received_messages(RequestVote) for peer in peers))
    c.send("b", VoteReply(2))
    cluster.time.advance(0.01)
    assert not node.is_leader
    d.send("b", VoteReply(2))
    cluster.until(lambda: node.is_leader)


def test_fault_17_stock_undoes_removal_by_applying_older_addition() -> None:
    stock = StockEngine("b", "ac")
    entries = [(membership_change("add", "d"), 2, 1), (membership_change("rem", "d"), 3, 1)]
    stock.append("a", 1, (1, 0), *entries, commit_index=2)
    assert {node.id for node in stock.otherNodes} == set("ac")
    stock.tick()
    assert stock.raftLastApplied == 2
    assert {node.id for node in stock.otherNodes} == set("acd")  # although the removal is in its log


def test_fault_17_ours_uses_newest_configuration_in_log() -> None:
    cluster = Cluster()
    (node,) = cluster.start("b")
    leader = ScriptedPeer(cluster, "a", "b")
    entries = [(1, configuration("abcd").entry()), (1, configuration("abc").entry())]
    leader.request("b", append(1, (1, 0), *entries, commit=2), AppendReply)
    assert node.machine.applied_index == 2
    assert [member.name for member in node.members] == list("abc")
    # Truncating the newest configuration restores the previous one.
    leader.request("b", append(2, (2, 1), (2, data("x")), commit=2), AppendReply)
    assert [member.name for member in node.members] == list("abcd")


def test_fault_17_ours_reads_members_from_state_if_log_has_none() -> None:
    cluster = three_node_cluster()
    leader = cluster.elect()
    cluster.time.advance(1.0)
    added = Outcome()
    leader.changes.add_learner(new_learner("d"), added)
    cluster.wait(added)
    cluster.commit("x")
    machine = cluster.machine("b")
    machine.flush()
    cluster.wal("b").reset(machine.applied_index, machine.applied_term)  # as after a snapshot
    cluster.wal("b").sync()
    cluster.crash("b")
    (node,) = cluster.start("b")
    assert cluster.wal("b").first_index == cluster.wal("b").last_index
    assert [member.name for member in node.members] == list("abcd")


# --- 18: non-members and names ----------------------------------------------------------------------------------------


def test_fault_18_stock_raises_on_ack_from_removed_member() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(1)
    removed = stock.node("b")
    stock.peek("doChangeCluster")(["rem", "b", removed])
    message = {"type": "next_node_idx", "next_node_idx": 3, "reset": False, "success": True}
    for _ in range(2):
        with pytest.raises(KeyError):
            stock.peek("onMessageReceived")(removed, message)


def test_fault_18_stock_raises_on_every_tick_after_promotion() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(1)
    new_node = Node("d")
    stock.peek("onReadonlyNodeConnected")(new_node)
    stock.poke("raftLastApplied", stock.peek("noopIDx"))
    assert stock.peek("changeCluster")(["add", "d", Node("d")])
    stock.fill(3, 1)
    stock.peek("onReadonlyNodeDisconnected")(new_node)  # to reconnect as a voter
    for _ in range(2):
        with pytest.raises(KeyError):
            stock.tick()


def test_fault_18_ours_ignores_acks_from_non_members() -> None:
    node = LoneNode("a")
    node.make_leader()
    node.propose(data("x"))
    node.set_members(configuration("ac"))
    node.receive("b", AppendReply(1, 4, True))
    node.receive("b", AppendReply(1, 2, False))
    node.engine.tick()
    assert node.guard.dropped["not_a_member"] == 2
    assert node.engine.commit_index == 1


def test_fault_18_ours_promotes_learner_under_its_own_name() -> None:
    cluster = three_node_cluster()
    leader = cluster.elect()
    cluster.time.advance(1.0)
    (new_node,) = cluster.start("d", members=configuration("abc", "d"))
    added = Outcome()
    promoted = Outcome()
    leader.changes.add_learner(Member("d", "d:1", "", new_node.node_id, False), added)
    cluster.wait(added)
    assert added.is_ok
    cluster.until(lambda: new_node.machine.applied_index == leader.machine.applied_index == leader.match_index("d"))
    assert new_node.status().role == "learner"
    leader.changes.promote("d", promoted)
    cluster.wait(promoted)
    assert promoted.is_ok
    cluster.commit("x")
    assert new_node.status().role == "follower"
    assert cluster.machine("d").payloads == [b"x"]
    assert {member.name for member in leader.members if member.voter} == set("abcd")


def test_fault_18_stock_does_not_accept_plain_names() -> None:
    with pytest.raises(ValueError):
        TCPNode("n2")


def test_fault_18_ours_accepts_plain_names() -> None:
    node = LoneNode("n1", voters=["n1", "n2", "a-longer.name"])
    node.make_leader()
    assert node.engine.next_index("a-longer.name") > 1
