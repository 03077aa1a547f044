"""Membership changes and leadership transfers by a leader, with a real log and no network."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import Member
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.changes import PROMOTION_LAG_MAX, RESEND_INTERVAL_S, MembershipChanges
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import Message, TimeoutNow
from tests.kvstore.raft.fixtures import NOOP, SEGMENT_BYTES, LogRecorder, Outcome, configuration, data
from tests.support.fakes.files import FaultyFiles

NEW_MEMBER = Member("d", "d:1", "d:2", "id-d", False)
ProposalCallback = Callable[[Any, KvError | None], None]


class FakeLeader:
    """Node `a`, the leader of a, b and c in term 2. Its first entry (2) is committed."""

    def __init__(self) -> None:
        self.accepting = True
        self.term = 2
        self.committed = 2
        self.matched = {"b": 2, "c": 2}
        self.connected = set("abc")
        self.versions = {("d", ""): 2, ("d", "id-d"): 2}
        self.proposals: list[tuple[bytes, ProposalCallback]] = []
        self.notified_peers: list[str] = []

    def match_index(self, peer: str) -> int:
        return self.matched.get(peer, 0)

    def version_of(self, name: str, node_id: str) -> int:
        return self.versions.get((name, node_id), 0)

    def alive(self) -> set[str]:
        return self.connected

    def propose_entry(self, entry: bytes, done: ProposalCallback) -> None:
        self.proposals.append((entry, done))

    def send(self, peer: str, message: Message) -> None:
        assert message == TimeoutNow(self.term)
        self.notified_peers.append(peer)


class Harness:
    def __init__(self) -> None:
        self.leader = FakeLeader()
        self.wal = Wal.open(FaultyFiles(), "/wal", node_id="1", segment_bytes=SEGMENT_BYTES)
        self.wal.append(NOOP, 1, 0)
        self.wal.append(NOOP, 2, 2)
        self.changes = MembershipChanges(
            "a", self.leader, self.wal, self.leader.send, self.leader.version_of, LogRecorder()
        )
        self.set_members(configuration("abc"))

    def set_members(self, members: Configuration) -> None:
        self.changes.members = members

    def take_proposal(self) -> Configuration:
        """Append the proposed entry to the log, as the node would, and return its configuration."""
        ((entry, self.proposal_callback),) = self.leader.proposals
        self.leader.proposals.clear()
        self.wal.append(entry, self.wal.last_index + 1, self.leader.term)
        self.set_members(Configuration.decode(entry[1:]))
        return self.changes.members

    def commit(self) -> None:
        self.leader.committed = self.wal.last_index
        self.proposal_callback(None, None)


@pytest.fixture
def harness() -> Harness:
    return Harness()


def error_code(response: Outcome) -> str:
    assert isinstance(response.error, KvError)
    return response.error.code


# --- membership -------------------------------------------------------------------------------------------------------


def test_change_completes_when_its_entry_commits(harness: Harness) -> None:
    response = Outcome()
    harness.changes.add_learner(NEW_MEMBER, response)
    assert harness.take_proposal().learners == {"d"}
    assert not response.is_done
    harness.commit()
    assert response.is_ok


def test_change_fails_if_its_proposal_fails(harness: Harness) -> None:
    response = Outcome()
    harness.changes.add_learner(NEW_MEMBER, response)
    harness.leader.proposals[0][1](None, Unavailable("not now"))
    assert error_code(response) == "unavailable"
    retry = Outcome()
    harness.changes.add_learner(NEW_MEMBER, retry)
    assert not retry.is_done


def test_second_change_is_rejected_while_first_is_proposed(harness: Harness) -> None:
    harness.changes.add_learner(NEW_MEMBER, Outcome())
    second = Outcome()
    harness.changes.remove("c", second)
    assert error_code(second) == "membership_busy"


def test_second_change_is_rejected_until_first_commits(harness: Harness) -> None:
    harness.changes.add_learner(NEW_MEMBER, Outcome())
    harness.take_proposal()
    harness.proposal_callback(None, Unavailable("only the answer was lost, not the entry"))
    second = Outcome()
    harness.changes.remove("c", second)
    assert error_code(second) == "membership_busy"
    harness.leader.committed = harness.wal.last_index
    third = Outcome()
    harness.changes.remove("c", third)
    assert harness.take_proposal().voters == {"a", "b"}


def test_uncommitted_change_from_earlier_term_blocks_changes(harness: Harness) -> None:
    harness.wal.truncate_from(2)
    harness.wal.append(configuration("abc", "d").entry(), 2, 1)
    harness.wal.append(NOOP, 3, 2)
    harness.leader.committed = 1
    response = Outcome()
    harness.changes.remove("c", response)
    assert error_code(response) == "membership_busy"


def test_change_requires_committed_entry_in_current_term(harness: Harness) -> None:
    harness.leader.term = 3
    harness.wal.append(NOOP, 3, 3)
    response = Outcome()
    harness.changes.remove("c", response)
    assert error_code(response) == "membership_busy"
    harness.leader.committed = 3
    harness.changes.remove("c", Outcome())
    assert len(harness.leader.proposals) == 1


def test_uncommitted_data_entries_do_not_block_changes(harness: Harness) -> None:
    harness.wal.append(data("x"), 3, 2)
    harness.changes.remove("c", Outcome())
    assert len(harness.leader.proposals) == 1


def test_only_leader_changes_members(harness: Harness) -> None:
    harness.leader.accepting = False
    responses = [Outcome(), Outcome(), Outcome()]
    harness.changes.add_learner(NEW_MEMBER, responses[0])
    harness.changes.promote("d", responses[1])
    harness.changes.remove("c", responses[2])
    assert [error_code(response) for response in responses] == ["not_leader"] * 3


def test_rejected_change_does_not_block_next_one(harness: Harness) -> None:
    response = Outcome()
    harness.changes.remove("stranger", response)
    assert isinstance(response.error, Refused)
    harness.changes.remove("c", Outcome())
    assert len(harness.leader.proposals) == 1


def test_removing_leader_checks_quorum_first(harness: Harness) -> None:
    """Otherwise `kvstore leave` would transfer leadership, only for the removal to be rejected."""
    harness.leader.connected = set("ab")
    harness.changes.step(5.0)
    harness.changes.step(6.0)
    response = Outcome()
    forced = Outcome()
    harness.changes.remove("a", response)
    assert error_code(response) == "would_lose_quorum"
    harness.set_members(configuration("a"))
    harness.changes.remove("a", forced, True)
    assert error_code(forced) == "would_lose_quorum", "force must not remove the last voter"


def test_leader_does_not_remove_itself(harness: Harness) -> None:
    response = Outcome()
    harness.changes.remove("a", response)
    assert error_code(response) == "cannot_remove_leader"
    assert harness.leader.proposals == []


def test_new_leader_waits_before_treating_silent_members_as_dead(harness: Harness) -> None:
    harness.leader.connected = set("ac")
    responses = []
    for now in (5.0, 5.9, 6.0):
        harness.changes.step(now)
        responses.append(Outcome())
        harness.changes.remove("c", responses[-1])
    assert [error_code(response) for response in responses] == [
        "membership_busy",
        "membership_busy",
        "would_lose_quorum",
    ]
    harness.changes.leadership_lost()
    harness.changes.step(7.0)
    retry = Outcome()
    harness.changes.remove("c", retry)
    assert error_code(retry) == "membership_busy", "the grace period should restart after re-election"


def test_removal_that_would_lose_quorum_is_rejected(harness: Harness) -> None:
    harness.leader.connected = set("ac")
    harness.changes.step(5.0)
    harness.changes.step(6.0)
    response = Outcome()
    harness.changes.remove("c", response)
    assert error_code(response) == "would_lose_quorum"
    forced = Outcome()
    harness.changes.remove("a", forced, True)
    assert error_code(forced) == "cannot_remove_leader", "force must not remove the leader"
    harness.changes.remove("c", Outcome(), True)
    assert harness.take_proposal().voters == set("ab")


def test_learner_is_promoted_when_it_has_caught_up(harness: Harness) -> None:
    harness.set_members(configuration("abc", "d"))
    harness.leader.connected = set("abcd")
    harness.leader.committed = 2
    harness.leader.matched["d"] = 2
    harness.changes.promote("d", Outcome())
    assert harness.take_proposal().voters == set("abcd")


def test_learner_that_is_far_behind_is_not_promoted(harness: Harness) -> None:
    harness.set_members(configuration("abc", "d"))
    harness.leader.connected = set("abcd")
    for index in range(3, PROMOTION_LAG_MAX + 5):
        harness.wal.append(NOOP, index, 2)
    harness.leader.committed = harness.wal.last_index
    harness.leader.matched["d"] = 2
    response = Outcome()
    harness.changes.promote("d", response)
    assert error_code(response) == "not_caught_up"


def test_unreachable_learner_is_not_promoted(harness: Harness) -> None:
    """`member_unreachable` takes precedence over `would_lose_quorum`, because the connection must be fixed first."""
    early = Outcome()
    harness.set_members(configuration("abc", "d"))
    harness.changes.step(5.0)
    harness.changes.promote("d", early)
    assert error_code(early) == "membership_busy", "a new leader should wait to hear from all members"
    harness.changes.step(6.0)
    for connected, matched, code in (
        ("ab", 0, "member_unreachable"),
        ("abc", 0, "member_unreachable"),
        ("abc", 2, "member_unreachable"),
        ("abcd", 0, "not_caught_up"),
        ("ad", 2, "would_lose_quorum"),
    ):
        harness.leader.connected = set(connected)
        harness.leader.matched["d"] = matched
        response = Outcome()
        harness.changes.promote("d", response)
        assert error_code(response) == code
    assert harness.leader.proposals == []


def test_node_with_older_version_is_neither_added_nor_promoted(harness: Harness) -> None:
    """It would stop at the next entry, which could cost the enlarged cluster its quorum."""
    harness.leader.connected = set("abcd")
    harness.leader.matched["d"] = 2
    added = Outcome()
    promoted = Outcome()
    early = Outcome()
    harness.changes.add_learner(NEW_MEMBER, added, 3)
    assert error_code(added) == "data_format_newer"
    harness.set_members(configuration("abc", "d"))
    harness.changes.promote("d", promoted, 3)
    assert error_code(promoted) == "data_format_newer"
    harness.leader.versions.clear()
    harness.changes.step(5.0)
    harness.changes.step(6.0)
    harness.changes.promote("d", early, 1)
    assert error_code(early) == "member_unreachable", "a learner of unknown version must not be promoted"
    assert harness.leader.proposals == []


def test_learner_of_unknown_version_can_be_added(harness: Harness) -> None:
    harness.leader.versions.clear()
    harness.changes.add_learner(NEW_MEMBER, Outcome(), 3)
    assert harness.take_proposal().learners == {"d"}


def test_node_ids_are_recorded_once_they_are_known(harness: Harness) -> None:
    identities = {"b": Member("b", "b:1", "b:2", "id-b", False)}
    harness.changes.record_identities(identities)
    member = harness.take_proposal().get("b")
    assert member is not None
    assert member.node_id == "id-b"
    assert member.voter
    harness.commit()
    harness.changes.record_identities(identities)
    assert harness.leader.proposals == []


def test_recording_node_id_waits_for_other_changes(harness: Harness) -> None:
    identities = {"b": Member("b", "b:1", "b:2", "id-b", False)}
    harness.changes.add_learner(NEW_MEMBER, Outcome())
    harness.changes.record_identities(identities)
    assert len(harness.leader.proposals) == 1
    harness.leader.proposals.clear()
    harness.leader.accepting = False
    harness.changes.record_identities(identities)
    assert harness.leader.proposals == []


# --- leadership transfer ----------------------------------------------------------------------------------------------


def test_transfer_target_is_notified_once_caught_up(harness: Harness) -> None:
    harness.wal.append(data("x"), 3, 2)
    response = Outcome()
    harness.changes.transfer("b", 110.0, response)
    assert harness.changes.is_transferring
    harness.changes.step(100.0)
    assert harness.leader.notified_peers == []
    harness.leader.matched["b"] = 3
    harness.changes.step(100.1)
    harness.changes.step(100.15)
    assert harness.leader.notified_peers == ["b"]
    assert harness.changes.due == pytest.approx(100.1 + RESEND_INTERVAL_S)
    harness.changes.step(100.25)  # resent, in case the target did not yet know the leader
    assert harness.leader.notified_peers == ["b", "b"]
    harness.changes.leadership_lost()
    assert response.is_ok
    assert not harness.changes.is_transferring


def test_transfer_fails_if_leadership_is_lost_before_notification(harness: Harness) -> None:
    harness.wal.append(data("x"), 3, 2)
    response = Outcome()
    harness.changes.transfer("b", 110.0, response)
    harness.changes.step(100.0)
    harness.changes.leadership_lost()
    assert error_code(response) == "transfer_failed"
    assert not harness.changes.is_transferring


def test_transfer_fails_at_deadline(harness: Harness) -> None:
    response = Outcome()
    harness.changes.transfer("b", 110.0, response)
    assert harness.changes.due == 110.0
    harness.changes.step(110.1)
    assert error_code(response) == "transfer_failed"
    assert not harness.changes.is_transferring
    assert harness.changes.due is None


def test_transfer_without_target_picks_most_up_to_date_voter(harness: Harness) -> None:
    harness.leader.matched = {"b": 1, "c": 2}
    harness.changes.transfer("", 110.0, Outcome())
    harness.changes.step(100.0)
    assert harness.leader.notified_peers == ["c"]


@pytest.mark.parametrize(
    ("target", "code"),
    [("a", "transfer_failed"), ("c", "transfer_failed"), ("d", "not_voter"), ("stranger", "member_unknown")],
)
def test_only_another_reachable_voter_can_take_over(harness: Harness, target: str, code: str) -> None:
    """The error is retryable only if the target is a voter."""
    harness.set_members(configuration("abc", "d"))
    harness.leader.connected = set("abd")
    response = Outcome()
    harness.changes.transfer(target, 110.0, response)
    assert error_code(response) == code
    assert isinstance(response.error, Unavailable) == (code == "transfer_failed")
    assert not harness.changes.is_transferring


def test_transfer_fails_if_no_other_voter_is_reachable(harness: Harness) -> None:
    harness.leader.connected = {"a"}
    response = Outcome()
    harness.changes.transfer("", 110.0, response)
    assert error_code(response) == "transfer_failed"


def test_only_leader_can_transfer_leadership(harness: Harness) -> None:
    harness.leader.accepting = False
    response = Outcome()
    harness.changes.transfer("b", 110.0, response)
    assert error_code(response) == "not_leader"


def test_step_sends_nothing_without_transfer(harness: Harness) -> None:
    harness.changes.step(100.0)
    harness.changes.leadership_lost()
    assert harness.leader.notified_peers == []
