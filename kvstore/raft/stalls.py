"""Detects nodes that are alive but make no progress. Pure: the caller passes the time in, in monotonic seconds.

A slow sync runs in a thread, so a leader whose disk hangs keeps sending heartbeats while nothing commits. It must
step aside, but only if that helps: when all disks are slow, an election only adds delay. The leader therefore compares
itself with the fastest other voter, which writes the same entries at the same time.

Slow disks vary, so a peer may be faster by luck. A node that leads again before its disk has recovered therefore waits
twice as long as before: its `patience`. This ends a series of useless transfers after a few rounds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

from msgspec import Struct

# A busy disk can take a few hundred milliseconds. After this time, and a transfer, writes resume within two seconds.
SYNC_STALL_S = 1.0
# An entry that arrives during a sync waits for two syncs. The other factor of two is a margin for equally slow disks.
SLOWER_MAX = 4
# Flushing the state normally takes about a second, and several syncs. Writes continue meanwhile, so there is no hurry.
FLUSH_STALL_S, SYNCS_PER_FLUSH = 10.0, 8
# A node leaves consensus until its sync returns, if that takes this long and the others go on without it. This bounds
# its unsynced entries. A cluster that waits for this node has at most a quarter as many in flight.
SYNC_HANG_S, UNSYNCED_ENTRIES_MAX = 10.0, 16
# A follower that is restarting acknowledges entries again within this time.
FOLLOWER_STALL_S = 5.0


class _Unsynced(Struct):
    """An entry that the leader has not synced. `peer_s` is how long the fastest other voter needed for it."""

    index: int
    appended_at: float
    peer_s: float = math.inf


class Stalls:
    """The progress of one leader and its followers. Call both methods about once for each heartbeat."""

    def __init__(self) -> None:
        self._unsynced: deque[_Unsynced] = deque()  # at most one for each unsynced entry
        self._progress: dict[str, tuple[int, float]] = {}  # by peer: its last index, and since when it has stood there

    def leader_delay(self, now: float, last_index: int, durable_index: int, peer_index: int) -> float:
        """Return how long the leader's log has taken, as a multiple of what is acceptable beside another voter's log,
        which is durable up to `peer_index`."""
        unsynced = self._unsynced
        while unsynced and unsynced[0].index <= durable_index:
            unsynced.popleft()
        if last_index > (unsynced[-1].index if unsynced else durable_index):
            unsynced.append(_Unsynced(last_index, now))
        for entry in unsynced:
            if entry.index <= peer_index:
                entry.peer_s = min(entry.peer_s, now - entry.appended_at)
        return max(
            ((now - one.appended_at) / max(SYNC_STALL_S, SLOWER_MAX * one.peer_s) for one in unsynced), default=0
        )

    def stalled_followers(self, now: float, commit_index: int, held: Mapping[str, int]) -> list[str]:
        """Return the followers that lack committed entries and do not catch up. `held` has the last index of each."""
        before, self._progress = self._progress, {}
        for peer, index in held.items():
            if index < commit_index:
                self._progress[peer] = before[peer] if peer in before and before[peer][0] == index else (index, now)
        return sorted(peer for peer, (_, since) in self._progress.items() if now - since > FOLLOWER_STALL_S)
