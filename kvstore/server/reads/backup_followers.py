"""The followers of backups, as the leader knows them. A compaction waits until they have saved what it would forget.

Each poll of a follower says which revision it needs next. The leader keeps that only in its memory. So a new leader
first gives the followers time to find it, if the notes on backups say that there is one.
"""

from __future__ import annotations

from collections.abc import Callable

from cachetools import TTLCache

from kvstore.protocol import model
from kvstore.state.machine import Machine
from kvstore.system.env import Clock

# A follower polls five times a second. This is also enough for its restart, or for an election.
ALIVE_S = 10.0
# A cluster has one or two followers, and each restart of one counts as another for `ALIVE_S`.
_FOLLOWERS_MAX = 1024
_NOT_MET_YET = -1


class BackupFollowers:
    """Each node has one."""

    def __init__(self, clock: Clock, machine: Callable[[], Machine]) -> None:
        self._clock, self._machine = clock, machine
        self._needed: TTLCache[int, int] = TTLCache(_FOLLOWERS_MAX, ALIVE_S, clock.monotonic)  # by follower
        self._held_since = self._held_at = -ALIVE_S
        self._held_revision = 0  # the lowest that waits

    def asked(self, request: model.ReadChanges) -> None:
        """Note a poll. If it asks for no changes, the follower keeps its position, or begins at the next revision."""
        first = self._needed.get(request.follower, self._machine().revision + 1)
        self._needed[request.follower] = request.revision or first

    def began_to_lead(self) -> None:
        if self._machine().backups.is_followed(self._clock.wall_ms()):
            self._needed[_NOT_MET_YET] = 0

    def hold_back(self, revision: int) -> bool:
        """Return whether a compaction up to `revision` must wait. Ask again within `ALIVE_S`, or the wait begins anew.

        After `model.COMPACTION_WAIT_S`, the response is False, whatever the followers need.
        """
        machine, now = self._machine(), self._clock.monotonic()
        is_valid = machine.compacted_revision < revision <= machine.revision  # the state refuses all others
        if not is_valid or revision < min(self._needed.values(), default=model.INT64_MAX):
            return False
        if now - self._held_at >= ALIVE_S or machine.compacted_revision >= self._held_revision:
            self._held_since, self._held_revision = now, revision
        self._held_at, self._held_revision = now, min(revision, self._held_revision)
        return now - self._held_since < model.COMPACTION_WAIT_S
