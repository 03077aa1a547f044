"""The clock behind Redis time (`redis/node/time.py`)."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.protocol.codec import ClockStamp
from kvstore.raft.clocks import DRIFT_RATE_MAX
from kvstore.redis.node.time import UNCERTAINTY_MS_MAX, RedisTime
from kvstore.state.extension import RealTime


class RedisClock:
    """A node's source of timestamps for log entries and reads."""

    __slots__ = ("_applied", "_applied_at_ms", "_monotonic", "_real_time", "_stamped_at_ms")

    def __init__(self, monotonic: Callable[[], float], real_time: RealTime) -> None:
        self._monotonic = monotonic
        self._real_time = real_time
        self._applied: RedisTime | None = None
        self._applied_at_ms = self._stamped_at_ms = self._steady_ms()

    def observe(self, applied: RedisTime | None) -> None:
        if applied is not self._applied:
            self._applied, self._applied_at_ms = applied, self._steady_ms()

    def leadership_changed(self) -> None:
        """Reset the elapsed time, because another leader may have been stamping entries until now."""
        self._stamped_at_ms = self._steady_ms()

    def stamp(self) -> ClockStamp | None:
        """Return the stamp for the next entry, or None without clock readings from a majority."""
        bounds = self._real_time()
        if bounds is None:
            return None
        before_ms, self._stamped_at_ms = self._stamped_at_ms, self._steady_ms()
        return ClockStamp(*bounds, self._stamped_at_ms - before_ms)

    def now_ms(self) -> int | None:
        """Return the time for a read, or None if it is too uncertain and the read must go through the log."""
        bounds = self._real_time()
        if bounds is None or self._applied is None:
            return None
        steady_ms = self._applied.now_ms + self._steady_ms() - self._applied_at_ms - 1  # -1 for rounding
        low_ms, high_ms = bounds
        now_ms = max(low_ms, steady_ms)
        if self._applied.is_certain:
            return now_ms if high_ms - now_ms <= UNCERTAINTY_MS_MAX else None
        # The leader's time was uncertain, so uncertainty is acceptable here too. This node may see different clocks,
        # however, and must not leap ahead on its own.
        return now_ms if now_ms - steady_ms <= UNCERTAINTY_MS_MAX else None

    def _steady_ms(self) -> int:
        """Return the monotonic time, scaled down so that it never runs faster than real time."""
        return int(self._monotonic() * 1000 * (1 - DRIFT_RATE_MAX))
