"""The guard's rules, tested with fakes or, where the log matters, with the real engine."""

from __future__ import annotations

import pytest

from kvstore.protocol.model import Member
from kvstore.raft.elections import Elections
from kvstore.raft.engine import NOTICE_DELAY_S
from kvstore.raft.guard import (
    AdoptTerm,
    Campaign,
    Deliver,
    DeliverAck,
    Guard,
    HandleRead,
    Removed,
    SafetyViolation,
    Send,
)
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import (
    AppendEntries,
    AppendReply,
    PreVote,
    PreVoteReply,
    ReadAck,
    ReadProbe,
    ReadReply,
    ReadRequest,
    RequestVote,
    TermNotice,
    TimeoutNow,
    VoteReply,
)
from tests.kvstore.raft.fixtures import (
    ELECTION_MAX_S,
    ELECTION_MIN_S,
    NOOP,
    FakeEngine,
    FakeLog,
    FixedRandom,
    LoneNode,
    acked_index,
    append,
    configuration,
    data,
)

NOW = 100.0


class FakeNode:
    """Node b's guard with a fake engine and log, long after startup."""

    def __init__(self, terms: tuple[int, ...] = (0, 1, 1, 1, 1), first_index: int = 1) -> None:
        self.engine = FakeEngine()
        self.log = FakeLog(terms, first_index)
        self.elections = Elections(FixedRandom(), ELECTION_MIN_S, ELECTION_MAX_S, 0.0)
        self.guard = Guard("b", self.engine, self.log, self.elections)
        self.guard.members = self.guard.applied_members = configuration("abc")
        self.guard.last_applied = (self.log.last_term, self.log.last_index)
        self.guard.was_member = True


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


def fake_leader(durable: int | None = None) -> FakeNode:
    node = FakeNode()
    node.engine.is_leader = True
    node.log.durable = durable
    return node


# --- terms ------------------------------------------------------------------------------------------------------------


def test_ack_from_earlier_term_is_dropped() -> None:
    node = fake_leader()
    assert node.guard.receive("a", AppendReply(4, 6, True), NOW) == []
    assert node.guard.dropped["stale_acknowledgement"] == 1
    assert node.guard.receive("a", AppendReply(5, 6, True), NOW) == [DeliverAck("a", 6, True)]


def test_ack_from_later_term_deposes_leader() -> None:
    assert fake_leader().guard.receive("a", AppendReply(6, 6, True), NOW) == [AdoptTerm(6)]


def test_follower_ignores_acks(node: FakeNode) -> None:
    assert node.guard.receive("a", AppendReply(5, 6, True), NOW) == []


def test_acks_from_earlier_term_are_forgotten() -> None:
    node = fake_leader(durable=2)
    node.guard.receive("a", AppendReply(5, 6, True), NOW)
    node.log.durable = 5
    assert node.guard.replay_capped_acks() == [DeliverAck("a", 6, True, is_fresh=False)]
    node.guard.term_changed()
    node.engine.term = 6
    assert node.guard.replay_capped_acks() == []


def test_stale_leader_receives_term_notice(node: FakeNode) -> None:
    assert node.guard.receive("a", append(4, (5, 1)), NOW) == [Send("a", TermNotice(5))]
    assert node.guard.receive("a", ReadProbe(4, 1), NOW) == [Send("a", TermNotice(5))]


def test_stale_leader_does_not_trigger_stickiness(node: FakeNode) -> None:
    node.guard.receive("a", append(4, (5, 1)), NOW)
    assert not node.elections.sticks_to_leader(NOW)
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert node.elections.sticks_to_leader(NOW)


# --- appends: without a real log --------------------------------------------------------------------------------------


def deliver_append(node: FakeNode, message: AppendEntries) -> tuple[dict[str, object], AppendReply]:
    deliver, send = node.guard.receive("a", message, NOW)
    assert isinstance(deliver, Deliver)
    assert isinstance(send, Send)
    assert isinstance(send.message, AppendReply)
    return deliver.message, send.message


def test_matching_entries_are_not_passed_to_engine(node: FakeNode) -> None:
    message, reply = deliver_append(node, append(5, (3, 1), (1, NOOP), (1, NOOP), (5, data("new"))))
    assert (message["prevLogIdx"], message["prevLogTerm"]) == (5, 1)
    assert message["entries"] == [(data("new"), 6, 5)]
    assert reply == AppendReply(5, 7, True)


def test_commit_index_is_capped_at_last_verified_entry(node: FakeNode) -> None:
    assert deliver_append(node, append(5, (3, 1), commit=99))[0]["commit_index"] == 3
    assert deliver_append(node, append(5, (3, 1), (1, NOOP), commit=99))[0]["commit_index"] == 4
    assert deliver_append(node, append(5, (5, 1), (5, NOOP), commit=99))[0]["commit_index"] == 6
    assert deliver_append(node, append(5, (3, 1), commit=2))[0]["commit_index"] == 2


def test_rejected_append_commits_nothing(node: FakeNode) -> None:
    node.engine.commit_index = 2
    assert deliver_append(node, append(5, (9, 5), commit=99))[0]["commit_index"] == 2
    assert deliver_append(node, append(5, (4, 3), commit=99))[0]["commit_index"] == 2


def test_rejection_for_missing_entry_points_to_end_of_log() -> None:
    assert deliver_append(FakeNode(), append(5, (9, 5)))[1] == AppendReply(5, 6, False)


def test_rejection_for_term_conflict_points_past_commit_index(node: FakeNode) -> None:
    node.engine.commit_index = 2
    assert deliver_append(node, append(5, (5, 4)))[1] == AppendReply(5, 3, False)


def test_append_below_commit_index_is_acknowledged_to_its_last_entry(node: FakeNode) -> None:
    node.engine.commit_index = 5
    message, reply = deliver_append(node, append(5, (1, 0), (1, NOOP)))
    assert reply == AppendReply(5, 3, True)
    assert message["entries"] == []


def test_compacted_committed_entries_count_as_matching() -> None:
    node = FakeNode(terms=(1, 1, 1), first_index=10)
    node.engine.commit_index = 11
    message, reply = deliver_append(node, append(5, (5, 1), *[(1, NOOP)] * 8))
    assert message["entries"] == [(NOOP, 13, 1)]
    assert reply == AppendReply(5, 14, True)


def test_conflict_at_commit_index_is_safety_violation(node: FakeNode) -> None:
    node.engine.commit_index = 4
    with pytest.raises(SafetyViolation):
        node.guard.receive("a", append(5, (4, 3)), NOW)
    with pytest.raises(SafetyViolation):
        node.guard.receive("a", append(5, (1, 0), (1, NOOP), (1, NOOP), (3, NOOP)), NOW)


@pytest.mark.parametrize(
    "message",
    [
        append(5, (12, 5)),  # a heartbeat
        append(5, (12, 1)),  # an older term
        append(5, (10, 1), (5, NOOP)),  # entries that end below the commit index
        append(5, (5, 5)),  # compacted, but later than the term of entry 10
    ],
)
def test_conflict_below_commit_index_is_safety_violation(message: AppendEntries) -> None:
    node = FakeNode(terms=(1, 2, 2, 3), first_index=10)
    node.engine.commit_index = 13
    with pytest.raises(SafetyViolation):
        node.guard.receive("a", message, NOW)


@pytest.mark.parametrize("previous", [(5, 1), (9, 2), (10, 2), (11, 3)])
def test_delayed_heartbeat_below_commit_index_is_acknowledged(previous: tuple[int, int]) -> None:
    node = FakeNode(terms=(2, 3, 4), first_index=10)
    node.engine.commit_index = 12
    assert deliver_append(node, append(5, previous))[1] == AppendReply(5, previous[0] + 1, True)


def test_follower_ignores_second_leader_in_same_term(node: FakeNode) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert node.guard.receive("c", append(5, (5, 1)), NOW) == []
    assert node.guard.receive("c", ReadProbe(5, 1), NOW) == []
    assert node.guard.dropped["two_leaders"] == 2
    assert node.guard.receive("c", append(6, (5, 1)), NOW) != []


def test_leader_ignores_another_leader_in_same_term() -> None:
    node = fake_leader()
    assert node.guard.receive("c", append(5, (5, 1)), NOW) == []


@pytest.mark.parametrize(
    "message",
    [
        append(5, (5, 3), (2, NOOP)),  # the term decreases
        append(5, (5, 1), (6, NOOP)),  # a later term than the leader's own
        append(5, (5, 1), (5, b"")),  # an empty entry
        append(5, (0, 0), (1, NOOP)),  # before the first entry
    ],
)
def test_malformed_append_is_dropped(node: FakeNode, message: AppendEntries) -> None:
    assert node.guard.receive("a", message, NOW) == []
    assert node.guard.dropped["malformed"] == 1


@pytest.mark.parametrize("kind", [0, 2, 3])
def test_entry_of_pysyncobj_internal_kind_is_dropped(node: FakeNode, kind: int) -> None:
    """The engine would unpickle the payload of kinds 0, 2 and 3."""
    assert node.guard.receive("a", append(5, (5, 1), (5, bytes([kind]) + b"x")), NOW) == []
    assert node.guard.dropped["malformed"] == 1


def test_malformed_append_does_not_make_its_sender_the_leader(node: FakeNode) -> None:
    node.guard.receive("a", append(9, (5, 3), (2, NOOP)), NOW)
    assert node.guard.receive("c", append(6, (5, 1)), NOW) != []


# --- appends: with a real log -----------------------------------------------------------------------------------------


def follower(*terms: int) -> LoneNode:
    """Return a follower whose log contains the initial no-op, followed by entries with the given terms."""
    entries = [(NOOP, 1, 0), *((data(index), index, term) for index, term in enumerate(terms, 2))]
    return LoneNode(entries=entries)


def test_resent_prefix_does_not_truncate_log() -> None:
    node = follower()
    entries = [(1, data(index)) for index in range(2, 11)]
    assert acked_index(node.receive("a", append(1, (1, 0), *entries))) == 10
    assert acked_index(node.receive("a", append(1, (4, 1), (1, data(5))))) == 5
    assert node.wal.last_index == 10


def test_heartbeat_at_earlier_index_does_not_truncate_log() -> None:
    node = follower(1, 1, 1)
    assert acked_index(node.receive("a", append(1, (2, 1)))) == 2
    assert node.wal.last_index == 4


def test_log_is_truncated_at_first_conflict() -> None:
    node = follower(1, 1, 2, 2, 2)
    assert acked_index(node.receive("a", append(3, (2, 1), (1, data(3)), (3, data("x"))))) == 4
    assert node.log_terms() == [0, 1, 1, 3]
    assert node.wal.entries[2][0] == data(3)


def test_rejected_append_does_not_truncate_log() -> None:
    node = follower(1, 1, 2, 2)
    node.receive("a", append(3, (5, 3)))
    node.receive("a", append(3, (9, 3), (3, NOOP)))
    assert node.log_terms() == [0, 1, 1, 2, 2]


def test_nothing_at_or_below_commit_index_is_truncated() -> None:
    node = follower(1, 1, 1, 2)
    node.receive("a", append(3, (4, 1), commit=4))
    assert node.engine.commit_index == 4
    # The message conflicts from index 2 onwards, and extends beyond the commit index.
    with pytest.raises(SafetyViolation):
        node.receive("a", append(3, (1, 0), *[(2, NOOP)] * 6))
    assert node.log_terms() == [0, 1, 1, 1, 2]


def test_ack_covers_only_verified_entries() -> None:
    node = follower(1, 1, 2, 2, 2)
    assert acked_index(node.receive("a", append(3, (1, 0), (1, data(2))))) == 2
    assert node.wal.last_index == 6


def test_ack_waits_for_disk() -> None:
    node = follower()
    assert node.receive("a", append(1, (1, 0), (1, data(2))), sync=False) == []
    node.flush()
    assert node.sent_messages(AppendReply) == []
    node.sync()
    assert node.sent_messages(AppendReply) == [AppendReply(1, 3, True)]


def test_unsent_acks_are_dropped_when_term_changes() -> None:
    node = follower()
    node.receive("a", append(1, (1, 0), (1, data(2))), sync=False)
    node.receive("c", TermNotice(9), sync=False)
    node.sync()
    assert node.sent_messages(AppendReply) == []


# --- acknowledgements -------------------------------------------------------------------------------------------------


def test_ack_is_capped_at_leader_durable_index_until_sync() -> None:
    node = fake_leader(durable=3)
    assert node.guard.receive("a", AppendReply(5, 6, True), NOW) == [DeliverAck("a", 4, True)]
    assert node.guard.replay_capped_acks() == [DeliverAck("a", 4, True, is_fresh=False)]
    node.engine.matched["a"] = 3
    assert node.guard.replay_capped_acks() == []
    node.log.durable = 5
    assert node.guard.replay_capped_acks() == [DeliverAck("a", 6, True, is_fresh=False)]


def test_leader_commits_only_entries_on_its_own_disk() -> None:
    node = LoneNode("a")
    node.make_leader()
    node.propose(data("x"), sync=False)
    for peer in "bc":
        node.receive(peer, AppendReply(node.engine.term, 4, True), sync=False)
    node.engine.tick()
    assert node.engine.commit_index == 2
    node.sync()
    node.engine.tick()
    assert node.engine.commit_index == 3


def test_truncation_lowers_durable_index() -> None:
    node = follower(1, 1, 1)
    assert node.wal.durable_index == 4
    node.receive("a", append(2, (2, 1), (2, data("x")), (2, data("y"))), sync=False)
    assert node.wal.last_index == 4
    assert node.wal.durable_index == 2
    node.sync()
    assert node.wal.durable_index == 4


def test_ack_from_non_member_is_dropped() -> None:
    node = fake_leader()
    assert node.guard.receive("stranger", AppendReply(5, 6, True), NOW) == []
    assert node.guard.dropped["not_a_member"] == 1


def test_old_acks_from_removed_member_do_not_count() -> None:
    node = fake_leader(durable=2)
    node.guard.receive("a", AppendReply(5, 6, True), NOW)
    node.log.durable = 5
    node.guard.members = configuration("bc")
    assert node.guard.replay_capped_acks() == []


@pytest.mark.parametrize("next_index", [0, 7, 2**60])
def test_ack_of_entries_that_were_never_sent_is_dropped(next_index: int) -> None:
    node = fake_leader()
    assert node.guard.receive("a", AppendReply(5, next_index, True), NOW) == []
    assert node.guard.receive("a", AppendReply(5, next_index, False), NOW) == []
    assert node.guard.dropped["malformed"] == 2


def test_learner_ack_is_recorded_but_commits_nothing() -> None:
    node = LoneNode("a", voters="abc", learners=["d"])
    node.make_leader()
    node.propose(data("x"))
    node.receive("d", AppendReply(node.engine.term, 4, True))
    node.engine.tick()
    assert node.engine.match_index("d") == 3
    assert node.engine.commit_index == 1


def test_rejection_moves_next_index_back_once() -> None:
    node = fake_leader()
    assert node.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]
    # The peer also rejects the appends that were already in flight.
    assert node.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 1, True)]
    node.guard.receive("a", AppendReply(5, 3, True), NOW)
    assert node.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]


def test_gap_rejection_does_not_override_conflict_rejection() -> None:
    """Several appends are in flight to a peer with a conflicting log.

    It rejects the first because of the conflict, and the rest because of the gap, pointing to the end of its log. If
    the leader resumed from there, it would never resolve the conflict.
    """
    node = fake_leader()
    assert node.guard.receive("a", AppendReply(5, 2, False), NOW) == [DeliverAck("a", 2, False)]
    assert node.guard.receive("a", AppendReply(5, 4, False), NOW) == [DeliverAck("a", 1, True)]
    assert node.guard.receive("a", AppendReply(5, 2, False), NOW) == [DeliverAck("a", 1, True)]


def test_repeated_rejection_takes_effect_after_reconnect() -> None:
    node = fake_leader()
    node.guard.receive("a", AppendReply(5, 3, False), NOW)
    node.guard.peer_up("a")
    assert node.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]


def test_repeated_rejection_takes_effect_in_new_term() -> None:
    node = fake_leader()
    node.guard.receive("a", AppendReply(5, 3, False), NOW)
    node.guard.term_changed()
    assert node.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]


def test_rejection_never_rewinds_past_acknowledged_entry() -> None:
    """This holds even if the acknowledgement was capped because the leader's own disk was behind."""
    node = fake_leader(durable=3)
    node.guard.receive("a", AppendReply(5, 5, True), NOW)
    assert node.guard.receive("a", AppendReply(5, 2, False), NOW) == [DeliverAck("a", 5, False)]


def test_ack_does_not_resend_in_flight_entries() -> None:
    node = LoneNode("a")
    node.make_leader()
    for number in range(5):
        node.propose(data(number))
    assert node.engine.next_index("b") == 8
    node.receive("b", AppendReply(node.engine.term, 4, True))
    node.sent.clear()
    node.propose(data("more"))
    (message,) = [sent for sent in node.sent_messages(AppendEntries, "b") if sent.entries]
    assert message.prev_index == 7


def leader_with_unannounced_commit() -> LoneNode:
    """Return a leader that has committed entry 3 but not yet announced it."""
    node = LoneNode("a")
    node.make_leader()
    node.propose(data("x"))
    node.sent.clear()
    node.receive("b", AppendReply(node.engine.term, 4, True))
    assert announced_commits(node, after_s=0) == []
    assert node.engine.commit_index == 3
    return node


def announced_commits(node: LoneNode, after_s: float) -> list[int]:
    node.clock.now_s += after_s
    node.engine.tick()
    node.sync()
    return [message.commit_index for message in node.sent_messages(AppendEntries, "b")]


def test_commit_is_announced_before_next_heartbeat() -> None:
    assert announced_commits(leader_with_unannounced_commit(), after_s=2 * NOTICE_DELAY_S) == [3]


def test_next_append_replaces_commit_notice() -> None:
    node = leader_with_unannounced_commit()
    node.clock.now_s += NOTICE_DELAY_S  # any sooner, and the entry would go only to the fastest peer
    node.propose(data("y"))
    assert announced_commits(node, after_s=2 * NOTICE_DELAY_S) == [3]


def test_flush_commit_notice_sends_one_notice_immediately() -> None:
    node = leader_with_unannounced_commit()
    node.engine.flush_commit_notice()
    node.engine.flush_commit_notice()
    assert announced_commits(node, after_s=0) == [3]


# --- messages that the engine never gets ------------------------------------------------------------------------------


def test_engine_snapshot_message_only_signals_need_for_snapshot() -> None:
    node = LoneNode("a")
    node.make_leader()
    node.propose(*[data(number) for number in range(20)])
    node.receive("b", AppendReply(node.engine.term, 23, True))
    node.engine.tick()
    node.clock.now_s += 2 * NOTICE_DELAY_S
    node.sync()
    node.wal.drop_before(15, 0)
    node.sent.clear()
    node.receive("c", AppendReply(node.engine.term, 2, False))
    node.clock.now_s += 1
    node.receive("b", AppendReply(node.engine.term, 23, True))
    node.engine.tick()
    assert node.snapshot_requests == ["c"]
    assert node.sent_messages(AppendEntries, "c") == []


def test_append_cannot_carry_pysyncobj_snapshot_fields() -> None:
    """Otherwise a peer could make the engine commit entries through its snapshot code."""
    assert {"serialized", "transmission", "apply_command"} & set(AppendEntries.__struct_fields__) == set()


# --- reads ------------------------------------------------------------------------------------------------------------


def test_probe_is_acknowledged_in_its_own_term(node: FakeNode) -> None:
    assert node.guard.receive("a", ReadProbe(5, 3), NOW) == [Send("a", ReadAck(5, 3))]
    assert node.elections.sticks_to_leader(NOW)


def test_probe_from_higher_term_is_acknowledged_after_term_is_adopted() -> None:
    assert FakeNode().guard.receive("a", ReadProbe(6, 3), NOW) == [AdoptTerm(6), Send("a", ReadAck(6, 3))]


def test_read_ack_counts_only_from_member_in_current_term() -> None:
    node = fake_leader()
    ack = ReadAck(5, 3)
    assert node.guard.receive("a", ack, NOW) == [HandleRead("a", ack)]
    assert node.guard.receive("stranger", ack, NOW) == []
    assert node.guard.receive("a", ReadAck(4, 3), NOW) == []
    node.engine.is_leader = False
    assert node.guard.receive("a", ack, NOW) == []
    assert node.guard.dropped["stale_acknowledgement"] == 3


def test_read_requests_and_replies_are_forwarded(node: FakeNode) -> None:
    for message in (ReadRequest(5, 1), ReadReply(5, 1, 7)):
        assert node.guard.receive("a", message, NOW) == [HandleRead("a", message)]


# --- liveness ---------------------------------------------------------------------------------------------------------


def test_heard_since_includes_replies_from_current_term() -> None:
    node = fake_leader()
    assert node.guard.heard_since(NOW - 1.0) == set()
    node.guard.receive("a", AppendReply(5, 3, False), NOW)
    node.guard.receive("c", ReadAck(5, 1), NOW + 1.0)
    assert node.guard.heard_since(NOW) == {"a", "c"}
    assert node.guard.heard_since(NOW + 0.5) == {"c"}
    node.guard.term_changed()
    assert node.guard.heard_since(NOW) == set()


def test_heard_since_excludes_replies_from_other_terms() -> None:
    node = fake_leader()
    node.guard.receive("a", AppendReply(4, 3, True), NOW)
    node.guard.receive("c", ReadAck(4, 1), NOW)
    assert node.guard.heard_since(NOW) == set()


# --- elections: votes, pre-votes, leader stickiness, leadership transfers, removed members ----------------------------

LATER = NOW + 10 * ELECTION_MAX_S


def candidate(voters: str = "abcde") -> FakeNode:
    node = FakeNode()
    node.guard.members = configuration(voters)
    node.engine.is_candidate = True
    return node


def test_vote_counts_once_per_voter_and_term() -> None:
    node = candidate()
    assert node.guard.receive("a", VoteReply(5), NOW) == [Deliver("a", {"type": "response_vote", "term": 5})]
    assert node.guard.receive("a", VoteReply(5), NOW) == []
    assert node.guard.dropped["repeated_vote"] == 1
    node.engine.term = 6
    assert len(node.guard.receive("a", VoteReply(6), NOW)) == 1


def test_vote_from_another_term_does_not_count() -> None:
    node = candidate()
    assert node.guard.receive("a", VoteReply(4), NOW) == []
    assert node.guard.receive("a", VoteReply(6), NOW) == []
    assert node.guard.dropped["stale_vote"] == 2


def test_only_candidate_counts_votes() -> None:
    assert FakeNode().guard.receive("a", VoteReply(5), NOW) == []


@pytest.mark.parametrize("peer", ["d", "stranger"])
def test_only_voters_count(peer: str) -> None:
    node = candidate("abc")
    node.guard.members = configuration("abc", ["d"])
    assert node.guard.receive(peer, VoteReply(5), NOW) == []
    assert node.guard.dropped["not_a_voter"] == 1


def test_duplicate_votes_do_not_win_election() -> None:
    node = LoneNode("b", voters="abcde")
    node.engine.tick(campaign=True)
    for _ in range(3):
        node.receive("a", VoteReply(1))
    assert not node.engine.is_leader
    node.receive("c", VoteReply(1))
    assert node.engine.is_leader


# --- granting votes ---------------------------------------------------------------------------------------------------


def test_vote_is_granted_without_live_leader() -> None:
    node = LoneNode()
    assert node.receive("a", RequestVote(1, 1, 0)) == [VoteReply(1)]
    assert node.wal.voted_for == "a"


def test_vote_is_sent_only_once_durable() -> None:
    node = LoneNode()
    assert node.receive("a", RequestVote(1, 1, 0), sync=False) == []
    node.flush()
    assert node.sent_messages(VoteReply) == []
    node.sync()
    assert node.sent_messages(VoteReply) == [VoteReply(1)]


def test_one_vote_per_term() -> None:
    node = LoneNode()
    assert node.receive("a", RequestVote(1, 1, 0)) == [VoteReply(1)]
    assert node.receive("c", RequestVote(1, 1, 0)) == []
    assert node.receive("c", RequestVote(2, 1, 0)) == [VoteReply(2)]


def test_vote_is_denied_to_outdated_log() -> None:
    node = LoneNode(entries=[(b"\x01", 1, 0), (data(2), 2, 3)])
    assert node.receive("a", RequestVote(4, 1, 0)) == []
    assert node.receive("a", RequestVote(5, 9, 2)) == []
    assert node.receive("a", RequestVote(6, 2, 3)) == [VoteReply(6)]


def test_vote_request_is_ignored_while_leader_is_live(node: FakeNode) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert node.guard.receive("c", RequestVote(9, 99, 5), NOW + 0.9 * ELECTION_MIN_S) == []
    assert node.guard.dropped["vote_refused_for_the_leader"] == 1
    assert len(node.guard.receive("c", RequestVote(9, 99, 5), NOW + 1.1 * ELECTION_MIN_S)) == 1


def test_read_probe_triggers_leader_stickiness(node: FakeNode) -> None:
    node.guard.receive("a", ReadProbe(5, 1), NOW)
    assert node.guard.receive("c", RequestVote(9, 99, 5), NOW) == []


def test_leader_grants_no_vote(node: FakeNode) -> None:
    node.engine.is_leader = True
    assert node.guard.receive("c", RequestVote(9, 99, 5), LATER) == []


def test_node_that_has_just_started_grants_no_vote(node: FakeNode) -> None:
    """It may have heard from a leader just before the restart."""
    assert node.guard.receive("c", RequestVote(9, 99, 5), 0.9 * ELECTION_MIN_S) == []
    assert len(node.guard.receive("c", RequestVote(9, 99, 5), 1.1 * ELECTION_MIN_S)) == 1


def test_transfer_vote_bypasses_leader_stickiness(node: FakeNode) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    (deliver,) = node.guard.receive("c", RequestVote(6, 99, 5, transfer=True), NOW)
    assert isinstance(deliver, Deliver)
    node.engine.is_leader = True
    assert len(node.guard.receive("c", RequestVote(6, 99, 5, transfer=True), NOW)) == 1


def test_stale_candidate_receives_term_notice() -> None:
    assert FakeNode().guard.receive("c", RequestVote(4, 99, 4), NOW) == [Send("c", TermNotice(5))]


# --- pre-votes --------------------------------------------------------------------------------------------------------


def test_no_pre_vote_is_sent_before_deadline(node: FakeNode) -> None:
    assert node.guard.tick(node.elections.deadline - 0.001) == []


def test_deadline_sends_pre_votes_without_incrementing_term(node: FakeNode) -> None:
    node.guard.members = configuration("abc", ["d"])
    deadline = node.elections.deadline
    actions = node.guard.tick(deadline)
    assert actions == [Send("a", PreVote(5, 6, 5, 1)), Send("c", PreVote(5, 6, 5, 1))]
    assert node.elections.deadline >= deadline + ELECTION_MIN_S


def test_learner_does_not_campaign_but_asks_whether_it_was_removed(node: FakeNode) -> None:
    """It may have been removed while it was unavailable."""
    node.guard.members = configuration("acd", "b")
    sent = node.guard.tick(LATER)
    assert [(action.peer, type(action.message)) for action in sent if isinstance(action, Send)] == [
        (peer, PreVote) for peer in "acd"
    ]
    assert node.elections.deadline > LATER
    for peer in "acd":
        assert node.guard.receive(peer, PreVoteReply(5, 6, True), LATER) == []


def test_joining_node_sends_no_pre_votes(node: FakeNode) -> None:
    node.guard.members = configuration("acd")
    node.guard.was_member = False
    assert node.guard.tick(LATER) == []
    assert node.elections.deadline > LATER


def test_node_with_pending_removal_sends_pre_votes_but_never_campaigns(node: FakeNode) -> None:
    """The leader no longer replicates to it, so it has to ask whether the removal was committed."""
    node.guard.members = configuration("acd")
    assert node.guard.tick(node.elections.deadline - 0.001) == []
    assert [action.peer for action in node.guard.tick(LATER) if isinstance(action, Send)] == ["a", "c", "d"]
    assert node.elections.deadline > LATER
    assert node.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert node.guard.receive("c", PreVoteReply(5, 6, True), LATER) == []
    assert node.guard.receive("d", PreVoteReply(5, 6, False, removed=True), LATER) == [Removed()]


def test_leader_does_not_campaign(node: FakeNode) -> None:
    node.engine.is_leader = True
    assert node.guard.tick(LATER) == []


def test_sole_voter_campaigns_immediately(node: FakeNode) -> None:
    node.guard.members = configuration("b", "c")
    assert node.guard.tick(0.0) == [Campaign()]


def pre_candidate(voters: str = "abcde") -> FakeNode:
    node = FakeNode()
    node.guard.members = configuration(voters)
    assert node.guard.tick(LATER) != []
    return node


def test_campaign_needs_quorum_of_pre_votes() -> None:
    node = pre_candidate()
    assert node.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert node.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert node.guard.receive("c", PreVoteReply(5, 6, False), LATER) == []
    for peer in ("f", "stranger"):
        assert node.guard.receive(peer, PreVoteReply(5, 6, True), LATER) == []
    assert node.guard.receive("d", PreVoteReply(5, 6, True), LATER) == [Campaign()]
    # Later replies have no effect.
    assert node.guard.receive("e", PreVoteReply(5, 6, True), LATER) == []


def test_response_to_earlier_pre_vote_does_not_count() -> None:
    node = pre_candidate("abc")
    assert node.guard.receive("a", PreVoteReply(5, 5, True), LATER) == []
    node.engine.term = 6
    assert node.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []


def test_voter_demoted_during_pre_vote_does_not_campaign() -> None:
    node = pre_candidate("abc")
    node.guard.members = configuration("ac", "b")
    assert node.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert node.guard.receive("c", PreVoteReply(5, 6, True), LATER) == []


def test_leader_contact_cancels_pre_vote() -> None:
    node = pre_candidate("abc")
    node.guard.receive("c", append(5, (5, 1)), LATER)
    assert node.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []


def test_higher_term_in_pre_vote_reply_is_adopted() -> None:
    assert pre_candidate().guard.receive("a", PreVoteReply(9, 6, False), LATER) == [AdoptTerm(9)]


def reply_to(node: FakeNode, message: PreVote, now: float = LATER, peer: str = "c") -> PreVoteReply:
    (send,) = node.guard.receive(peer, message, now)
    assert isinstance(send, Send)
    assert isinstance(send.message, PreVoteReply)
    return send.message


def test_pre_vote_is_granted_and_changes_nothing(node: FakeNode) -> None:
    assert reply_to(node, PreVote(5, 6, 5, 1)) == PreVoteReply(5, 6, True)
    assert reply_to(node, PreVote(5, 6, 5, 1), peer="a").granted


def test_pre_vote_is_denied_while_leader_is_live(node: FakeNode) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert not reply_to(node, PreVote(5, 6, 5, 1), NOW).granted
    leader = FakeNode()
    leader.engine.is_leader = True
    assert not reply_to(leader, PreVote(5, 6, 5, 1)).granted
    assert not reply_to(FakeNode(), PreVote(5, 6, 5, 1), now=0.1).granted


@pytest.mark.parametrize("message", [PreVote(5, 6, 4, 1), PreVote(5, 6, 99, 0)])
def test_pre_vote_is_denied_to_outdated_log(message: PreVote) -> None:
    assert not reply_to(FakeNode(), message).granted


def test_stale_pre_vote_is_denied_with_current_term() -> None:
    assert reply_to(FakeNode(), PreVote(4, 5, 99, 4)) == PreVoteReply(5, 5, False)


# --- removed members --------------------------------------------------------------------------------------------------


def test_pre_vote_reply_reports_removal(node: FakeNode) -> None:
    node.guard.members = node.guard.applied_members = configuration("ab")
    assert reply_to(node, PreVote(5, 6, 4, 1)) == PreVoteReply(5, 6, False, removed=True)
    assert reply_to(node, PreVote(5, 6, 5, 1)) == PreVoteReply(5, 6, False, removed=True)


def test_removal_is_not_reported_to_peer_ahead_of_applied_index(node: FakeNode) -> None:
    """This node's log may end with a removal that is never committed."""
    node.guard.members = node.guard.applied_members = configuration("ab")
    node.guard.last_applied = (1, 4)
    assert not reply_to(node, PreVote(5, 6, 5, 1)).removed


def test_uncommitted_removal_is_not_reported(node: FakeNode) -> None:
    node.guard.members = configuration("ab")
    assert not reply_to(node, PreVote(5, 6, 4, 1)).removed


def test_member_with_uncommitted_addition_is_not_reported_removed(node: FakeNode) -> None:
    node.guard.applied_members = configuration("ab")
    assert not reply_to(node, PreVote(5, 6, 4, 1)).removed


def test_unknown_peer_with_longer_log_is_not_reported_removed(node: FakeNode) -> None:
    node.guard.members = node.guard.applied_members = configuration("ab")
    assert reply_to(node, PreVote(5, 6, 9, 1)) == PreVoteReply(5, 6, True)


def test_node_without_configuration_reports_no_removals(node: FakeNode) -> None:
    node.guard.members = node.guard.applied_members = Configuration()
    assert not reply_to(node, PreVote(5, 6, 4, 1)).removed


def test_removal_notice_stops_node() -> None:
    assert pre_candidate().guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == [Removed()]


@pytest.mark.parametrize("next_term", [5, 7])
def test_removal_notice_for_another_pre_vote_is_ignored(next_term: int) -> None:
    """That pre-vote may have come from an earlier node with the same name."""
    node = pre_candidate()
    assert node.guard.receive("a", PreVoteReply(5, next_term, False, removed=True), LATER) == []
    assert node.guard.dropped["stale_removal"] == 1


def test_removal_notice_is_ignored_while_leader_is_live() -> None:
    node = pre_candidate()
    node.elections.on_leader_contact(LATER)
    assert node.guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == []


def test_removal_notice_stops_voter_that_has_applied_nothing() -> None:
    node = pre_candidate()
    node.guard.was_member = False
    assert node.guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == [Removed()]


def test_removal_notice_is_ignored_by_node_that_never_joined(node: FakeNode) -> None:
    node.guard.members = configuration("acd", "b")
    assert node.guard.tick(LATER)
    node.guard.was_member = False
    assert node.guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == []


def test_was_member_requires_matching_node_id(node: FakeNode) -> None:
    for node_id, is_member in (("id-b", True), ("another", False)):
        members = Configuration.of([Member("b", "b:1", "", node_id, True)])
        node.guard.set_applied_members(members.encode(), "id-b")
        assert node.guard.was_member is is_member
    node.guard.set_applied_members(b"", "id-b")
    assert not node.guard.was_member


# --- terms and leadership transfer ------------------------------------------------------------------------------------


def test_term_notice_is_adopted_if_term_is_higher(node: FakeNode) -> None:
    assert node.guard.receive("c", TermNotice(9), NOW) == [AdoptTerm(9)]
    assert node.guard.receive("c", TermNotice(5), NOW) == []


def test_term_notice_deposes_leader_without_vote() -> None:
    node = LoneNode("a")
    node.make_leader()
    node.receive("c", TermNotice(9))
    assert not node.engine.is_leader
    assert (node.wal.term, node.wal.voted_for) == (9, None)
    assert node.sent_messages(VoteReply) == []


def test_leader_without_quorum_steps_down_after_election_timeout() -> None:
    node = LoneNode("a", voters="abcde")
    node.make_leader()
    node.clock.now_s += 0.9 * ELECTION_MAX_S
    node.receive("b", VoteReply(0))
    node.engine.mark_alive("b")
    node.engine.tick()
    assert node.engine.leader == "a"
    node.clock.now_s += 0.2 * ELECTION_MAX_S
    node.engine.tick()
    assert not node.engine.is_leader
    assert node.engine.leader == ""


def test_transfer_starts_campaign_immediately(node: FakeNode) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert node.guard.receive("a", TimeoutNow(5), NOW) == [Campaign(transfer=True)]
    assert node.elections.transfer_term == 6


@pytest.mark.parametrize(("peer", "term"), [("c", 5), ("a", 4), ("a", 6)])
def test_only_current_leader_can_transfer_leadership(node: FakeNode, peer: str, term: int) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert node.guard.receive(peer, TimeoutNow(term), NOW) == []
    assert node.guard.dropped["stale_transfer"] == 1


def test_leader_of_earlier_term_cannot_transfer_leadership(node: FakeNode) -> None:
    node.guard.receive("a", append(5, (5, 1)), NOW)
    node.engine.term = 6
    assert node.guard.receive("a", TimeoutNow(5), NOW) == []


def test_learner_ignores_transfer(node: FakeNode) -> None:
    node.guard.members = configuration("ac", "b")
    node.guard.receive("a", append(5, (5, 1)), NOW)
    assert node.guard.receive("a", TimeoutNow(5), NOW) == []


def test_successful_pre_vote_starts_election() -> None:
    node = LoneNode()
    node.clock.now_s = node.elections.deadline
    node.tick()
    assert node.sent_messages(PreVote) == [PreVote(0, 1, 1, 0)] * 2
    assert node.engine.term == 0
    node.receive("a", PreVoteReply(0, 1, True))
    assert node.engine.is_candidate
    assert node.sent_messages(RequestVote) == [RequestVote(1, 1, 0)] * 2
    node.receive("c", VoteReply(1))
    assert node.engine.is_leader
    assert node.sent_messages(AppendEntries) != []
