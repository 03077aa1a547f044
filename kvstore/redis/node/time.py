"""Redis time: the time by which Redis keys expire, and which `TIME` and the ids of streams show.

Log time (`server/writes/log_clock.py`) stands still during an outage. Redis time follows the real time instead. Each
log entry brings the bounds of the real time that the clocks of a majority confirm (`raft/clocks.py`). The rules:

- Redis time leaps forward to the lower bound, and never goes back.
- Otherwise it advances with the leader's monotonic clock, 1 % slower. So keys still expire if most clocks are behind.
- If the upper bound is near, the time is *sure*. A time to live then counts from the upper bound.
- Otherwise the real time may be much later, and Redis time may leap when more clocks are heard. `leapt_ms` is the sum
  of such leaps. A key that gets its deadline meanwhile notes this sum, and later leaps move its deadline as well.

Until the first entry with bounds, Redis time is log time, and is not sure. So the same rule moves the deadlines of the
keys that were written before it.

A backup carries the sum of the leaps, because some deadlines in its records are too early without it.
"""

from __future__ import annotations

from msgspec import Struct

from kvstore.protocol.codec import ClockStamp

# Bounds that are further apart leave the time uncertain. A key may live longer by this time.
DOUBT_MS_MAX = 500


class RedisTime(Struct, array_like=True, frozen=True, gc=False):
    """Redis time after a log entry. `now_ms` counts from 1970. `doubt_ms`: how much later the real time may be."""

    now_ms: int
    doubt_ms: int
    leapt_ms: int

    @property
    def is_sure(self) -> bool:
        return self.doubt_ms <= DOUBT_MS_MAX


def of_log_time(log_time_ms: int) -> RedisTime:
    """Return the Redis time of a state that has had no entry with bounds."""
    return RedisTime(log_time_ms, DOUBT_MS_MAX + 1, 0)


def leapt_at_most(time: RedisTime | None, log_lag_ms: int) -> int:
    """Return the sum of the leaps, with the largest one that may be due. Log time is `log_lag_ms` behind the clock."""
    if time is None:
        return max(0, log_lag_ms)
    return time.leapt_ms + (0 if time.is_sure else time.doubt_ms)


def restored(leapt_ms: int) -> RedisTime:
    """Return the Redis time of a restored state. The first entry takes the time from the clocks, as after an outage."""
    return RedisTime(0, 0, leapt_ms)


def advance(before: RedisTime | None, stamp: ClockStamp, log_time_ms: int) -> RedisTime:
    """Return Redis time after an entry with this stamp and this log time."""
    if before is None:
        # Log time may also be ahead: the first leader of a cluster takes it from its own clock.
        now_ms = max(stamp.low_ms, min(log_time_ms, stamp.high_ms))
        return RedisTime(now_ms, stamp.high_ms - now_ms, now_ms - log_time_ms)
    now_ms = steady_ms = before.now_ms + stamp.elapsed_ms
    if before.now_ms <= stamp.high_ms:
        now_ms = max(stamp.low_ms, min(steady_ms, stamp.high_ms))
    leap_ms = now_ms - steady_ms
    if before.is_sure:
        leap_ms = min(leap_ms, before.doubt_ms) if leap_ms > 0 else 0  # the rest is time that has really passed
    return RedisTime(now_ms, max(0, stamp.high_ms - now_ms), before.leapt_ms + leap_ms)
