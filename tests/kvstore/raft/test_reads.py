"""ReadIndex: which round of probes may serve which reads."""

from __future__ import annotations

import pytest

from kvstore.protocol.errors import Unavailable
from kvstore.raft.reads import ROUNDS_MAX, ReadIndex
from kvstore.raft.wire.messages import Message, ReadAck, ReadProbe, ReadReply, ReadRequest
from tests.kvstore.raft.fixtures import Outcome, configuration


class ZeroRandom:
    """Always returns 0, so that rounds are numbered from 1."""

    def random(self) -> float:
        return 0.0

    def getrandbits(self, bits: int) -> int:
        return 0


class FakeEngine:
    def __init__(self) -> None:
        self.term = 5
        self.is_leader = True
        self.leader = "a"
        self.commit_notice_count = 0

    def flush_commit_notice(self) -> None:
        self.commit_notice_count += 1


class Node:
    """Node a, the leader of voters b and c and learner d. It has committed entry 10 in its current term."""

    def __init__(self) -> None:
        self.engine = FakeEngine()
        self.sent: list[tuple[str, Message]] = []
        self.reads = ReadIndex(
            "a", self.engine, ZeroRandom(), lambda peer, message: self.sent.append((peer, message)), 0.1, 1.0
        )
        self.reads.members = configuration("abc", "d")
        self.reads.on_applied(10)
        self.now_s = 100.0
        self.commit_index = 10
        self.commit_term = 5
        self.is_leader_reachable = True

    @classmethod
    def follower_of(cls, leader: str = "b") -> Node:
        node = cls()
        node.engine.is_leader = False
        node.engine.leader = leader
        return node

    def read(self) -> Outcome:
        response = Outcome()
        self.reads.request(response)
        return response

    def step(self) -> None:
        self.reads.step(self.now_s, self.commit_index, self.commit_term, lambda _peer: self.is_leader_reachable)

    def ack(self, peer: str, number: int) -> None:
        self.reads.receive(peer, ReadAck(5, number))

    def pop_sent(self) -> list[tuple[str, Message]]:
        sent = sorted(self.sent, key=repr)
        self.sent = []
        return sent


@pytest.fixture
def node() -> Node:
    return Node()


def test_read_is_served_once_quorum_acknowledges(node: Node) -> None:
    response = node.read()
    assert node.sent == []
    node.step()
    assert node.pop_sent() == [("b", ReadProbe(5, 1)), ("c", ReadProbe(5, 1))]
    assert not response.is_done
    node.ack("b", 1)
    assert response.is_ok


def test_only_voters_count(node: Node) -> None:
    response = node.read()
    node.step()
    node.ack("d", 1)
    node.ack("stranger", 1)
    assert not response.is_done


def test_one_voter_does_not_count_twice(node: Node) -> None:
    node.reads.members = configuration("abcde")
    response = node.read()
    node.step()
    node.ack("b", 1)
    node.ack("b", 1)
    assert not response.is_done
    node.ack("c", 1)
    assert response.is_ok


def test_round_does_not_serve_later_reads(node: Node) -> None:
    early = node.read()
    node.step()
    late = node.read()
    node.ack("b", 1)
    assert early.is_ok
    assert not late.is_done
    node.step()
    node.ack("b", 1)
    assert not late.is_done
    node.ack("b", 2)
    assert late.is_ok


def test_read_index_is_commit_index_at_start_of_round(node: Node) -> None:
    node.commit_index = 12
    response = node.read()
    node.step()
    node.commit_index = 99
    node.ack("b", 1)
    assert not response.is_done
    node.reads.on_applied(11)
    assert not response.is_done
    node.reads.on_applied(12)
    assert response.is_ok


def test_round_requires_committed_entry_in_current_term(node: Node) -> None:
    node.commit_term = 4
    response = node.read()
    node.step()
    assert node.sent == []
    node.commit_term = 5
    node.step()
    node.ack("c", 1)
    assert response.is_ok


def test_response_to_later_round_serves_earlier_ones(node: Node) -> None:
    first = node.read()
    node.step()
    second = node.read()
    node.step()
    node.ack("b", 2)
    assert first.is_ok
    assert second.is_ok


def test_response_to_round_that_was_never_sent_serves_no_read(node: Node) -> None:
    response = node.read()
    node.ack("b", 9)
    node.step()
    assert not response.is_done


def test_batch_of_reads_costs_one_round(node: Node) -> None:
    responses = [node.read() for _ in range(100)]
    node.step()
    assert len(node.sent) == 2
    node.ack("b", 1)
    assert all(response.is_ok for response in responses)


def test_rounds_in_flight_are_bounded(node: Node) -> None:
    for _ in range(ROUNDS_MAX):
        node.read()
        node.step()
    node.pop_sent()
    late = node.read()
    node.step()
    assert node.sent == []
    node.ack("b", 1)
    node.step()
    node.ack("b", ROUNDS_MAX + 1)
    assert late.is_ok


def test_lost_probe_is_resent(node: Node) -> None:
    response = node.read()
    node.step()
    node.pop_sent()
    node.now_s += 0.05
    node.step()
    assert node.sent == []
    assert node.reads.due == pytest.approx(100.1)
    node.now_s += 0.05
    node.step()
    assert node.pop_sent() == [("b", ReadProbe(5, 1)), ("c", ReadProbe(5, 1))]
    node.ack("c", 1)
    assert response.is_ok
    assert node.reads.due is None


def test_sole_voter_sends_no_probes(node: Node) -> None:
    node.reads.members = configuration("a")
    response = node.read()
    node.step()
    assert response.is_ok
    assert node.sent == []


def test_waiting_reads_fail_when_leadership_is_lost(node: Node) -> None:
    sent = node.read()
    node.step()
    unsent = node.read()
    node.engine.is_leader = False
    node.reads.leadership_lost()
    for response in (sent, unsent):
        assert isinstance(response.error, Unavailable)
        assert response.error.code == "no_leader"
    node.ack("b", 1)


def test_confirmed_reads_are_still_served_after_leadership_is_lost(node: Node) -> None:
    node.commit_index = 12
    response = node.read()
    node.step()
    node.ack("b", 1)
    node.reads.leadership_lost()
    node.reads.on_applied(12)
    assert response.is_ok


# --- through a follower -----------------------------------------------------------------------------------------------


def test_follower_waits_until_leader_read_index_is_applied() -> None:
    node = Node.follower_of()
    responses = [node.read(), node.read()]
    node.step()
    assert node.pop_sent() == [("b", ReadRequest(5, 1))]
    node.reads.receive("b", ReadReply(5, 1, 12))
    assert not responses[0].is_done
    node.reads.on_applied(12)
    assert all(response.is_ok for response in responses)


def test_duplicate_read_reply_is_ignored() -> None:
    node = Node.follower_of()
    node.read()
    node.step()
    node.reads.receive("b", ReadReply(5, 1, 1))
    node.reads.receive("b", ReadReply(5, 1, 1))


def test_reply_to_earlier_request_does_not_serve_later_read() -> None:
    node = Node.follower_of()
    first = node.read()
    node.step()
    second = node.read()
    node.step()
    node.reads.receive("b", ReadReply(5, 1, 1))
    assert first.is_ok
    assert not second.is_done
    node.reads.receive("b", ReadReply(5, 2, 1))
    assert second.is_ok


def test_read_reply_from_another_peer_is_ignored() -> None:
    node = Node.follower_of()
    response = node.read()
    node.step()
    node.reads.receive("c", ReadReply(5, 1, 1))
    assert not response.is_done


@pytest.mark.parametrize(("leader", "reachable"), [("", True), ("b", False)])
def test_read_fails_immediately_without_reachable_leader(leader: str, reachable: bool) -> None:
    node = Node.follower_of(leader)
    node.is_leader_reachable = reachable
    response = node.read()
    node.step()
    assert isinstance(response.error, Unavailable)
    assert node.sent == []


def test_read_fails_if_leader_cannot_confirm_it() -> None:
    node = Node.follower_of()
    response = node.read()
    node.step()
    node.reads.receive("b", ReadReply(5, 1, 0))
    assert isinstance(response.error, Unavailable)


def test_read_fails_if_leader_does_not_respond_in_time() -> None:
    node = Node.follower_of()
    response = node.read()
    node.step()
    assert node.reads.due == pytest.approx(101.0)
    node.now_s += 0.9
    node.step()
    assert not response.is_done
    node.now_s += 0.1
    node.step()
    assert isinstance(response.error, Unavailable)
    assert node.reads.due is None


def test_reads_at_follower_fail_when_its_leader_is_lost() -> None:
    node = Node.follower_of()
    response = node.read()
    node.step()
    node.reads.leader_lost("c")
    assert not response.is_done
    node.reads.leader_lost("b")
    assert isinstance(response.error, Unavailable)


def test_follower_request_waits_for_next_round(node: Node) -> None:
    node.read()
    node.step()
    node.reads.receive("c", ReadRequest(5, 7))
    node.ack("b", 1)
    assert [message for _, message in node.sent if isinstance(message, ReadReply)] == []
    node.commit_index = 11
    node.step()
    node.ack("b", 2)
    assert ("c", ReadReply(5, 7, 11)) in node.sent
    assert node.engine.commit_notice_count == 1


def test_follower_rejects_read_request() -> None:
    node = Node.follower_of()
    node.reads.receive("c", ReadRequest(5, 7))
    assert node.pop_sent() == [("c", ReadReply(5, 7, 0))]


def test_deposed_leader_rejects_pending_follower_requests(node: Node) -> None:
    node.reads.receive("c", ReadRequest(5, 7))
    node.reads.leadership_lost()
    assert node.pop_sent() == [("c", ReadReply(5, 7, 0))]


def test_read_requested_just_before_election_is_served() -> None:
    node = Node.follower_of("")
    response = node.read()
    node.engine.is_leader = True
    node.step()
    node.ack("b", 1)
    assert response.is_ok


def test_fail_all_fails_reads_at_every_stage(node: Node) -> None:
    node.commit_index = 12
    responses = [node.read()]
    node.step()
    node.ack("b", 1)
    responses.append(node.read())
    node.step()
    responses.append(node.read())
    node.engine.is_leader = False
    responses.append(node.read())
    node.reads.fail_all()
    assert [response.is_done for response in responses] == [True] * 4
    assert all(isinstance(response.error, Unavailable) for response in responses)
