"""How long compaction waits for continuous backups to catch up."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvstore.protocol.model import COMPACTION_WAIT_S, ReadChanges
from kvstore.server.reads.backup_followers import FOLLOWER_TTL_S, BackupFollowers
from kvstore.state.backup_notes import BackupNotes


class Leader:
    def __init__(self) -> None:
        self.now = 0.0
        self.machine: Any = SimpleNamespace(revision=100, compacted_revision=0, backups=BackupNotes())
        clock: Any = SimpleNamespace(monotonic=lambda: self.now, wall_ms=lambda: 10**9)
        self.followers = BackupFollowers(clock, self.machine)

    def compaction_delay_s(self, revision: int, *polls: ReadChanges) -> float:
        started_at = self.now
        while True:
            for poll in polls:
                self.followers.record_poll(poll)
            if not self.followers.should_delay_compaction(revision):
                return self.now - started_at
            self.now += 1


def test_compaction_waits_for_slowest_follower_up_to_limit() -> None:
    leader = Leader()
    polls = (ReadChanges(50, follower=1), ReadChanges(follower=1), ReadChanges(101, follower=2))
    assert leader.compaction_delay_s(49, *polls) == leader.compaction_delay_s(101, *polls) == 0
    for revision in (50, 100):  # the limit applies to each compaction separately
        assert leader.compaction_delay_s(revision, *polls) == COMPACTION_WAIT_S
        leader.machine.compacted_revision = revision


def test_abandoned_compaction_does_not_shorten_later_wait() -> None:
    leader = Leader()
    poll = ReadChanges(50)
    leader.followers.record_poll(poll)
    assert leader.followers.should_delay_compaction(60)
    leader.now += 3600
    assert leader.compaction_delay_s(60, poll) == COMPACTION_WAIT_S


def test_dead_follower_is_forgotten() -> None:
    leader = Leader()
    leader.followers.record_poll(ReadChanges(50))
    assert leader.compaction_delay_s(100) == FOLLOWER_TTL_S


def test_new_leader_waits_only_if_backup_follower_was_recently_active() -> None:
    leader = Leader()
    for followed_ms, wait_s in ((0, 0), (1, 0), (10**9, FOLLOWER_TTL_S)):
        leader.machine.backups = BackupNotes(followed_ms=followed_ms)
        leader.followers.on_elected()
        assert leader.compaction_delay_s(100) == wait_s
