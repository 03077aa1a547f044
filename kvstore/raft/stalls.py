"""Detects nodes that are alive but make no progress. The caller supplies the time, in monotonic seconds.

A slow sync runs in a thread, so a leader whose disk hangs keeps sending heartbeats while nothing commits. It must step
down, but only if that helps: when all disks are slow, an election only adds delay. The leader therefore compares itself
with the other voters, which write the same entries at the same time. One very long sync is enough evidence. Shorter
ones count only if the same voter is persistently far faster.

The latency of slow disks varies, so a peer may be faster by chance. If a node becomes leader again before its disk has
recovered, it therefore tolerates twice the delay before stepping down. This ends a series of useless transfers after a
few rounds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping

from msgspec import Struct

from kvstore.raft.log.sync import VERY_SLOW_SYNC_S

# A sync counts as stalled after this long; a busy disk can take a few hundred milliseconds. Including the leadership
# transfer, writes then resume within two seconds.
SYNC_STALL_S = 1.0
# A leader whose syncs exceed `VERY_SLOW_SYNC_S` steps down only after a voter has been much faster for at least
# `SLOW_PERIOD_MIN_S`. Each sync contributes at most `SAMPLE_MAX_S` to that period, so it takes several.
SLOW_PERIOD_MIN_S = 3.0
SAMPLE_MAX_S = 0.4
# A disk counts as slow for this long without new evidence. The alert fires after one minute.
SLOW_DISK_TTL_S = 300.0
# How many times slower than a peer the leader may be. An entry that arrives during a sync waits for two syncs, and a
# further factor of two allows for variation between equally slow disks.
SLOWDOWN_MAX = 4
# Flushing the state normally takes about a second, and several syncs. Writes continue meanwhile, so there is no hurry.
FLUSH_STALL_S = 10.0
SYNCS_PER_FLUSH = 8
# A node leaves consensus if a sync hangs for this long while the others continue without it, which bounds its unsynced
# entries. A cluster that is waiting for this node has at most a quarter as many in flight.
SYNC_HANG_S = 10.0
UNSYNCED_ENTRIES_MAX = 16
# A follower that is restarting acknowledges entries again within this time.
FOLLOWER_STALL_S = 5.0


class _UnsyncedEntry(Struct):
    """An entry that the leader has not synced. `peer_s` is how long each other voter took to acknowledge it."""

    index: int
    appended_at: float
    peer_s: dict[str, float]


class StallDetector:
    """The progress of a node's disk and, while it leads, of its followers. Update it at least once per heartbeat."""

    def __init__(self) -> None:
        self._slow_at, self._acceptable_s = -math.inf, math.inf  # when the disk was last too slow, and the limit used
        self._required_s = SLOW_PERIOD_MIN_S  # doubles with each transfer, in case the slowness follows the leadership
        self.role_changed()

    def role_changed(self) -> None:
        self._compared_at = -math.inf
        self._faster_for_s: dict[str, float] = {}  # how long each voter has been much faster
        self._unsynced: deque[_UnsyncedEntry] = deque()  # at most one for each unsynced entry
        self._progress: dict[str, tuple[int, float]] = {}  # each peer's match index, and when it last changed

    def leader_delay(
        self, now: float, last_index: int, durable_index: int, match_indexes: Mapping[str, int], sync_s: float
    ) -> tuple[float, str]:
        """Compare the leader's disk with those of the voters in `match_indexes`.

        Return the leader's sync delay as a multiple of the acceptable delay, and the name of a voter that is
        persistently much faster than the leader's typical `sync_s`, or "".
        """
        unsynced = self._unsynced
        delay = 0.0
        faster_peer = ""
        if sync_s <= VERY_SLOW_SYNC_S:
            self._faster_for_s.clear()
        elif unsynced and unsynced[0].index <= durable_index:
            step_s = min(SAMPLE_MAX_S, now - self._compared_at)
            self._compared_at = now
            for peer in sorted(match_indexes):
                limit_s = max(VERY_SLOW_SYNC_S, SLOWDOWN_MAX * unsynced[0].peer_s.get(peer, math.inf))
                previous_s = self._faster_for_s.get(peer, 0.0)
                self._faster_for_s[peer] = previous_s + step_s if sync_s > limit_s else previous_s / 2
                if self._faster_for_s[peer] > self._required_s:
                    faster_peer = peer
                    self._slow_at = now
                    self._acceptable_s = limit_s
                    self._required_s *= 2
        while unsynced and unsynced[0].index <= durable_index:
            unsynced.popleft()
        if last_index > (unsynced[-1].index if unsynced else durable_index):
            unsynced.append(_UnsyncedEntry(last_index, now, {}))
        for entry in unsynced:
            age_s = now - entry.appended_at
            entry.peer_s = {peer: age_s for peer in match_indexes if match_indexes[peer] >= entry.index} | entry.peer_s
            limit_s = max(SYNC_STALL_S, SLOWDOWN_MAX * min(entry.peer_s.values(), default=math.inf))
            delay = max(delay, age_s / limit_s)
            if age_s > limit_s:
                self._slow_at, self._acceptable_s = now, limit_s / 2  # the entry may have waited for two syncs
        return delay, faster_peer

    def update_alarm(self, now: float, sync_s: float, synced_at: float) -> bool:
        """Return whether a disk that was too slow for a leader is still slow. Each slow sync extends the alarm."""
        if now - self._slow_at > SLOW_DISK_TTL_S:
            self._acceptable_s = math.inf
            self._required_s = SLOW_PERIOD_MIN_S
        if is_slow := sync_s > self._acceptable_s:
            self._slow_at = max(self._slow_at, synced_at)
        return is_slow

    def stalled_followers(self, now: float, commit_index: int, match_indexes: Mapping[str, int]) -> list[str]:
        """Return the followers that are behind the commit index and are not making progress."""
        previous, self._progress = self._progress, {}
        for peer, index in match_indexes.items():
            if index < commit_index:
                self._progress[peer] = (
                    previous[peer] if peer in previous and previous[peer][0] == index else (index, now)
                )
        return sorted(peer for peer, (_, since) in self._progress.items() if now - since > FOLLOWER_STALL_S)
