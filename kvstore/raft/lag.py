"""Says whether a node is behind the cluster. Pure: the caller passes the time in, in monotonic seconds.

A follower's own commit index cannot tell that: it never passes the end of the follower's log. This module therefore
tracks the commit index that the leader reports.
"""

from __future__ import annotations

# A node that lags by more entries, or for longer, serves old local reads and lets linearizable ones wait. A busy node
# that is healthy stays far below both.
BEHIND_MAX = 10_000
BEHIND_MAX_S = 5.0


class Lag:
    """The lag of one node. `awaits_snapshot`: the leader no longer has the entries that this node needs."""

    __slots__ = ("_commit", "_goal", "_goal_since", "awaits_snapshot")

    def __init__(self) -> None:
        self._commit = 0
        self._goal, self._goal_since = 0, 0.0  # a commit index of the leader, and since when it may have been committed
        self.awaits_snapshot = False

    def heard_append(self, commit: int, applied: int, heard_before_at: float) -> None:
        """Note the leader's commit index. `heard_before_at` is when this node last heard a leader before."""
        self._commit, self.awaits_snapshot = commit, False
        if applied >= self._goal:
            self._goal, self._goal_since = commit, heard_before_at

    def why_behind(self, commit: int, applied: int, now: float) -> str:
        """Return how this node is behind; empty if it is up to date. `commit` and `applied` are its own indexes."""
        if self.awaits_snapshot:
            return "it is far behind, and waits for a snapshot"
        entries = max(commit, self._commit) - applied
        is_late = applied < self._goal and now - self._goal_since > BEHIND_MAX_S
        return f"it is {entries} entries behind" if entries > BEHIND_MAX or (entries > 0 and is_late) else ""
