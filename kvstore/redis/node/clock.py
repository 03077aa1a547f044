"""Gives Redis time (`redis/node/time.py`) its input: the stamps of log entries, and the time of reads."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol.codec import ClockStamp
from kvstore.raft.clocks import DRIFT
from kvstore.redis.node.time import DOUBT_MS_MAX, RedisTime
from kvstore.state.extension import RealTime


class RedisClock:
    """Each node has one."""

    __slots__ = ("_applied", "_applied_at_ms", "_monotonic", "_real_time", "_stamped_at_ms")

    def __init__(self, monotonic: Callable[[], float], real_time: RealTime) -> None:
        self._monotonic = monotonic
        self._real_time = real_time
        self._applied: RedisTime | None = None
        self._applied_at_ms = self._stamped_at_ms = self._steady_ms()

    def observe(self, applied: RedisTime | None) -> None:
        """Take the Redis time of the state."""
        if applied is not self._applied:
            self._applied, self._applied_at_ms = applied, self._steady_ms()

    def leadership_changed(self) -> None:
        """Count the elapsed time from now. Other leaders may have stamped entries until now."""
        self._stamped_at_ms = self._steady_ms()

    def stamp(self) -> ClockStamp | None:
        """Return the stamp for the next entry, or None if the clocks of a majority are not known."""
        bounds = self._real_time()
        if bounds is None:
            return None
        before_ms, self._stamped_at_ms = self._stamped_at_ms, self._steady_ms()
        return ClockStamp(*bounds, self._stamped_at_ms - before_ms)

    def now_ms(self) -> int | None:
        """Return the time for a read. None: this node is not sure of it, so the read must go through the log."""
        bounds = self._real_time()
        if bounds is None or self._applied is None:
            return None
        steady_ms = self._applied.now_ms + self._steady_ms() - self._applied_at_ms - 1  # 1: rounding
        low_ms, high_ms = bounds
        now_ms = max(low_ms, steady_ms)
        if self._applied.is_sure:
            return now_ms if high_ms - now_ms <= DOUBT_MS_MAX else None
        # The leader was uncertain, so this node may be too. But it may reach other clocks, so it takes no leap alone.
        return now_ms if now_ms - steady_ms <= DOUBT_MS_MAX else None

    def _steady_ms(self) -> int:
        """Return the reading of a clock that is never faster than real time."""
        return int(self._monotonic() * 1000 * (1 - DRIFT))
