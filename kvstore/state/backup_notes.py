"""The notes on the backups of a cluster. They are a part of the state, so they outlast restarts and changes of leader.

A note takes no revision and makes no event. Otherwise each note would be a change that needs another backup. A backup
does not hold the notes: a restored cluster has no backup yet.

Times are by the clock of the leader that took the note. Log time would not do: it stands still while all nodes are off.
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.msgpack import decode
from msgspec.structs import replace

from kvstore.protocol.model import NoteBackup
from kvstore.state.storage.layout import M_BACKUPS
from kvstore.state.storage.storage import Storage

BACKUP_FAILED, BACKUP_LATE = "backup_failed", "backup_late"
"""The names of the alarms."""

# A follower of backups that has lost history goes on with a new base. The alarm must last until somebody has seen it.
_FAILED_MS_MIN = 3600 * 1000
# A follower sends a note every 10 s. Two minutes are enough for a restart of its machine.
_LATE_MS = 120 * 1000
# After a week without a note, the follower counts as switched off on purpose.
_FORGOTTEN_MS = 7 * 24 * 3600 * 1000


class BackupNotes(Struct, array_like=True, frozen=True):
    """The newest backup has the store as it was at `saved_ms` and at `revision`. That of a follower has it as it was at
    `followed_ms`. At `failed_ms`, a backup last failed with `problem`. Times are since 1970, and 0 means never."""

    saved_ms: int = 0
    revision: int = 0
    followed_ms: int = 0
    failed_ms: int = 0
    problem: str = ""

    @classmethod
    def load(cls, storage: Storage) -> BackupNotes:
        stored = storage.get(M_BACKUPS)
        return cls() if stored is None else decode(stored, type=cls)

    def after(self, note: NoteBackup) -> BackupNotes:
        """Return the notes with one more. A time in the future came from a wrong clock, and is replaced."""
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
        """Return the alarms that are on at this time since 1970."""
        has_failed = self.failed_ms and (self.saved_ms < self.failed_ms or now_ms - self.failed_ms < _FAILED_MS_MIN)
        is_late = _LATE_MS < now_ms - self.followed_ms < _FORGOTTEN_MS and self.followed_ms
        return (BACKUP_FAILED,) * bool(has_failed) + (BACKUP_LATE,) * bool(is_late)

    def is_followed(self, now_ms: int) -> bool:
        """Return whether a follower of backups has reported lately."""
        return bool(self.followed_ms) and now_ms - self.followed_ms <= _LATE_MS

    def statistics(self, now_ms: int) -> dict[str, float]:
        """Return the ages in seconds, and the revision. Without such a backup, they are left out."""
        found: dict[str, float] = {}
        if self.saved_ms:
            found.update(backup_age_seconds=max(0, now_ms - self.saved_ms) / 1000, backup_revision=self.revision)
        if self.followed_ms:
            found.update(backup_follower_age_seconds=max(0, now_ms - self.followed_ms) / 1000)
        return found
