"""Which snapshots may replace a damaged state. See `tests/cluster/faults/test_damage.py` for whole repairs."""

from __future__ import annotations

from unittest.mock import Mock

from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.snapshot.repair import SnapshotRequester

MIN_INDEX = 40


def rejection_code(requester: SnapshotRequester, peer: str, index: int = MIN_INDEX) -> str:
    rejection = requester.check_offer(peer, Checkpoint(index, 1, b""), MIN_INDEX)
    return rejection.code if rejection else ""


def test_replacement_must_come_from_a_voter_and_reach_the_log() -> None:
    requester = SnapshotRequester(Mock(voters={"b"}), Mock(), Mock(is_active=False))
    assert rejection_code(requester, "learner") == "not_voter"
    assert rejection_code(requester, "b", MIN_INDEX - 1) == "snapshot_declined"
    assert rejection_code(requester, "b") == ""


def test_second_voter_cannot_interrupt_a_repair() -> None:
    receiver = Mock(is_active=False)
    requester = SnapshotRequester(Mock(voters={"b", "c"}), Mock(), receiver)
    assert rejection_code(requester, "b") == ""
    receiver.is_active = True
    assert rejection_code(requester, "c") == "snapshot_declined"
    assert rejection_code(requester, "b") == ""
