"""Tracks how far a node lags behind the cluster. The caller supplies the time, in monotonic seconds.

Lag is measured against the leader's commit index, because a follower's own never exceeds the end of its log.
"""

from __future__ import annotations

# Beyond either limit, local reads are noticeably stale and linearizable reads block. A healthy node stays well below
# both, even under load.
LAG_ENTRIES_MAX = 10_000
LAG_MAX_S = 5.0


class LagTracker:
    """One node's lag. `awaits_snapshot` is true if the leader has compacted the entries that this node needs."""

    __slots__ = ("_commit", "_goal", "_goal_since", "awaits_snapshot")

    def __init__(self) -> None:
        self._commit = 0
        self._goal, self._goal_since = 0, 0.0  # a commit index to reach, and its earliest commit time
        self.awaits_snapshot = False

    def on_append(self, commit: int, applied: int, last_contact_at: float) -> None:
        """Record the leader's commit index. `last_contact_at` is when the previous message from a leader arrived."""
        self._commit = commit
        self.awaits_snapshot = False
        if applied >= self._goal:
            self._goal = commit
            self._goal_since = last_contact_at

    def describe(self, commit: int, applied: int, now: float) -> str:
        """Describe the lag, or return "" if up to date. `commit` and `applied` are this node's own indexes."""
        if self.awaits_snapshot:
            return "it is far behind and waiting for a snapshot"
        entries_behind = max(commit, self._commit) - applied
        is_late = applied < self._goal and now - self._goal_since > LAG_MAX_S
        if entries_behind > LAG_ENTRIES_MAX or (entries_behind > 0 and is_late):
            return f"it is {entries_behind} entries behind"
        return ""
