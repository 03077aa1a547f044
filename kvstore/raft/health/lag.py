"""Measures how far a node lags behind the cluster, by timing read barriers on its own monotonic clock.

Once a barrier completes, the node has applied every write that was acknowledged before the barrier started. Its lag is
therefore at most the age of the newest completed barrier. Messages from the leader prove nothing of the kind, because
they may have been queued for any length of time. A barrier writes nothing to the log.

A node that is *behind* is not ready, closes its watches and rejects linearizable reads, so that its clients move. The
leader is never behind, which leaves them one node even if all followers are overloaded.
"""

from __future__ import annotations

from functools import partial

from kvstore.protocol.errors import KvError
from kvstore.raft.reads import ReadIndex

# Each probe costs the leader about as much as a heartbeat.
PROBE_INTERVAL_S = 0.5
# Long enough for several elections, but shorter than a client's default timeout, so that it can still try another node.
LAG_MAX_S = 3.5
# The limit grows with longer election timeouts, so that a failover does not close every watch.
_ELECTIONS_TOLERATED = 3
# A node that stays behind for this many probes (15 s or more) raises an alarm. Most restarts catch up sooner.
LATE_PROBES_MAX = 30


class LagTracker:
    """One node's lag. The node calls `probe`, or `confirm` if it leads, whenever `probe_at` has passed."""

    __slots__ = ("_current_at", "_has_caught_up", "_late_probes", "_limit_s", "probe_at")

    def __init__(self, now: float, election_timeout_s: float) -> None:
        self._limit_s = max(LAG_MAX_S, _ELECTIONS_TOLERATED * election_timeout_s)
        self.probe_at = now
        self._current_at = now
        self._has_caught_up = False  # since this node started
        self._late_probes = 0

    def is_behind(self, now: float) -> bool:
        return now - self._current_at > self._limit_s

    @property
    def is_too_slow(self) -> bool:
        return self._late_probes >= LATE_PROBES_MAX

    def describe(self, now: float) -> str:
        """Return why the node is not up to date, or "" if it is."""
        if self.is_behind(now):
            return f"it was last up to date {now - self._current_at:.0f} s ago"
        return "" if self._has_caught_up else "it has not caught up since it started"

    def probe(self, now: float, reads: ReadIndex, *, is_receiving_snapshot: bool) -> None:
        """Start a barrier. A snapshot may take any time without raising the alarm, because the leader monitors it."""
        self.probe_at = now + PROBE_INTERVAL_S
        if self.is_behind(now) and not is_receiving_snapshot:
            self._late_probes += 1
        reads.request(partial(self._on_barrier, now))

    def confirm(self, current_at: float) -> None:
        """Record that the node has applied every write that was acknowledged before `current_at`."""
        self.probe_at = max(self.probe_at, current_at + PROBE_INTERVAL_S)
        self._current_at = max(self._current_at, current_at)
        self._has_caught_up = True
        self._late_probes = 0

    def _on_barrier(self, started_at: float, error: KvError | None) -> None:
        if error is None:
            self.confirm(started_at)
