"""Log time: the timestamps that a leader assigns to log entries, by which leases and sessions expire.

Log time never advances more than 1 % faster than real time, whichever node leads. Neither a new leader with a fast
clock nor a forward clock jump can therefore expire a lease early. Nor does it run more than 1 % slower, so leases still
expire after a clock is set back. It stops while the whole cluster is down, in which case leases last longer.

    elapsed = monotonic time since base
    stamp = the wall clock, clamped between base + elapsed / 1.01 and base + elapsed x 1.01

`base` is the newest log time known to this node, paired with a monotonic clock reading. The reading is taken when
another leader's entry is applied, or when one of our own entries is stamped. (Using the apply time for our own entries
would lose the commit latency on every entry, and log time would stall under steady load.) When leadership changes, our
own stamps may never commit, so `base` reverts to the newest applied entry.

An empty store has no leases to shorten, so its first stamp is the wall clock. A state without a log time may also mean
that the log has not been replayed yet, so the leader proposes nothing until `is_known`.

An embedded store is closed as a matter of course, so it adds its downtime to log time (`counts_downtime`). Each entry
records the wall clock along with its log time, and the downtime is measured from the last one. A crash therefore cannot
make any time count twice. The recorded clock never goes back, so a clock that was set back adds nothing until it has
caught up.
"""

from __future__ import annotations

from kvstore.system.env import Clock

# The factor by which log time may run faster or slower than the monotonic clock. This exceeds normal clock drift
# (crystals are accurate to 0.01 %), but is negligible for a lease.
_CLOCK_RATE_MAX = 1.01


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
        "counts_downtime",
        "is_catching_up",
    )

    def __init__(self, clock: Clock, log_time_ms: int, stamped_index: int = 0) -> None:
        """`log_time_ms` is the state's log time when it was opened, or 0 if it has none."""
        self._clock = clock
        # Use floats, because many entries may be stamped per millisecond and rounding would lose time on each.
        self._applied_ms = self._base_ms = float(log_time_ms)
        self._applied_at = self._base_at = clock.monotonic()
        self._applied_index = stamped_index
        self._floor_ms = 0
        self._is_empty = False
        # Set until a new leader has applied its predecessor's entries. Meanwhile it does not outrun its wall clock,
        # because they may have granted a lease long after `base`, at much the same log time.
        self.is_catching_up = False
        self.counts_downtime = False

    @property
    def is_known(self) -> bool:
        """Whether there is a log time to count from, or the store is known to be empty."""
        if self.counts_downtime and self.is_catching_up:
            return False
        return self._is_empty or self._base_ms > 0.0

    def finish_catching_up(self, applied_wall_ms: int) -> None:
        """Note that all earlier entries are applied. The last was stamped at `applied_wall_ms`, or 0 if unknown."""
        self.is_catching_up = False
        if self.counts_downtime and applied_wall_ms:
            downtime_ms = max(0, self._clock.wall_ms() - applied_wall_ms)
            self._floor_ms = int(self._applied_ms) + downtime_ms
            self._base_ms = float(self._floor_ms)
            self._base_at = self._clock.monotonic()

    def mark_empty(self) -> None:
        """Mark the store as empty: this leader has applied all earlier entries, and none had a log time."""
        self._is_empty = True

    def observe(self, log_time_ms: int, stamped_index: int) -> None:
        """Record the state's log time, as set by the entry at `stamped_index`, which may be our own.

        Up to version 3.2.0, a leader whose wall clock is behind gives many entries the same log time. We count from
        the last of them, because counting from the first would shorten the leases granted by the later ones.
        """
        if stamped_index > self._applied_index:
            self._applied_index = stamped_index
            self._applied_ms, self._applied_at = float(log_time_ms), self._clock.monotonic()
        # Our own stamps are usually newer than the applied log time, unless an earlier leader's were applied late.
        if not self._floor_ms or self._applied_ms > self._base_ms:
            self._base_ms, self._base_at = self._applied_ms, self._applied_at

    def discard_own_stamps(self) -> None:
        """Discard our own stamps after a leadership change, because they may never be committed."""
        self._base_ms, self._base_at = self._applied_ms, self._applied_at
        self._floor_ms = 0
        self._is_empty = False

    def now_ms(self) -> int:
        """Return the stamp that an entry would get now."""
        return max(int(self._limit_ms(self._clock.monotonic())), self._floor_ms)

    def stamp(self) -> int:
        """Return the log time for the next entry, which is never less than the previous stamp."""
        now = self._clock.monotonic()
        limit_ms = max(self._limit_ms(now), float(self._floor_ms))
        self._base_ms = limit_ms
        self._base_at = now
        self._floor_ms = int(limit_ms)
        return self._floor_ms

    def _limit_ms(self, now: float) -> float:
        wall_ms = float(self._clock.wall_ms())
        if not self._base_ms:
            return wall_ms if self._is_empty else 0.0
        elapsed_ms = (now - self._base_at) * 1000.0
        earliest_ms = self._base_ms if self.is_catching_up else self._base_ms + elapsed_ms / _CLOCK_RATE_MAX
        latest_ms = self._base_ms + elapsed_ms * _CLOCK_RATE_MAX
        return min(max(wall_ms, earliest_ms), latest_ms)
