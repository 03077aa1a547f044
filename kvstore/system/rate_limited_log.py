"""Rate-limited logging for warnings that remote clients can trigger thousands of times a second.

Each line's `suppressed` field counts the lines dropped since the previous one. Keep a separate counter if you need an
exact total.
"""

from __future__ import annotations

from typing import Any

from kvstore.system.env import Clock, Log

LOG_INTERVAL_S = 10.0
# Codes may come from untrusted input. Beyond this many (event, code) pairs, an event's new codes share one limit.
KINDS_MAX = 256


class RateLimitedLog:
    """Logs each (event, code) pair at most once per `LOG_INTERVAL_S`."""

    def __init__(self, log: Log, clock: Clock) -> None:
        self._log = log
        self._clock = clock
        self._logged: dict[tuple[str, str], tuple[float, int]] = {}  # values are (last logged at, suppressed count)

    def warning(self, event: str, code: str, /, **fields: Any) -> None:
        key = (event, code)
        now = self._clock.monotonic()
        if key not in self._logged and len(self._logged) >= KINDS_MAX:
            key = (event, "")
        last_logged_at, suppressed = self._logged.get(key, (now - LOG_INTERVAL_S, 0))
        if now - last_logged_at < LOG_INTERVAL_S:
            self._logged[key] = (last_logged_at, suppressed + 1)
            return
        self._logged[key] = (now, 0)
        self._log.warning(event, code=code, suppressed=suppressed, **fields)
