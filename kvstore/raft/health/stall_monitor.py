"""Acts on stalled disks and followers. `stalls.py` explains how they are detected, and gives the limits.

- A stalled disk or follower raises an alarm.
- A leader whose disk is stalled transfers leadership.
- A node whose sync hangs leaves consensus.
- Election timeouts grow with the sync latency.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol.alarms import DISK_STALLED
from kvstore.protocol.errors import KvError
from kvstore.raft.elections import Elections
from kvstore.raft.flush import StateFlusher
from kvstore.raft.log.storage_failure import DiskUnresponsive
from kvstore.raft.log.sync import LogSync
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.model.members import Configuration
from kvstore.raft.replicas import Replicas
from kvstore.raft.stalls import (
    FLUSH_STALL_S,
    SYNC_HANG_S,
    SYNC_STALL_S,
    SYNCS_PER_FLUSH,
    UNSYNCED_ENTRIES_MAX,
    StallDetector,
)
from kvstore.system.env import Log


class StallMonitor:
    """Monitors one node. `on_failure(error)` must take the node out of consensus."""

    def __init__(
        self,
        node: Consensus,
        name: str,
        wal: Wal,
        sync: LogSync,
        flusher: StateFlusher,
        elections: Elections,
        log: Log,
        on_failure: Callable[[KvError], None],
    ) -> None:
        self._node = node
        self._name = name
        self._wal = wal
        self._sync = sync
        self._flusher = flusher
        self._elections = elections
        self._log = log
        self._on_failure = on_failure
        self._detector = StallDetector()
        self._is_leading = False
        self._tolerance = 1  # the multiple of the acceptable disk delay at which a leader steps down

    def role_changed(self, *, is_leading: bool) -> None:
        self._is_leading = is_leading
        self._detector.role_changed()

    def check(self, now: float, members: Configuration, replicas: Replicas) -> None:
        """Handle a stalled disk, and report stalled followers to `replicas`."""
        wal = self._wal
        sync = self._sync
        flush_delay = self._flush_delay_ratio(now)
        self._elections.sync_s = sync.recent_min_s
        self._detector.update_alarm(now, sync.median_s, sync.ended_at)
        if now - sync.slow_at > SYNC_HANG_S and now - sync.started_at < SYNC_STALL_S and flush_delay < 1:
            self._tolerance = 1
        if now - sync.started_at > SYNC_HANG_S and wal.last_index - wal.durable_index > UNSYNCED_ENTRIES_MAX:
            self._on_failure(DiskUnresponsive(now - sync.started_at))
        elif self._is_leading:
            match_indexes = {
                member.name: self._node.match_index(member.name)
                for member in members.members
                if member.name != self._name
            }
            replicas.set_stalled(self._detector.stalled_followers(now, self._node.committed, match_indexes))
            self._step_down_if_stalled(now, members, flush_delay)

    def _step_down_if_stalled(self, now: float, members: Configuration, flush_delay: float) -> None:
        node = self._node
        live_voters = (members.voters & node.alive()) - {self._name}
        match_indexes = {peer: node.match_index(peer) for peer in live_voters}
        log_delay, faster_peer = self._detector.leader_delay(
            now, self._wal.last_index, self._wal.durable_index, match_indexes, self._sync.median_s
        )
        if (faster_peer or max(log_delay, flush_delay) > self._tolerance) and live_voters and node.accepting:
            self._log.error("giving up leadership because the disk is stalled", alarm=DISK_STALLED)
            node.transfer(faster_peer, self._on_transfer_done)

    def _on_transfer_done(self, error: KvError | None) -> None:
        if error is None:  # otherwise the next check tries again
            self._tolerance *= 2

    def _flush_delay_ratio(self, now: float) -> float:
        """Return the running flush's duration as a multiple of the acceptable duration."""
        return (now - self._flusher.started_at) / (FLUSH_STALL_S + SYNCS_PER_FLUSH * self._sync.last_s)

    def alarms(self, now: float) -> list[str]:
        """Return the alarm about this node's disk, if it is stalled or was recently."""
        sync = self._sync
        was_stalled = sync.last_s > SYNC_STALL_S and now - sync.slow_at < SYNC_HANG_S  # expires on an idle node
        was_stalled |= self._detector.update_alarm(now, sync.median_s, sync.ended_at)
        is_stalled = was_stalled or now - sync.started_at > SYNC_STALL_S or self._flush_delay_ratio(now) > 1
        return [f"{DISK_STALLED}:{self._name}"] if is_stalled else []
