"""Membership changes and leadership transfers by a leader, with a real log and no network."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import Member
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.changes import PROMOTION_LAG_MAX, RESEND_INTERVAL_S, Changes
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import Message, TimeoutNow
from tests.kvstore.raft.fixtures import NOOP, SEGMENT_BYTES, Answer, Lines, configuration, data
from tests.support.fakes.files import FaultyFiles

NEW = Member("d", "d:1", "d:2", "id-d", False)
Proposed = Callable[[Any, KvError | None], None]


class FakeLeader:
    """Node `a`, the leader of a, b and c in term 2. Its first entry (2) is committed."""

    def __init__(self) -> None:
        self.accepting = True
        self.term = 2
        self.committed = 2
        self.matched = {"b": 2, "c": 2}
        self.connected = set("abc")
        self.versions = {("d", ""): 2, ("d", "id-d"): 2}
        self.proposed: list[tuple[bytes, Proposed]] = []
        self.told: list[str] = []

    def match_index(self, peer: str) -> int:
        return self.matched.get(peer, 0)

    def version_of(self, name: str, node_id: str) -> int:
        return self.versions.get((name, node_id), 0)

    def alive(self) -> set[str]:
        return self.connected

    def propose_entry(self, entry: bytes, done: Proposed) -> None:
        self.proposed.append((entry, done))

    def send(self, peer: str, message: Message) -> None:
        assert message == TimeoutNow(self.term)
        self.told.append(peer)


class Bench:
    def __init__(self) -> None:
        self.leader = FakeLeader()
        self.wal = Wal.open(FaultyFiles(), "/wal", node_id="1", segment_bytes=SEGMENT_BYTES)
        self.wal.append(NOOP, 1, 0)
        self.wal.append(NOOP, 2, 2)
        self.changes = Changes("a", self.leader, self.wal, self.leader.send, Lines())
        self.use(configuration("abc"))

    def use(self, members: Configuration) -> None:
        self.changes.members = members

    def take_proposal(self) -> Configuration:
        """Append the proposed entry to the log, as the node would, and return its configuration."""
        ((entry, self.done),) = self.leader.proposed
        self.leader.proposed.clear()
        self.wal.append(entry, self.wal.last_index + 1, self.leader.term)
        self.use(Configuration.decode(entry[1:]))
        return self.changes.members

    def commit(self) -> None:
        self.leader.committed = self.wal.last_index
        self.done(None, None)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def code_of(answer: Answer) -> str:
    assert isinstance(answer.error, KvError)
    return answer.error.code


# --- membership -------------------------------------------------------------------------------------------------------


def test_a_change_is_complete_when_its_entry_is(bench: Bench) -> None:
    response = Answer()
    bench.changes.add_learner(NEW, response)
    assert bench.take_proposal().learners == {"d"}
    assert not response.is_done
    bench.commit()
    assert response.is_ok


def test_a_change_fails_as_its_entry_does(bench: Bench) -> None:
    response = Answer()
    bench.changes.add_learner(NEW, response)
    bench.leader.proposed[0][1](None, Unavailable("not now"))
    assert code_of(response) == "unavailable"
    again = Answer()
    bench.changes.add_learner(NEW, again)
    assert not again.is_done


def test_one_change_at_a_time_even_before_it_is_in_the_log(bench: Bench) -> None:
    bench.changes.add_learner(NEW, Answer())
    second = Answer()
    bench.changes.remove("c", second)
    assert code_of(second) == "membership_busy"


def test_one_change_at_a_time_until_it_is_committed(bench: Bench) -> None:
    bench.changes.add_learner(NEW, Answer())
    bench.take_proposal()
    bench.done(None, Unavailable("only the answer was lost, not the entry"))
    second = Answer()
    bench.changes.remove("c", second)
    assert code_of(second) == "membership_busy"
    bench.leader.committed = bench.wal.last_index
    third = Answer()
    bench.changes.remove("c", third)
    assert bench.take_proposal().voters == {"a", "b"}


def test_no_change_while_one_of_an_earlier_leader_is_in_the_log(bench: Bench) -> None:
    bench.wal.truncate_from(2)
    bench.wal.append(configuration("abc", "d").entry(), 2, 1)
    bench.wal.append(NOOP, 3, 2)
    bench.leader.committed = 1
    response = Answer()
    bench.changes.remove("c", response)
    assert code_of(response) == "membership_busy"


def test_no_change_before_an_entry_of_the_own_term_is_committed(bench: Bench) -> None:
    bench.leader.term = 3
    bench.wal.append(NOOP, 3, 3)
    response = Answer()
    bench.changes.remove("c", response)
    assert code_of(response) == "membership_busy"
    bench.leader.committed = 3
    bench.changes.remove("c", Answer())
    assert len(bench.leader.proposed) == 1


def test_other_entries_in_flight_do_not_matter(bench: Bench) -> None:
    bench.wal.append(data("x"), 3, 2)
    bench.changes.remove("c", Answer())
    assert len(bench.leader.proposed) == 1


def test_only_a_leader_changes_members(bench: Bench) -> None:
    bench.leader.accepting = False
    responses = [Answer(), Answer(), Answer()]
    bench.changes.add_learner(NEW, responses[0])
    bench.changes.promote("d", responses[1])
    bench.changes.remove("c", responses[2])
    assert [code_of(response) for response in responses] == ["not_leader"] * 3


def test_a_refused_change_does_not_block_the_next_one(bench: Bench) -> None:
    response = Answer()
    bench.changes.remove("stranger", response)
    assert isinstance(response.error, Refused)
    bench.changes.remove("c", Answer())
    assert len(bench.leader.proposed) == 1


def test_a_leader_that_cannot_be_removed_is_refused_before_a_transfer(bench: Bench) -> None:
    """Otherwise `kvstore leave` would transfer leadership, only for the removal to be rejected."""
    bench.leader.connected = set("ab")
    bench.changes.step(5.0)
    bench.changes.step(6.0)
    response, alone = Answer(), Answer()
    bench.changes.remove("a", response)
    assert code_of(response) == "would_lose_quorum"
    bench.use(configuration("a"))
    bench.changes.remove("a", alone, True)
    assert code_of(alone) == "would_lose_quorum", "force must not remove the last voter"


def test_a_leader_does_not_remove_itself(bench: Bench) -> None:
    response = Answer()
    bench.changes.remove("a", response)
    assert code_of(response) == "cannot_remove_leader"
    assert bench.leader.proposed == []


def test_a_new_leader_does_not_regard_unheard_members_as_dead(bench: Bench) -> None:
    bench.leader.connected = set("ac")
    responses = []
    for now in (5.0, 5.9, 6.0):
        bench.changes.step(now)
        responses.append(Answer())
        bench.changes.remove("c", responses[-1])
    assert [code_of(response) for response in responses] == ["membership_busy", "membership_busy", "would_lose_quorum"]
    bench.changes.leadership_lost()
    bench.changes.step(7.0)
    again = Answer()
    bench.changes.remove("c", again)
    assert code_of(again) == "membership_busy", "the grace period should restart after re-election"


def test_a_removal_that_would_lose_the_quorum_is_refused(bench: Bench) -> None:
    bench.leader.connected = set("ac")
    bench.changes.step(5.0)
    bench.changes.step(6.0)
    response = Answer()
    bench.changes.remove("c", response)
    assert code_of(response) == "would_lose_quorum"
    refused = Answer()
    bench.changes.remove("a", refused, True)
    assert code_of(refused) == "cannot_remove_leader", "force must not remove the leader"
    bench.changes.remove("c", Answer(), True)
    assert bench.take_proposal().voters == set("ab")


def test_a_learner_is_promoted_when_it_has_caught_up(bench: Bench) -> None:
    bench.use(configuration("abc", "d"))
    bench.leader.connected = set("abcd")
    bench.leader.committed = 2
    bench.leader.matched["d"] = 2
    bench.changes.promote("d", Answer())
    assert bench.take_proposal().voters == set("abcd")


def test_a_learner_that_is_far_behind_is_not_promoted(bench: Bench) -> None:
    bench.use(configuration("abc", "d"))
    bench.leader.connected = set("abcd")
    for index in range(3, PROMOTION_LAG_MAX + 5):
        bench.wal.append(NOOP, index, 2)
    bench.leader.committed = bench.wal.last_index
    bench.leader.matched["d"] = 2
    response = Answer()
    bench.changes.promote("d", response)
    assert code_of(response) == "not_caught_up"


def test_a_learner_that_the_leader_never_heard_is_not_promoted(bench: Bench) -> None:
    """`member_unreachable` takes precedence over `would_lose_quorum`, because the connection must be fixed first."""
    new = Answer()
    bench.use(configuration("abc", "d"))
    bench.changes.step(5.0)
    bench.changes.promote("d", new)
    assert code_of(new) == "membership_busy", "a new leader should wait to hear from all members"
    bench.changes.step(6.0)
    for connected, matched, code in (
        ("ab", 0, "member_unreachable"),
        ("abc", 0, "member_unreachable"),
        ("abc", 2, "member_unreachable"),
        ("abcd", 0, "not_caught_up"),
        ("ad", 2, "would_lose_quorum"),
    ):
        bench.leader.connected = set(connected)
        bench.leader.matched["d"] = matched
        response = Answer()
        bench.changes.promote("d", response)
        assert code_of(response) == code
    assert bench.leader.proposed == []


def test_a_node_with_an_older_version_is_neither_added_nor_promoted(bench: Bench) -> None:
    """It would stop at the next entry, which could cost the enlarged cluster its quorum."""
    bench.leader.connected = set("abcd")
    bench.leader.matched["d"] = 2
    added, promoted, early = Answer(), Answer(), Answer()
    bench.changes.add_learner(NEW, added, 3)
    assert code_of(added) == "data_format_newer"
    bench.use(configuration("abc", "d"))
    bench.changes.promote("d", promoted, 3)
    assert code_of(promoted) == "data_format_newer"
    bench.leader.versions.clear()
    bench.changes.step(5.0)
    bench.changes.step(6.0)
    bench.changes.promote("d", early, 1)
    assert code_of(early) == "member_unreachable", "a learner of unknown version must not be promoted"
    assert bench.leader.proposed == []


def test_a_new_node_can_be_added_before_it_was_heard(bench: Bench) -> None:
    bench.leader.versions.clear()
    bench.changes.add_learner(NEW, Answer(), 3)
    assert bench.take_proposal().learners == {"d"}


def test_node_ids_are_recorded_once_they_are_known(bench: Bench) -> None:
    seen = {"b": Member("b", "b:1", "b:2", "id-b", False)}
    bench.changes.record_identities(seen)
    known = bench.take_proposal().get("b")
    assert known is not None
    assert known.node_id == "id-b"
    assert known.voter
    bench.commit()
    bench.changes.record_identities(seen)
    assert bench.leader.proposed == []


def test_recording_a_node_id_waits_for_other_changes(bench: Bench) -> None:
    seen = {"b": Member("b", "b:1", "b:2", "id-b", False)}
    bench.changes.add_learner(NEW, Answer())
    bench.changes.record_identities(seen)
    assert len(bench.leader.proposed) == 1
    bench.leader.proposed.clear()
    bench.leader.accepting = False
    bench.changes.record_identities(seen)
    assert bench.leader.proposed == []


# --- leadership transfer ----------------------------------------------------------------------------------------------


def test_the_target_of_a_transfer_is_told_when_it_has_the_whole_log(bench: Bench) -> None:
    bench.wal.append(data("x"), 3, 2)
    response = Answer()
    bench.changes.transfer("b", 110.0, response)
    assert bench.changes.is_transferring
    bench.changes.step(100.0)
    assert bench.leader.told == []
    bench.leader.matched["b"] = 3
    bench.changes.step(100.1)
    bench.changes.step(100.15)
    assert bench.leader.told == ["b"]
    assert bench.changes.due == pytest.approx(100.1 + RESEND_INTERVAL_S)
    bench.changes.step(100.25)  # resent, in case the target did not yet know the leader
    assert bench.leader.told == ["b", "b"]
    bench.changes.leadership_lost()
    assert response.is_ok
    assert not bench.changes.is_transferring


def test_a_transfer_fails_if_leadership_is_lost_before_the_target_is_told(bench: Bench) -> None:
    bench.wal.append(data("x"), 3, 2)
    response = Answer()
    bench.changes.transfer("b", 110.0, response)
    bench.changes.step(100.0)
    bench.changes.leadership_lost()
    assert code_of(response) == "transfer_failed"
    assert not bench.changes.is_transferring


def test_a_transfer_that_takes_too_long_is_given_up(bench: Bench) -> None:
    response = Answer()
    bench.changes.transfer("b", 110.0, response)
    assert bench.changes.due == 110.0
    bench.changes.step(110.1)
    assert code_of(response) == "transfer_failed"
    assert not bench.changes.is_transferring
    assert bench.changes.due is None


def test_without_a_name_the_most_advanced_voter_takes_over(bench: Bench) -> None:
    bench.leader.matched = {"b": 1, "c": 2}
    bench.changes.transfer("", 110.0, Answer())
    bench.changes.step(100.0)
    assert bench.leader.told == ["c"]


@pytest.mark.parametrize(
    ("target", "code"),
    [("a", "transfer_failed"), ("c", "transfer_failed"), ("d", "not_voter"), ("stranger", "member_unknown")],
)
def test_only_another_reachable_voter_can_take_over(bench: Bench, target: str, code: str) -> None:
    """The error is retryable only if the target is a voter."""
    bench.use(configuration("abc", "d"))
    bench.leader.connected = set("abd")
    response = Answer()
    bench.changes.transfer(target, 110.0, response)
    assert code_of(response) == code
    assert isinstance(response.error, Unavailable) == (code == "transfer_failed")
    assert not bench.changes.is_transferring


def test_leadership_stays_if_no_other_voter_is_reachable(bench: Bench) -> None:
    bench.leader.connected = {"a"}
    response = Answer()
    bench.changes.transfer("", 110.0, response)
    assert code_of(response) == "transfer_failed"


def test_only_a_leader_can_transfer_leadership(bench: Bench) -> None:
    bench.leader.accepting = False
    response = Answer()
    bench.changes.transfer("b", 110.0, response)
    assert code_of(response) == "not_leader"


def test_without_a_transfer_a_step_does_nothing(bench: Bench) -> None:
    bench.changes.step(100.0)
    bench.changes.leadership_lost()
    assert bench.leader.told == []
