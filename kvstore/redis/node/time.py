"""Redis time: the clock behind key expiry, `TIME` and stream ids.

Log time (`server/writes/log_clock.py`) stops during an outage, whereas Redis time follows real time. Each log entry
carries bounds on real time, confirmed by a majority of clocks (`raft/clocks.py`). The rules are:

- Redis time leaps forward to the lower bound, and never goes back.
- Otherwise it follows the leader's monotonic clock, slowed by 1 %, so keys still expire if most clocks are behind.
- If the upper bound is close, the time is *certain*, and TTLs count from the upper bound.
- Otherwise real time may be much later, and Redis time may leap when more clocks respond. `leapt_ms` is the total of
  these leaps. A deadline set while the time is uncertain is stored with that total, and shifted by any later leaps.

Until the first entry with bounds, Redis time equals log time and is uncertain, so the same rule shifts deadlines that
were set before that entry.

Backups include `leapt_ms`, because some stored deadlines would be too early without it.
"""

from __future__ import annotations

from msgspec import Struct

from kvstore.protocol.codec import ClockStamp

# The time is certain if real time can be at most this far ahead. A key may outlive its TTL by this much.
UNCERTAINTY_MS_MAX = 500


class RedisTime(Struct, array_like=True, frozen=True, gc=False):
    """Redis time after a log entry. `now_ms` is Unix time, and real time may be up to `doubt_ms` ahead of it."""

    now_ms: int
    doubt_ms: int
    leapt_ms: int

    @property
    def is_certain(self) -> bool:
        return self.doubt_ms <= UNCERTAINTY_MS_MAX


def from_log_time(log_time_ms: int) -> RedisTime:
    """Return the Redis time of a state that has not yet applied an entry with bounds."""
    return RedisTime(log_time_ms, UNCERTAINTY_MS_MAX + 1, 0)


def max_leapt_ms(time: RedisTime | None, log_lag_ms: int) -> int:
    """Return `leapt_ms` plus the largest leap that may be pending. Log time is `log_lag_ms` behind the wall clock."""
    if time is None:
        return max(0, log_lag_ms)
    return time.leapt_ms + (0 if time.is_certain else time.doubt_ms)


def max_wall_ms(time: RedisTime | None) -> int:
    """Return the latest Unix time at which the last entry may have been stamped, or 0 if it is unknown."""
    return 0 if time is None else time.now_ms + time.doubt_ms


def from_backup(leapt_ms: int) -> RedisTime:
    """Return the Redis time of a restored state. Its first entry catches up with the clocks, as after an outage."""
    return RedisTime(0, 0, leapt_ms)


def advance(before: RedisTime | None, stamp: ClockStamp, log_time_ms: int) -> RedisTime:
    """Return Redis time after an entry with this stamp and this log time."""
    if before is None:
        # Log time may also be ahead, because a cluster's first leader initialises it from its own clock.
        now_ms = max(stamp.low_ms, min(log_time_ms, stamp.high_ms))
        return RedisTime(now_ms, stamp.high_ms - now_ms, now_ms - log_time_ms)
    now_ms = steady_ms = before.now_ms + stamp.elapsed_ms
    if before.now_ms <= stamp.high_ms:
        now_ms = max(stamp.low_ms, min(steady_ms, stamp.high_ms))
    leap_ms = now_ms - steady_ms
    if before.is_certain:
        leap_ms = min(leap_ms, before.doubt_ms) if leap_ms > 0 else 0  # the rest is genuinely elapsed time
    return RedisTime(now_ms, max(0, stamp.high_ms - now_ms), before.leapt_ms + leap_ms)
