from __future__ import annotations

import pytest

from kvstore.raft.elections import Elections
from tests.kvstore.raft.fixtures import FixedRandom


def create_elections(draw: float = 0.5, now: float = 100.0) -> Elections:
    return Elections(FixedRandom(draw), 0.5, 1.0, now)


@pytest.fixture
def elections() -> Elections:
    return create_elections()


@pytest.mark.parametrize(("draw", "wait_s"), [(0.0, 0.5), (0.5, 0.75), (0.999, 0.9995)])
def test_deadline_lies_between_min_and_max_timeout(draw: float, wait_s: float) -> None:
    elections = create_elections(draw)
    assert elections.deadline == pytest.approx(100.0 + wait_s)
    elections.reset_deadline(200.0)
    assert elections.deadline == pytest.approx(200.0 + wait_s)


def test_each_deadline_is_random() -> None:
    rng = FixedRandom(0.0)
    elections = Elections(rng, 0.5, 1.0, 100.0)
    rng.value = 0.8
    elections.reset_deadline(100.0)
    assert elections.deadline == pytest.approx(100.9)


def test_leader_contact_postpones_election(elections: Elections) -> None:
    elections.start_pre_vote(7, "b", 100.0)
    elections.on_leader_contact(100.3)
    assert elections.deadline == pytest.approx(101.05)
    assert elections.pre_vote_term == 0
    assert elections.count_pre_vote(7, "a") == set()


def test_leader_stickiness_lasts_minimum_election_timeout(elections: Elections) -> None:
    elections.on_leader_contact(110.0)
    assert elections.sticks_to_leader(110.499)
    assert not elections.sticks_to_leader(110.5)


def test_leader_stickiness_applies_after_startup(elections: Elections) -> None:
    assert elections.sticks_to_leader(100.499)
    assert not elections.sticks_to_leader(100.5)


def test_leader_stickiness_ends_when_leader_disconnects(elections: Elections) -> None:
    elections.on_leader_contact(110.0)
    elections.on_leader_disconnected(110.1)
    assert not elections.sticks_to_leader(110.1)
    assert 110.1 < elections.deadline <= 110.1 + 0.25


def test_leader_disconnect_never_extends_deadline(elections: Elections) -> None:
    deadline = elections.deadline
    elections.on_leader_disconnected(deadline - 0.01)
    assert elections.deadline == deadline


def test_pre_vote_counts_each_voter_once(elections: Elections) -> None:
    elections.start_pre_vote(7, "b", 100.0)
    assert elections.count_pre_vote(7, "a") == {"a", "b"}
    assert elections.count_pre_vote(7, "a") == {"a", "b"}
    assert elections.count_pre_vote(7, "c") == {"a", "b", "c"}


def test_pre_vote_for_another_term_does_not_count(elections: Elections) -> None:
    assert elections.count_pre_vote(0, "a") == set()
    elections.start_pre_vote(7, "b", 100.0)
    assert elections.count_pre_vote(6, "a") == set()
    elections.on_pre_vote_won(100.0)
    assert elections.count_pre_vote(7, "a") == set()


def test_new_pre_vote_discards_earlier_votes(elections: Elections) -> None:
    elections.start_pre_vote(7, "b", 100.0)
    elections.count_pre_vote(7, "a")
    elections.start_pre_vote(7, "b", 101.0)
    assert elections.count_pre_vote(7, "c") == {"b", "c"}


def test_starting_pre_vote_resets_deadline(elections: Elections) -> None:
    elections.start_pre_vote(7, "b", 105.0)
    assert elections.deadline == pytest.approx(105.75)


def test_each_vote_counts_once_per_term(elections: Elections) -> None:
    assert elections.record_vote(3, "a")
    assert not elections.record_vote(3, "a")
    assert elections.record_vote(3, "c")
    assert elections.record_vote(4, "a")


def test_early_attempt_follows_the_end_of_stickiness(elections: Elections) -> None:
    elections.on_leader_contact(110.0)
    elections.schedule_early_attempt(110.0)
    assert elections.due == pytest.approx(110.515)
    elections.on_leader_contact(110.1)
    assert elections.due == pytest.approx(110.85)


def test_early_attempt_keeps_the_random_timeout_unless_it_wins(elections: Elections) -> None:
    elections.on_leader_contact(110.0)
    elections.schedule_early_attempt(110.0)
    elections.start_pre_vote(7, "b", 110.515)
    assert elections.due == pytest.approx(110.75)
    elections.on_pre_vote_won(110.6)
    assert elections.due == pytest.approx(111.35)


def test_early_attempt_waits_longer_on_a_slower_disk(elections: Elections) -> None:
    elections.sync_s = 0.02
    elections.on_leader_contact(110.0)
    elections.schedule_early_attempt(110.0)
    assert elections.due == pytest.approx(110.555)


def test_no_early_attempt_after_the_leader_has_disconnected(elections: Elections) -> None:
    elections.on_leader_contact(110.0)
    elections.on_leader_disconnected(110.1)
    elections.schedule_early_attempt(110.1)
    assert elections.due == pytest.approx(110.25)


def test_early_attempts_are_suspended_for_a_minute(elections: Elections) -> None:
    elections.on_leader_contact(110.0)
    elections.schedule_early_attempt(110.0)
    elections.suspend_early_attempts(110.0)
    assert elections.due == pytest.approx(110.75)
    for now, wait_s in ((169.9, 0.75), (170.0, 0.515)):
        elections.on_leader_contact(now)
        elections.schedule_early_attempt(now)
        assert elections.due == pytest.approx(now + wait_s)
