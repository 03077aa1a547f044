"""Faults 12, 13 and 19 of pysyncobj 0.3.17: elections and leadership transfers.

The `stock` tests reproduce each fault in the unmodified engine, and the `ours` tests verify the fix.
"""

from __future__ import annotations

import pysyncobj.syncobj
import pytest
from pysyncobj.config import FAIL_REASON

from kvstore.raft.wire.messages import PreVote, RequestVote, VoteReply
from tests.kvstore.raft.cluster import cluster_led_by, three_node_cluster
from tests.kvstore.raft.fixtures import ELECTION_MAX_S, LoneNode, ManualClock, Outcome
from tests.support.fakes.stock_engine import StockEngine


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    clock = ManualClock(1000.0)
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", clock.monotonic)
    return clock


# --- 12: a rejoining node deposes a healthy leader --------------------------------------------------------------------


def test_fault_12_stock_leader_is_deposed_by_rejoining_node(clock: ManualClock) -> None:
    rejoining_node = StockEngine("c", "ab")
    leader = StockEngine("a", "bc")
    leader.make_leader(1)
    leader.fill(20, 1)
    rejoining_node.connect()  # it is unaware that its messages are being dropped
    for _ in range(10):
        clock.now_s += 10.0
        rejoining_node.tick()
    assert rejoining_node.raftCurrentTerm == 10
    request = rejoining_node.sent_messages("request_vote")[-1]
    leader.receive("c", **request)
    assert not leader._isLeader()
    assert leader.raftCurrentTerm == 10
    assert leader.sent_messages("response_vote") == []  # the rejoining node cannot even win


def test_fault_12_ours_keeps_its_leader_and_its_term() -> None:
    cluster = three_node_cluster()
    leader = cluster.elect()
    term = leader.term
    isolated_node = cluster.followers()[0]
    cluster.isolate(isolated_node.config.name)
    cluster.time.advance(30.0)
    assert isolated_node.term == term
    cluster.propose(leader, "meanwhile")
    cluster.network.heal()
    cluster.time.advance(10.0)
    assert cluster.leader is leader
    assert [node.term for node in cluster.nodes.values()] == [term] * 3
    assert cluster.machine(isolated_node.config.name).payloads == [b"meanwhile"]


def test_fault_12_ours_isolated_node_only_requests_pre_votes() -> None:
    """Without a majority of pre-votes, an election timeout does not increment the term."""
    node = LoneNode("c")
    for _ in range(10):
        node.clock.now_s += 2 * ELECTION_MAX_S
        node.tick()
    assert len(node.sent_messages(PreVote)) == 20
    assert node.sent_messages(RequestVote) == []
    assert node.engine.term == 0


# --- 13: votes are a bare counter -------------------------------------------------------------------------------------


def test_fault_13_stock_counts_duplicate_vote_twice() -> None:
    stock = StockEngine("a", "bcde")
    stock.campaign()
    stock.receive("b", type="response_vote", term=1)
    stock.receive("b", type="response_vote", term=1)
    assert stock._isLeader()  # with only two votes out of five


def test_fault_13_ours_counts_each_voter_once() -> None:
    node = LoneNode("a", voters="abcde", learners="f")
    node.engine.tick(campaign=True)
    for voter in ("b", "b", "f", "stranger", "b"):
        node.receive(voter, VoteReply(1))
    assert not node.engine.is_leader
    node.receive("c", VoteReply(1))
    assert node.engine.is_leader


# --- 19: leadership transfer ------------------------------------------------------------------------------------------


def test_fault_19_stock_rejects_transfer_while_entry_is_in_flight() -> None:
    stock = StockEngine("a", "bc")
    stock.make_leader(1)
    for peer in "bc":
        stock.acknowledge(peer, stock.end + 1)
    stock.store("x")
    stock.tick()
    responses: list[int] = []
    stock.transferLeadership(stock.node("b"), lambda _result, error: responses.append(error))
    assert responses == [FAIL_REASON.REQUEST_DENIED]
    assert stock.sent_messages("timeout_now") == []


def test_fault_19_ours_transfers_leadership_under_load() -> None:
    cluster, leader = cluster_led_by("a")
    responses: list[Outcome] = []

    def generate_load() -> None:
        """Send two requests every half millisecond, so that something is always in flight."""
        if len(responses) < 200:
            node = cluster.leader
            if node is not None:
                responses.extend(cluster.propose(node, len(responses)) for _ in range(2))
            cluster.time.call_later(0.0005, generate_load)

    generate_load()
    cluster.until(lambda: len(responses) >= 50)
    assert any(not response.is_done for response in responses)
    term = leader.term
    transfer = Outcome()
    leader.transfer("b", transfer)
    elapsed_s = cluster.until(lambda: cluster.nodes["b"].is_leader)
    assert elapsed_s < 0.1
    cluster.until(lambda: len(responses) >= 200 and all(response.is_done for response in responses))
    assert transfer.is_ok
    assert cluster.nodes["b"].term == term + 1
    # Requests during the transfer were rejected. No outcome is unknown, and every acknowledged write is stored.
    assert {response.error.code for response in responses if response.error} <= {"not_leader"}
    stored = {int(payload) for payload in cluster.machine("b").payloads}
    assert stored == {number for number, response in enumerate(responses) if response.is_ok}
    assert len(stored) > 100


def test_fault_19_ours_remains_leader_if_transfer_fails() -> None:
    cluster, leader = cluster_led_by("a")
    cluster.network.cut("a", "b")
    cluster.propose(leader, "b does not hold this")
    transfer = Outcome()
    leader.transfer("b", transfer)
    rejected = cluster.propose(leader, "refused during the leadership transfer")
    assert rejected.error is not None
    assert rejected.error.code == "not_leader"
    cluster.wait(transfer)
    assert transfer.error is not None
    assert transfer.error.code == "transfer_failed"
    assert leader.accepting
    assert cluster.leader is leader


def test_fault_19_stock_increments_term_right_after_stepping_down(clock: ManualClock) -> None:
    stock = StockEngine("a", "bc", leaderFallbackTimeout=1.0)
    stock.make_leader(1)
    clock.now_s += 10.0
    stock.tick()
    assert not stock._isLeader()
    stock.tick()
    assert stock.raftCurrentTerm == 2


def test_fault_19_ours_keeps_term_after_stepping_down() -> None:
    cluster, leader = cluster_led_by("a")
    term = leader.term
    cluster.isolate("a")
    cluster.until(lambda: not leader.is_leader)
    stepped_down_at = cluster.time.now_s
    assert leader._elections.deadline >= stepped_down_at + 0.5
    cluster.time.advance(20.0)
    assert leader.term == term
    assert cluster.leader is not leader
