"""The cluster's backup status, replicated so that it survives restarts and leader changes.

Updating it creates no revision or event, because otherwise every backup would cause a change that needs another backup.
The status itself is not backed up, since a restored cluster has no backup yet.

Timestamps come from the leader's wall clock rather than log time, which stops while the whole cluster is down.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.msgpack import decode
from msgspec.structs import replace

from kvstore.protocol.model import ROLLBACK_PROBLEM, NoteBackup
from kvstore.state.storage.layout import M_BACKUPS
from kvstore.state.storage.storage import Storage

BACKUP_FAILED, BACKUP_LATE = "backup_failed", "backup_late"
"""Alarm names."""

# A backup follower that misses history recovers with a new base backup, so keep the alarm on long enough to be seen.
_FAILURE_ALARM_MS_MIN = 3600 * 1000
# A follower reports every 10 s. Two minutes allows for a reboot of its host.
_FOLLOWER_LATE_AFTER_MS = 120 * 1000
# A follower that has been silent for a week is assumed to have been stopped deliberately.
_FOLLOWER_RETIRED_AFTER_MS = 7 * 24 * 3600 * 1000


class BackupNotes(Struct, array_like=True, frozen=True):
    """The latest backup results. Timestamps are Unix times, with 0 meaning never.

    - `saved_ms`, `revision`: the point in time that the newest backup covers.
    - `followed_ms`: the point in time that the backup follower has reached.
    - `failed_ms`, `problem`: the time and cause of the last failure.
    """

    saved_ms: int = 0
    revision: int = 0
    followed_ms: int = 0
    failed_ms: int = 0
    problem: str = ""

    @classmethod
    def load(cls, storage: Storage) -> BackupNotes:
        stored = storage.get(M_BACKUPS)
        return cls() if stored is None else decode(stored, type=cls)

    def with_note(self, note: NoteBackup) -> BackupNotes:
        """Return a copy updated with `note`. Future timestamps are treated as clock errors and replaced."""
        if note.problem:
            return replace(self, failed_ms=note.clock_ms, problem=note.problem)
        saved_ms = max(1, note.clock_ms - note.age_ms)
        notes = replace(self, failed_ms=min(self.failed_ms, note.clock_ms))
        if note.following:
            notes = replace(notes, followed_ms=saved_ms)
        if not saved_ms < self.saved_ms <= note.clock_ms:
            notes = replace(notes, saved_ms=saved_ms, revision=note.revision)
        return notes

    def alarms(self, now_ms: int) -> tuple[str, ...]:
        has_failed = self.failed_ms and (
            self.saved_ms < self.failed_ms or now_ms - self.failed_ms < _FAILURE_ALARM_MS_MIN
        )
        is_late = _FOLLOWER_LATE_AFTER_MS < now_ms - self.followed_ms < _FOLLOWER_RETIRED_AFTER_MS and self.followed_ms
        alarms = {BACKUP_FAILED: has_failed, BACKUP_LATE: is_late}
        return tuple(name for name, is_active in alarms.items() if is_active)

    def has_active_follower(self, now_ms: int) -> bool:
        return bool(self.followed_ms) and now_ms - self.followed_ms <= _FOLLOWER_LATE_AFTER_MS

    def statistics(self, now_ms: int) -> dict[str, float]:
        metrics: dict[str, float] = {}
        if self.saved_ms:
            metrics.update(backup_age_seconds=max(0, now_ms - self.saved_ms) / 1000, backup_revision=self.revision)
        if self.followed_ms:
            metrics.update(backup_follower_age_seconds=max(0, now_ms - self.followed_ms) / 1000)
        if self.failed_ms:
            metrics.update(backup_failure_age_seconds=max(0, now_ms - self.failed_ms) / 1000)
        if ROLLBACK_PROBLEM in self.problem:
            metrics.update(rollback_timestamp_seconds=self.failed_ms / 1000)
        return metrics
