"""Tracks backup followers on the leader, so that compaction waits until they have saved the affected revisions.

Each poll reports the next revision that the follower needs. This is kept only in memory, so if the backup records show
an active follower, a new leader first gives it time to reconnect.
"""

from __future__ import annotations

from cachetools import TTLCache

from kvstore.protocol import model
from kvstore.state.machine import Machine
from kvstore.system.env import Clock

# Followers poll five times a second, but this timeout also allows for a follower restart or an election.
FOLLOWER_TTL_S = 10.0
# A cluster typically has one or two followers, but each restart adds an entry for `FOLLOWER_TTL_S`.
_FOLLOWERS_MAX = 1024
_UNKNOWN_FOLLOWER = -1


class BackupFollowers:
    def __init__(self, clock: Clock, machine: Machine) -> None:
        self._clock = clock
        self._machine = machine
        # By follower id.
        self._next_revisions: TTLCache[int, int] = TTLCache(_FOLLOWERS_MAX, FOLLOWER_TTL_S, clock.monotonic)
        self._delayed_since = self._last_delayed_at = -FOLLOWER_TTL_S
        self._delayed_revision = 0  # the lowest revision whose compaction is being delayed

    def record_poll(self, request: model.ReadChanges) -> None:
        """Record a poll. Without a revision, the follower keeps its position or starts at the next revision."""
        position = self._next_revisions.get(request.follower, self._machine.revision + 1)
        self._next_revisions[request.follower] = request.revision or position

    def on_elected(self) -> None:
        if self._machine.backups.has_active_follower(self._clock.wall_ms()):
            self._next_revisions[_UNKNOWN_FOLLOWER] = 0

    def should_delay_compaction(self, revision: int) -> bool:
        """Return whether a compaction up to `revision` must wait.

        Returns False after `model.COMPACTION_WAIT_S` regardless of the followers. That timeout restarts if calls are
        `FOLLOWER_TTL_S` or more apart.
        """
        machine = self._machine
        now = self._clock.monotonic()
        is_valid = machine.compacted_revision < revision <= machine.revision  # the state machine rejects others
        if not is_valid or revision < min(self._next_revisions.values(), default=model.INT64_MAX):
            return False
        if now - self._last_delayed_at >= FOLLOWER_TTL_S or machine.compacted_revision >= self._delayed_revision:
            self._delayed_since = now
            self._delayed_revision = revision
        self._last_delayed_at, self._delayed_revision = now, min(revision, self._delayed_revision)
        return now - self._delayed_since < model.COMPACTION_WAIT_S
