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
    Draws,
    FakeEngine,
    FakeLog,
    Lone,
    acked,
    append,
    configuration,
    data,
)

NOW = 100.0


class Pure:
    """Node b's guard with a fake engine and log, long after startup."""

    def __init__(self, terms: tuple[int, ...] = (0, 1, 1, 1, 1), first_index: int = 1) -> None:
        self.engine = FakeEngine()
        self.log = FakeLog(terms, first_index)
        self.elections = Elections(Draws(), ELECTION_MIN_S, ELECTION_MAX_S, 0.0)
        self.guard = Guard("b", self.engine, self.log, self.elections)
        self.guard.members = self.guard.applied_members = configuration("abc")
        self.guard.last_applied = (self.log.last_term, self.log.last_index)
        self.guard.was_member = True


def leading(durable: int | None = None) -> Pure:
    pure = Pure()
    pure.engine.is_leader = True
    pure.log.durable = durable
    return pure


# --- terms ------------------------------------------------------------------------------------------------------------


def test_an_acknowledgement_from_an_earlier_term_is_dropped() -> None:
    pure = leading()
    assert pure.guard.receive("a", AppendReply(4, 6, True), NOW) == []
    assert pure.guard.dropped["stale_acknowledgement"] == 1
    assert pure.guard.receive("a", AppendReply(5, 6, True), NOW) == [DeliverAck("a", 6, True)]


def test_an_acknowledgement_from_a_later_term_deposes() -> None:
    assert leading().guard.receive("a", AppendReply(6, 6, True), NOW) == [AdoptTerm(6)]


def test_a_follower_ignores_acknowledgements() -> None:
    pure = Pure()
    assert pure.guard.receive("a", AppendReply(5, 6, True), NOW) == []


def test_acknowledgements_of_an_earlier_term_are_forgotten() -> None:
    pure = leading(durable=2)
    pure.guard.receive("a", AppendReply(5, 6, True), NOW)
    pure.log.durable = 5
    assert pure.guard.replay_capped_acks() == [DeliverAck("a", 6, True, is_news=False)]
    pure.guard.term_changed()
    pure.engine.term = 6
    assert pure.guard.replay_capped_acks() == []


def test_a_lower_term_leader_is_told_the_term() -> None:
    pure = Pure()
    assert pure.guard.receive("a", append(4, (5, 1)), NOW) == [Send("a", TermNotice(5))]
    assert pure.guard.receive("a", ReadProbe(4, 1), NOW) == [Send("a", TermNotice(5))]


def test_a_leader_of_a_lower_term_does_not_count_as_living() -> None:
    pure = Pure()
    pure.guard.receive("a", append(4, (5, 1)), NOW)
    assert not pure.elections.sticks_to_leader(NOW)
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert pure.elections.sticks_to_leader(NOW)


# --- appends: without a real log --------------------------------------------------------------------------------------


def delivered(pure: Pure, message: AppendEntries) -> tuple[dict[str, object], AppendReply]:
    deliver, send = pure.guard.receive("a", message, NOW)
    assert isinstance(deliver, Deliver)
    assert isinstance(send, Send)
    assert isinstance(send.message, AppendReply)
    return deliver.message, send.message


def test_only_entries_that_do_not_match_reach_the_engine() -> None:
    pure = Pure()
    message, reply = delivered(pure, append(5, (3, 1), (1, NOOP), (1, NOOP), (5, data("new"))))
    assert (message["prevLogIdx"], message["prevLogTerm"]) == (5, 1)
    assert message["entries"] == [(data("new"), 6, 5)]
    assert reply == AppendReply(5, 7, True)


def test_the_commit_index_covers_only_entries_that_the_message_proved() -> None:
    pure = Pure()
    assert delivered(pure, append(5, (3, 1), commit=99))[0]["commit_index"] == 3
    assert delivered(pure, append(5, (3, 1), (1, NOOP), commit=99))[0]["commit_index"] == 4
    assert delivered(pure, append(5, (5, 1), (5, NOOP), commit=99))[0]["commit_index"] == 6
    assert delivered(pure, append(5, (3, 1), commit=2))[0]["commit_index"] == 2


def test_a_refused_append_commits_nothing() -> None:
    pure = Pure()
    pure.engine.commit_index = 2
    assert delivered(pure, append(5, (9, 5), commit=99))[0]["commit_index"] == 2
    assert delivered(pure, append(5, (4, 3), commit=99))[0]["commit_index"] == 2


def test_a_refusal_for_a_missing_entry_names_the_end_of_the_log() -> None:
    assert delivered(Pure(), append(5, (9, 5)))[1] == AppendReply(5, 6, False)


def test_a_refusal_for_another_term_names_the_commit_index_plus_one() -> None:
    pure = Pure()
    pure.engine.commit_index = 2
    assert delivered(pure, append(5, (5, 4)))[1] == AppendReply(5, 3, False)


def test_an_append_that_ends_below_the_commit_index_is_acknowledged_as_far_as_it_goes() -> None:
    pure = Pure()
    pure.engine.commit_index = 5
    message, reply = delivered(pure, append(5, (1, 0), (1, NOOP)))
    assert reply == AppendReply(5, 3, True)
    assert message["entries"] == []


def test_entries_that_the_log_has_dropped_still_match_if_they_were_committed() -> None:
    pure = Pure(terms=(1, 1, 1), first_index=10)
    pure.engine.commit_index = 11
    message, reply = delivered(pure, append(5, (5, 1), *[(1, NOOP)] * 8))
    assert message["entries"] == [(NOOP, 13, 1)]
    assert reply == AppendReply(5, 14, True)


def test_another_entry_at_the_commit_index_is_a_safety_violation() -> None:
    pure = Pure()
    pure.engine.commit_index = 4
    with pytest.raises(SafetyViolation):
        pure.guard.receive("a", append(5, (4, 3)), NOW)
    with pytest.raises(SafetyViolation):
        pure.guard.receive("a", append(5, (1, 0), (1, NOOP), (1, NOOP), (3, NOOP)), NOW)


def test_two_leaders_of_one_term_are_not_both_believed() -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert pure.guard.receive("c", append(5, (5, 1)), NOW) == []
    assert pure.guard.receive("c", ReadProbe(5, 1), NOW) == []
    assert pure.guard.dropped["two_leaders"] == 2
    assert pure.guard.receive("c", append(6, (5, 1)), NOW) != []


def test_a_leader_believes_no_other_leader_of_its_term() -> None:
    pure = leading()
    assert pure.guard.receive("c", append(5, (5, 1)), NOW) == []


@pytest.mark.parametrize(
    "message",
    [
        append(5, (5, 3), (2, NOOP)),  # the term decreases
        append(5, (5, 1), (6, NOOP)),  # a later term than the leader's own
        append(5, (5, 1), (5, b"")),  # an empty entry
        append(5, (0, 0), (1, NOOP)),  # before the first entry
    ],
)
def test_an_append_that_no_leader_makes_is_dropped(message: AppendEntries) -> None:
    pure = Pure()
    assert pure.guard.receive("a", message, NOW) == []
    assert pure.guard.dropped["malformed"] == 1


@pytest.mark.parametrize("kind", [0, 2, 3])
def test_an_entry_of_the_engine_s_own_kinds_is_dropped(kind: int) -> None:
    """The engine would unpickle the payload of kinds 0, 2 and 3."""
    pure = Pure()
    assert pure.guard.receive("a", append(5, (5, 1), (5, bytes([kind]) + b"x")), NOW) == []
    assert pure.guard.dropped["malformed"] == 1


def test_a_malformed_append_does_not_make_its_sender_the_leader() -> None:
    pure = Pure()
    pure.guard.receive("a", append(9, (5, 3), (2, NOOP)), NOW)
    assert pure.guard.receive("c", append(6, (5, 1)), NOW) != []


# --- appends: with a real log -----------------------------------------------------------------------------------------


def follower(*terms: int) -> Lone:
    """Return a follower whose log contains the initial no-op, followed by entries with the given terms."""
    entries = [(NOOP, 1, 0), *((data(index), index, term) for index, term in enumerate(terms, 2))]
    return Lone(entries=entries)


def test_a_re_sent_prefix_removes_nothing() -> None:
    lone = follower()
    entries = [(1, data(index)) for index in range(2, 11)]
    assert acked(lone.receive("a", append(1, (1, 0), *entries))) == 10
    assert acked(lone.receive("a", append(1, (4, 1), (1, data(5))))) == 5
    assert lone.wal.last_index == 10


def test_a_heartbeat_at_an_earlier_entry_removes_nothing() -> None:
    lone = follower(1, 1, 1)
    assert acked(lone.receive("a", append(1, (2, 1)))) == 2
    assert lone.wal.last_index == 4


def test_a_conflict_truncates_from_where_it_begins() -> None:
    lone = follower(1, 1, 2, 2, 2)
    assert acked(lone.receive("a", append(3, (2, 1), (1, data(3)), (3, data("x"))))) == 4
    assert lone.log_terms() == [0, 1, 1, 3]
    assert lone.wal.entries[2][0] == data(3)


def test_a_refusal_truncates_nothing() -> None:
    lone = follower(1, 1, 2, 2)
    lone.receive("a", append(3, (5, 3)))
    lone.receive("a", append(3, (9, 3), (3, NOOP)))
    assert lone.log_terms() == [0, 1, 1, 2, 2]


def test_nothing_at_or_below_the_commit_index_is_truncated() -> None:
    lone = follower(1, 1, 1, 2)
    lone.receive("a", append(3, (4, 1), commit=4))
    assert lone.engine.commit_index == 4
    # The message conflicts from index 2 onwards, and extends beyond the commit index.
    with pytest.raises(SafetyViolation):
        lone.receive("a", append(3, (1, 0), *[(2, NOOP)] * 6))
    assert lone.log_terms() == [0, 1, 1, 1, 2]


def test_an_acknowledgement_covers_only_entries_that_the_message_proved() -> None:
    lone = follower(1, 1, 2, 2, 2)
    assert acked(lone.receive("a", append(3, (1, 0), (1, data(2))))) == 2
    assert lone.wal.last_index == 6


def test_an_acknowledgement_waits_for_the_disk() -> None:
    lone = follower()
    assert lone.receive("a", append(1, (1, 0), (1, data(2))), sync=False) == []
    lone.flush()
    assert lone.heard(AppendReply) == []
    lone.sync()
    assert lone.heard(AppendReply) == [AppendReply(1, 3, True)]


def test_held_acknowledgements_end_with_their_term() -> None:
    lone = follower()
    lone.receive("a", append(1, (1, 0), (1, data(2))), sync=False)
    lone.receive("c", TermNotice(9), sync=False)
    lone.sync()
    assert lone.heard(AppendReply) == []


# --- acknowledgements -------------------------------------------------------------------------------------------------


def test_an_acknowledgement_beyond_the_leader_s_disk_counts_in_part_until_the_sync() -> None:
    pure = leading(durable=3)
    assert pure.guard.receive("a", AppendReply(5, 6, True), NOW) == [DeliverAck("a", 4, True)]
    assert pure.guard.replay_capped_acks() == [DeliverAck("a", 4, True, is_news=False)]
    pure.engine.matched["a"] = 3
    assert pure.guard.replay_capped_acks() == []
    pure.log.durable = 5
    assert pure.guard.replay_capped_acks() == [DeliverAck("a", 6, True, is_news=False)]


def test_the_leader_commits_only_entries_on_its_own_disk() -> None:
    lone = Lone("a")
    lone.lead()
    lone.propose(data("x"), sync=False)
    for peer in "bc":
        lone.receive(peer, AppendReply(lone.engine.term, 4, True), sync=False)
    lone.engine.tick()
    assert lone.engine.commit_index == 2
    lone.sync()
    lone.engine.tick()
    assert lone.engine.commit_index == 3


def test_a_truncation_lowers_the_durable_index() -> None:
    lone = follower(1, 1, 1)
    assert lone.wal.durable_index == 4
    lone.receive("a", append(2, (2, 1), (2, data("x")), (2, data("y"))), sync=False)
    assert lone.wal.last_index == 4
    assert lone.wal.durable_index == 2
    lone.sync()
    assert lone.wal.durable_index == 4


def test_an_acknowledgement_from_a_stranger_is_dropped() -> None:
    pure = leading()
    assert pure.guard.receive("stranger", AppendReply(5, 6, True), NOW) == []
    assert pure.guard.dropped["not_a_member"] == 1


def test_old_acknowledgements_of_a_removed_member_do_not_count() -> None:
    pure = leading(durable=2)
    pure.guard.receive("a", AppendReply(5, 6, True), NOW)
    pure.log.durable = 5
    pure.guard.members = configuration("bc")
    assert pure.guard.replay_capped_acks() == []


@pytest.mark.parametrize("next_index", [0, 7, 2**60])
def test_an_acknowledgement_of_entries_that_were_never_sent_is_dropped(next_index: int) -> None:
    pure = leading()
    assert pure.guard.receive("a", AppendReply(5, next_index, True), NOW) == []
    assert pure.guard.receive("a", AppendReply(5, next_index, False), NOW) == []
    assert pure.guard.dropped["malformed"] == 2


def test_a_learners_acknowledgement_is_counted_but_commits_nothing() -> None:
    lone = Lone("a", voters="abc", learners=["d"])
    lone.lead()
    lone.propose(data("x"))
    lone.receive("d", AppendReply(lone.engine.term, 4, True))
    lone.engine.tick()
    assert lone.engine.match_index("d") == 3
    assert lone.engine.commit_index == 1


def test_a_refusal_moves_the_next_index_back_once() -> None:
    pure = leading()
    assert pure.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]
    # The peer also rejects the appends that were already in flight.
    assert pure.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 1, True)]
    pure.guard.receive("a", AppendReply(5, 3, True), NOW)
    assert pure.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]


def test_a_refusal_because_of_a_gap_does_not_lead_away_from_the_conflict() -> None:
    """Several appends are in flight to a peer with a conflicting log.

    It rejects the first because of the conflict, and the rest because of the gap, pointing to the end of its log. If
    the leader resumed from there, it would never resolve the conflict.
    """
    pure = leading()
    assert pure.guard.receive("a", AppendReply(5, 2, False), NOW) == [DeliverAck("a", 2, False)]
    assert pure.guard.receive("a", AppendReply(5, 4, False), NOW) == [DeliverAck("a", 1, True)]
    assert pure.guard.receive("a", AppendReply(5, 2, False), NOW) == [DeliverAck("a", 1, True)]


def test_on_a_new_connection_a_refusal_counts_again() -> None:
    pure = leading()
    pure.guard.receive("a", AppendReply(5, 3, False), NOW)
    pure.guard.peer_up("a")
    assert pure.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]


def test_in_a_new_term_a_refusal_counts_again() -> None:
    pure = leading()
    pure.guard.receive("a", AppendReply(5, 3, False), NOW)
    pure.guard.term_changed()
    assert pure.guard.receive("a", AppendReply(5, 3, False), NOW) == [DeliverAck("a", 3, False)]


def test_a_refusal_never_goes_back_before_an_acknowledged_entry() -> None:
    """This holds even if the acknowledgement was capped because the leader's own disk was behind."""
    pure = leading(durable=3)
    pure.guard.receive("a", AppendReply(5, 5, True), NOW)
    assert pure.guard.receive("a", AppendReply(5, 2, False), NOW) == [DeliverAck("a", 5, False)]


def test_an_acknowledgement_does_not_repeat_entries_in_flight() -> None:
    lone = Lone("a")
    lone.lead()
    for number in range(5):
        lone.propose(data(number))
    assert lone.engine.next_index("b") == 8
    lone.receive("b", AppendReply(lone.engine.term, 4, True))
    lone.sent.clear()
    lone.propose(data("more"))
    (message,) = [m for m in lone.heard(AppendEntries, "b") if m.entries]
    assert message.prev_index == 7


def leader_after_a_commit() -> Lone:
    """Return a leader that has committed entry 3 but not yet announced it."""
    lone = Lone("a")
    lone.lead()
    lone.propose(data("x"))
    lone.sent.clear()
    lone.receive("b", AppendReply(lone.engine.term, 4, True))
    assert commits_told(lone, after_s=0) == []
    assert lone.engine.commit_index == 3
    return lone


def commits_told(lone: Lone, after_s: float) -> list[int]:
    lone.clock.now_s += after_s
    lone.engine.tick()
    lone.sync()
    return [message.commit_index for message in lone.heard(AppendEntries, "b")]


def test_peers_hear_of_a_commit_long_before_the_next_heartbeat() -> None:
    assert commits_told(leader_after_a_commit(), after_s=2 * NOTICE_DELAY_S) == [3]


def test_an_append_with_entries_replaces_the_notice_of_a_commit() -> None:
    lone = leader_after_a_commit()
    lone.clock.now_s += NOTICE_DELAY_S  # any sooner, and the entry would go only to the fastest peer
    lone.propose(data("y"))
    assert commits_told(lone, after_s=2 * NOTICE_DELAY_S) == [3]


def test_peers_that_read_hear_of_a_commit_at_once_and_only_once() -> None:
    lone = leader_after_a_commit()
    lone.engine.flush_commit_notice()
    lone.engine.flush_commit_notice()
    assert commits_told(lone, after_s=0) == [3]


# --- messages that the engine never gets ------------------------------------------------------------------------------


def test_the_engines_own_snapshot_messages_only_say_that_a_peer_needs_one() -> None:
    lone = Lone("a")
    lone.lead()
    lone.propose(*[data(number) for number in range(20)])
    lone.receive("b", AppendReply(lone.engine.term, 23, True))
    lone.engine.tick()
    lone.clock.now_s += 2 * NOTICE_DELAY_S
    lone.sync()
    lone.wal.drop_before(15, 0)
    lone.sent.clear()
    lone.receive("c", AppendReply(lone.engine.term, 2, False))
    lone.clock.now_s += 1
    lone.receive("b", AppendReply(lone.engine.term, 23, True))
    lone.engine.tick()
    assert lone.wanted_snapshots == ["c"]
    assert lone.heard(AppendEntries, "c") == []


def test_the_engine_commits_nothing_by_a_snapshot_message_of_its_own() -> None:
    """A peer therefore cannot make the engine commit entries through its snapshot path."""
    assert {"serialized", "transmission", "apply_command"} & set(AppendEntries.__struct_fields__) == set()


# --- reads ------------------------------------------------------------------------------------------------------------


def test_a_probe_is_acknowledged_in_its_own_term() -> None:
    pure = Pure()
    assert pure.guard.receive("a", ReadProbe(5, 3), NOW) == [Send("a", ReadAck(5, 3))]
    assert pure.elections.sticks_to_leader(NOW)


def test_a_probe_of_a_higher_term_is_acknowledged_after_the_term_is_adopted() -> None:
    assert Pure().guard.receive("a", ReadProbe(6, 3), NOW) == [AdoptTerm(6), Send("a", ReadAck(6, 3))]


def test_a_read_acknowledgement_counts_in_its_term_and_from_members_only() -> None:
    pure = leading()
    ack = ReadAck(5, 3)
    assert pure.guard.receive("a", ack, NOW) == [HandleRead("a", ack)]
    assert pure.guard.receive("stranger", ack, NOW) == []
    assert pure.guard.receive("a", ReadAck(4, 3), NOW) == []
    pure.engine.is_leader = False
    assert pure.guard.receive("a", ack, NOW) == []
    assert pure.guard.dropped["stale_acknowledgement"] == 3


def test_questions_and_answers_about_reads_are_passed_on() -> None:
    pure = Pure()
    for message in (ReadRequest(5, 1), ReadReply(5, 1, 7)):
        assert pure.guard.receive("a", message, NOW) == [HandleRead("a", message)]


# --- liveness ---------------------------------------------------------------------------------------------------------


def test_a_member_that_answered_in_this_term_counts_as_heard() -> None:
    pure = leading()
    assert pure.guard.heard_since(NOW - 1.0) == set()
    pure.guard.receive("a", AppendReply(5, 3, False), NOW)
    pure.guard.receive("c", ReadAck(5, 1), NOW + 1.0)
    assert pure.guard.heard_since(NOW) == {"a", "c"}
    assert pure.guard.heard_since(NOW + 0.5) == {"c"}
    pure.guard.term_changed()
    assert pure.guard.heard_since(NOW) == set()


def test_a_member_that_answered_in_another_term_does_not_count_as_heard() -> None:
    pure = leading()
    pure.guard.receive("a", AppendReply(4, 3, True), NOW)
    pure.guard.receive("c", ReadAck(4, 1), NOW)
    assert pure.guard.heard_since(NOW) == set()


# --- elections: votes, pre-votes, leader stickiness, leadership transfers, removed members ----------------------------

LATER = NOW + 10 * ELECTION_MAX_S


def candidate(voters: str = "abcde") -> Pure:
    pure = Pure()
    pure.guard.members = configuration(voters)
    pure.engine.is_candidate = True
    return pure


# --- counting votes ---------------------------------------------------------------------------------------------------


def test_a_vote_counts_once_per_voter_and_term() -> None:
    pure = candidate()
    assert pure.guard.receive("a", VoteReply(5), NOW) == [Deliver("a", {"type": "response_vote", "term": 5})]
    assert pure.guard.receive("a", VoteReply(5), NOW) == []
    assert pure.guard.dropped["repeated_vote"] == 1
    pure.engine.term = 6
    assert len(pure.guard.receive("a", VoteReply(6), NOW)) == 1


def test_a_vote_of_another_term_does_not_count() -> None:
    pure = candidate()
    assert pure.guard.receive("a", VoteReply(4), NOW) == []
    assert pure.guard.receive("a", VoteReply(6), NOW) == []
    assert pure.guard.dropped["stale_vote"] == 2


def test_only_a_candidate_counts_votes() -> None:
    assert Pure().guard.receive("a", VoteReply(5), NOW) == []


@pytest.mark.parametrize("peer", ["d", "stranger"])
def test_only_voters_count(peer: str) -> None:
    pure = candidate("abc")
    pure.guard.members = configuration("abc", ["d"])
    assert pure.guard.receive(peer, VoteReply(5), NOW) == []
    assert pure.guard.dropped["not_a_voter"] == 1


def test_the_same_vote_twice_elects_nobody() -> None:
    lone = Lone("b", voters="abcde")
    lone.engine.tick(campaign=True)
    for _ in range(3):
        lone.receive("a", VoteReply(1))
    assert not lone.engine.is_leader
    lone.receive("c", VoteReply(1))
    assert lone.engine.is_leader


# --- granting votes ---------------------------------------------------------------------------------------------------


def test_a_vote_is_granted_when_no_leader_lives() -> None:
    lone = Lone()
    assert lone.receive("a", RequestVote(1, 1, 0)) == [VoteReply(1)]
    assert lone.wal.voted_for == "a"


def test_a_vote_is_sent_only_when_it_is_on_the_disk() -> None:
    lone = Lone()
    assert lone.receive("a", RequestVote(1, 1, 0), sync=False) == []
    lone.flush()
    assert lone.heard(VoteReply) == []
    lone.sync()
    assert lone.heard(VoteReply) == [VoteReply(1)]


def test_one_vote_per_term() -> None:
    lone = Lone()
    assert lone.receive("a", RequestVote(1, 1, 0)) == [VoteReply(1)]
    assert lone.receive("c", RequestVote(1, 1, 0)) == []
    assert lone.receive("c", RequestVote(2, 1, 0)) == [VoteReply(2)]


def test_no_vote_for_a_log_that_is_behind() -> None:
    lone = Lone(entries=[(b"\x01", 1, 0), (data(2), 2, 3)])
    assert lone.receive("a", RequestVote(4, 1, 0)) == []
    assert lone.receive("a", RequestVote(5, 9, 2)) == []
    assert lone.receive("a", RequestVote(6, 2, 3)) == [VoteReply(6)]


def test_a_node_that_hears_a_living_leader_grants_no_vote_and_keeps_its_term() -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert pure.guard.receive("c", RequestVote(9, 99, 5), NOW + 0.9 * ELECTION_MIN_S) == []
    assert pure.guard.dropped["vote_refused_for_the_leader"] == 1
    assert len(pure.guard.receive("c", RequestVote(9, 99, 5), NOW + 1.1 * ELECTION_MIN_S)) == 1


def test_a_read_probe_also_makes_a_node_stick_to_its_leader() -> None:
    pure = Pure()
    pure.guard.receive("a", ReadProbe(5, 1), NOW)
    assert pure.guard.receive("c", RequestVote(9, 99, 5), NOW) == []


def test_a_leader_grants_no_vote() -> None:
    pure = Pure()
    pure.engine.is_leader = True
    assert pure.guard.receive("c", RequestVote(9, 99, 5), LATER) == []


def test_a_node_that_has_just_started_grants_no_vote() -> None:
    """It may have heard from a leader just before the restart."""
    pure = Pure()
    assert pure.guard.receive("c", RequestVote(9, 99, 5), 0.9 * ELECTION_MIN_S) == []
    assert len(pure.guard.receive("c", RequestVote(9, 99, 5), 1.1 * ELECTION_MIN_S)) == 1


def test_a_vote_that_the_leader_itself_asked_for_is_granted_in_spite_of_leader_stickiness() -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    (deliver,) = pure.guard.receive("c", RequestVote(6, 99, 5, transfer=True), NOW)
    assert isinstance(deliver, Deliver)
    pure.engine.is_leader = True
    assert len(pure.guard.receive("c", RequestVote(6, 99, 5, transfer=True), NOW)) == 1


def test_a_candidate_of_a_lower_term_is_told_the_term() -> None:
    assert Pure().guard.receive("c", RequestVote(4, 99, 4), NOW) == [Send("c", TermNotice(5))]


# --- pre-votes --------------------------------------------------------------------------------------------------------


def test_before_the_deadline_nothing_is_asked() -> None:
    pure = Pure()
    assert pure.guard.tick(pure.elections.deadline - 0.001) == []


def test_at_the_deadline_the_other_voters_are_asked_and_no_term_is_raised() -> None:
    pure = Pure()
    pure.guard.members = configuration("abc", ["d"])
    deadline = pure.elections.deadline
    asked = pure.guard.tick(deadline)
    assert asked == [Send("a", PreVote(5, 6, 5, 1)), Send("c", PreVote(5, 6, 5, 1))]
    assert pure.elections.deadline >= deadline + ELECTION_MIN_S


def test_a_learner_does_not_campaign_but_asks_whether_it_was_removed() -> None:
    """It may have been removed while it was unavailable."""
    pure = Pure()
    pure.guard.members = configuration("acd", "b")
    sent = pure.guard.tick(LATER)
    assert [(action.peer, type(action.message)) for action in sent if isinstance(action, Send)] == [
        (peer, PreVote) for peer in "acd"
    ]
    assert pure.elections.deadline > LATER
    for peer in "acd":
        assert pure.guard.receive(peer, PreVoteReply(5, 6, True), LATER) == []


def test_a_node_that_waits_to_be_added_asks_nobody() -> None:
    pure = Pure()
    pure.guard.members = configuration("acd")
    pure.guard.was_member = False
    assert pure.guard.tick(LATER) == []
    assert pure.elections.deadline > LATER


def test_a_node_with_its_own_removal_in_its_log_asks_but_never_campaigns() -> None:
    """The leader no longer replicates to it, so it has to ask whether the removal was committed."""
    pure = Pure()
    pure.guard.members = configuration("acd")
    assert pure.guard.tick(pure.elections.deadline - 0.001) == []
    assert [action.peer for action in pure.guard.tick(LATER) if isinstance(action, Send)] == ["a", "c", "d"]
    assert pure.elections.deadline > LATER
    assert pure.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert pure.guard.receive("c", PreVoteReply(5, 6, True), LATER) == []
    assert pure.guard.receive("d", PreVoteReply(5, 6, False, removed=True), LATER) == [Removed()]


def test_a_leader_does_not_campaign() -> None:
    pure = Pure()
    pure.engine.is_leader = True
    assert pure.guard.tick(LATER) == []


def test_a_sole_voter_campaigns_at_once() -> None:
    pure = Pure()
    pure.guard.members = configuration("b", "c")
    assert pure.guard.tick(0.0) == [Campaign()]


def asking(voters: str = "abcde") -> Pure:
    pure = Pure()
    pure.guard.members = configuration(voters)
    assert pure.guard.tick(LATER) != []
    return pure


def test_a_campaign_needs_the_pre_votes_of_a_quorum() -> None:
    pure = asking()
    assert pure.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert pure.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert pure.guard.receive("c", PreVoteReply(5, 6, False), LATER) == []
    for peer in ("f", "stranger"):
        assert pure.guard.receive(peer, PreVoteReply(5, 6, True), LATER) == []
    assert pure.guard.receive("d", PreVoteReply(5, 6, True), LATER) == [Campaign()]
    # Later replies have no effect.
    assert pure.guard.receive("e", PreVoteReply(5, 6, True), LATER) == []


def test_a_response_to_an_earlier_pre_vote_does_not_count() -> None:
    pure = asking("abc")
    assert pure.guard.receive("a", PreVoteReply(5, 5, True), LATER) == []
    pure.engine.term = 6
    assert pure.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []


def test_a_node_that_lost_its_vote_during_a_pre_vote_does_not_campaign() -> None:
    pure = asking("abc")
    pure.guard.members = configuration("ac", "b")
    assert pure.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []
    assert pure.guard.receive("c", PreVoteReply(5, 6, True), LATER) == []


def test_a_message_of_the_leader_ends_the_pre_vote() -> None:
    pure = asking("abc")
    pure.guard.receive("c", append(5, (5, 1)), LATER)
    assert pure.guard.receive("a", PreVoteReply(5, 6, True), LATER) == []


def test_a_pre_vote_that_meets_a_higher_term_adopts_it() -> None:
    assert asking().guard.receive("a", PreVoteReply(9, 6, False), LATER) == [AdoptTerm(9)]


def reply_to(pure: Pure, message: PreVote, now: float = LATER, peer: str = "c") -> PreVoteReply:
    (send,) = pure.guard.receive(peer, message, now)
    assert isinstance(send, Send)
    assert isinstance(send.message, PreVoteReply)
    return send.message


def test_a_pre_vote_is_granted_and_changes_nothing() -> None:
    pure = Pure()
    assert reply_to(pure, PreVote(5, 6, 5, 1)) == PreVoteReply(5, 6, True)
    assert reply_to(pure, PreVote(5, 6, 5, 1), peer="a").granted


def test_a_pre_vote_is_refused_while_a_leader_lives() -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert not reply_to(pure, PreVote(5, 6, 5, 1), NOW).granted
    leader = Pure()
    leader.engine.is_leader = True
    assert not reply_to(leader, PreVote(5, 6, 5, 1)).granted
    assert not reply_to(Pure(), PreVote(5, 6, 5, 1), now=0.1).granted


@pytest.mark.parametrize("message", [PreVote(5, 6, 4, 1), PreVote(5, 6, 99, 0)])
def test_a_pre_vote_is_refused_to_a_log_that_is_behind(message: PreVote) -> None:
    assert not reply_to(Pure(), message).granted


def test_a_pre_vote_for_a_term_that_is_past_is_refused_with_the_present_one() -> None:
    assert reply_to(Pure(), PreVote(4, 5, 99, 4)) == PreVoteReply(5, 5, False)


# --- removed members --------------------------------------------------------------------------------------------------


def test_a_removed_nodes_pre_vote_is_answered_removed() -> None:
    pure = Pure()
    pure.guard.members = pure.guard.applied_members = configuration("ab")
    assert reply_to(pure, PreVote(5, 6, 4, 1)) == PreVoteReply(5, 6, False, removed=True)
    assert reply_to(pure, PreVote(5, 6, 5, 1)) == PreVoteReply(5, 6, False, removed=True)


def test_a_removal_that_is_not_applied_yet_proves_nothing() -> None:
    """This node's log may end with a removal that is never committed."""
    pure = Pure()
    pure.guard.members = pure.guard.applied_members = configuration("ab")
    pure.guard.last_applied = (1, 4)
    assert not reply_to(pure, PreVote(5, 6, 5, 1)).removed


def test_a_node_is_not_called_removed_before_its_removal_is_committed() -> None:
    pure = Pure()
    pure.guard.members = configuration("ab")
    assert not reply_to(pure, PreVote(5, 6, 4, 1)).removed


def test_a_member_whose_addition_is_not_committed_is_not_called_removed() -> None:
    pure = Pure()
    pure.guard.applied_members = configuration("ab")
    assert not reply_to(pure, PreVote(5, 6, 4, 1)).removed


def test_a_member_that_our_log_does_not_know_yet_is_not_called_removed() -> None:
    pure = Pure()
    pure.guard.members = pure.guard.applied_members = configuration("ab")
    assert reply_to(pure, PreVote(5, 6, 9, 1)) == PreVoteReply(5, 6, True)


def test_a_node_without_a_configuration_calls_nobody_removed() -> None:
    pure = Pure()
    pure.guard.members = pure.guard.applied_members = Configuration()
    assert not reply_to(pure, PreVote(5, 6, 4, 1)).removed


def test_a_node_that_is_told_of_its_removal_stops() -> None:
    assert asking().guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == [Removed()]


@pytest.mark.parametrize("next_term", [5, 7])
def test_a_response_to_another_question_does_not_count_as_a_removal(next_term: int) -> None:
    """That pre-vote may have come from an earlier node with the same name."""
    pure = asking()
    assert pure.guard.receive("a", PreVoteReply(5, next_term, False, removed=True), LATER) == []
    assert pure.guard.dropped["stale_removal"] == 1


def test_a_node_that_hears_from_a_leader_ignores_news_of_its_removal() -> None:
    pure = asking()
    pure.elections.on_leader_contact(LATER)
    assert pure.guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == []


def test_a_voter_that_has_applied_nothing_yet_also_stops_when_removed() -> None:
    pure = asking()
    pure.guard.was_member = False
    assert pure.guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == [Removed()]


def test_a_node_that_was_never_a_member_is_not_stopped() -> None:
    pure = Pure()
    pure.guard.members = configuration("acd", "b")
    assert pure.guard.tick(LATER)
    pure.guard.was_member = False
    assert pure.guard.receive("a", PreVoteReply(5, 6, False, removed=True), LATER) == []


def test_a_member_of_that_name_with_another_node_id_is_not_this_node() -> None:
    pure = Pure()
    for node_id, is_member in (("id-b", True), ("another", False)):
        members = Configuration.of([Member("b", "b:1", "", node_id, True)])
        pure.guard.set_applied_members(members.encode(), "id-b")
        assert pure.guard.was_member is is_member
    pure.guard.set_applied_members(b"", "id-b")
    assert not pure.guard.was_member


# --- terms and leadership transfer ------------------------------------------------------------------------------------


def test_a_term_notice_is_adopted_if_the_term_is_higher() -> None:
    pure = Pure()
    assert pure.guard.receive("c", TermNotice(9), NOW) == [AdoptTerm(9)]
    assert pure.guard.receive("c", TermNotice(5), NOW) == []


def test_a_term_notice_deposes_a_leader_without_a_vote() -> None:
    lone = Lone("a")
    lone.lead()
    lone.receive("c", TermNotice(9))
    assert not lone.engine.is_leader
    assert (lone.wal.term, lone.wal.voted_for) == (9, None)
    assert lone.heard(VoteReply) == []


def test_a_leader_that_hears_no_quorum_steps_down_after_an_election_timeout() -> None:
    lone = Lone("a", voters="abcde")
    lone.lead()
    lone.clock.now_s += 0.9 * ELECTION_MAX_S
    lone.receive("b", VoteReply(0))
    lone.engine.mark_alive("b")
    lone.engine.tick()
    assert lone.engine.leader == "a"
    lone.clock.now_s += 0.2 * ELECTION_MAX_S
    lone.engine.tick()
    assert not lone.engine.is_leader
    assert lone.engine.leader == ""


def test_a_transfer_starts_a_campaign_at_once() -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert pure.guard.receive("a", TimeoutNow(5), NOW) == [Campaign(transfer=True)]
    assert pure.elections.transfer_term == 6


@pytest.mark.parametrize(("peer", "term"), [("c", 5), ("a", 4), ("a", 6)])
def test_only_the_leader_of_the_term_can_transfer_leadership(peer: str, term: int) -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert pure.guard.receive(peer, TimeoutNow(term), NOW) == []
    assert pure.guard.dropped["stale_transfer"] == 1


def test_a_leader_of_an_earlier_term_cannot_transfer_leadership() -> None:
    pure = Pure()
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    pure.engine.term = 6
    assert pure.guard.receive("a", TimeoutNow(5), NOW) == []


def test_a_learner_ignores_a_transfer() -> None:
    pure = Pure()
    pure.guard.members = configuration("ac", "b")
    pure.guard.receive("a", append(5, (5, 1)), NOW)
    assert pure.guard.receive("a", TimeoutNow(5), NOW) == []


def test_a_won_pre_vote_leads_to_an_election() -> None:
    lone = Lone()
    lone.clock.now_s = lone.elections.deadline
    lone.tick()
    assert lone.heard(PreVote) == [PreVote(0, 1, 1, 0)] * 2
    assert lone.engine.term == 0
    lone.receive("a", PreVoteReply(0, 1, True))
    assert lone.engine.is_candidate
    assert lone.heard(RequestVote) == [RequestVote(1, 1, 0)] * 2
    lone.receive("c", VoteReply(1))
    assert lone.engine.is_leader
    assert lone.heard(AppendEntries) != []
