"""Log time: the timestamps that a leader gives to its log entries. Leases and sessions expire by log time.

The rule: log time never runs ahead of real time by more than 1 %, whoever leads. So a new leader whose clock is ahead
cannot expire a lease early, and a clock that jumps forward does no harm. Log time may fall behind real time, if a clock
jumps back or the whole cluster is down. Then leases last longer.

    stamp = max(last own stamp, min(wall clock, base + 1.01 x monotonic time since base))

`base` is the newest log time that this node knows, together with a moment of its monotonic clock. For an entry of
another leader, that is the moment when it was applied here. For an own entry, it is the moment of its stamp. (If own
entries also counted from their apply, the time between stamp and apply would be lost at every entry. Under steady load,
log time would stand still.) When leadership begins or ends, own stamps no longer count, because they may never have
been committed. Then `base` is the newest applied entry, and the moment when it was applied here.

The first stamp of an empty store is the wall clock: there is no lease to shorten. But a state without a log time may
also belong to a log that is not replayed yet. So the leader proposes nothing until it knows (`is_known`).
"""

from __future__ import annotations

from kvstore.system.env import Clock

# How much faster than the monotonic clock log time may run. This is more than two clocks differ (crystals are exact to
# 0.01 %), and too little to matter for a lease.
_RATE = 1.01


class LogClock:
    __slots__ = (
        "_applied_at",
        "_applied_index",
        "_applied_ms",
        "_base_at",
        "_base_ms",
        "_clock",
        "_floor_ms",
        "_is_empty",
    )

    def __init__(self, clock: Clock, log_time_ms: int, stamped_index: int = 0) -> None:
        """`log_time_ms` is that of the state as the node opened it, or 0 if it has none."""
        self._clock = clock
        # Milliseconds with a fraction: many entries are stamped within one millisecond, and none may lose its part.
        self._applied_ms = self._base_ms = float(log_time_ms)
        self._applied_at = self._base_at = clock.monotonic()
        self._applied_index = stamped_index
        self._floor_ms = 0
        self._is_empty = False

    @property
    def is_known(self) -> bool:
        """True if there is a log time to count from, or if the store is surely empty."""
        return self._is_empty or self._base_ms > 0.0

    def begin(self) -> None:
        """Note that the store is empty: this leader has applied all earlier entries, and none had a log time."""
        self._is_empty = True

    def observe(self, log_time_ms: int, stamped_index: int) -> None:
        """Take the log time of the state, which the entry at `stamped_index` has set. It may be one of our own stamps.

        Count from the last entry that had this log time. If wall clocks are behind, many entries have the same log
        time. If it counted from the first of them, log time would leap forward, and shorten the leases that the later
        entries have granted.
        """
        if stamped_index > self._applied_index:
            self._applied_index = stamped_index
            self._applied_ms, self._applied_at = float(log_time_ms), self._clock.monotonic()
        # Own stamps are usually newer. But if this wall clock is behind, the applied log time is above them.
        if not self._floor_ms or self._applied_ms > self._base_ms:
            self._base_ms, self._base_at = self._applied_ms, self._applied_at

    def forget_own(self) -> None:
        """Forget our own stamps, because leadership began or ended. They may never have been committed."""
        self._base_ms, self._base_at = self._applied_ms, self._applied_at
        self._floor_ms = 0
        self._is_empty = False

    def now_ms(self) -> int:
        """Return the stamp that an entry would get now."""
        return max(int(self._limit_ms(self._clock.monotonic())), self._floor_ms)

    def stamp(self) -> int:
        """Return the log time for the next entry. It is never below an earlier one."""
        now = self._clock.monotonic()
        limit_ms = max(self._limit_ms(now), float(self._floor_ms))
        self._base_ms, self._base_at = limit_ms, now
        self._floor_ms = int(limit_ms)
        return self._floor_ms

    def _limit_ms(self, now: float) -> float:
        wall_ms = float(self._clock.wall_ms())
        if not self._base_ms:
            return wall_ms if self._is_empty else 0.0
        return min(wall_ms, self._base_ms + (now - self._base_at) * 1000.0 * _RATE)
