"""Keeps a node's most recent log lines in memory, for `Client.report`."""

from __future__ import annotations

from collections import deque
from typing import Any

from kvstore.protocol.model import NodeEvent
from kvstore.system.env import Clock, Log

# A full buffer holds about 100 KB, which fits in one response.
EVENTS_MAX = 200
_DETAIL_LENGTH_MAX = 500
# Any client can trigger these at will, which would crowd out important events such as elections.
_IGNORED_EVENTS = frozenset({"connection_refused", "slow_connection_closed"})


class RecentEvents:
    """A `Log` wrapper that also records lines in `events`, oldest first."""

    def __init__(self, log: Log, clock: Clock) -> None:
        self._log = log
        self._clock = clock
        self.events: deque[NodeEvent] = deque(maxlen=EVENTS_MAX)

    def info(self, event: str, /, **fields: Any) -> None:
        self._record("info", event, fields)
        self._log.info(event, **fields)

    def warning(self, event: str, /, **fields: Any) -> None:
        self._record("warning", event, fields)
        self._log.warning(event, **fields)

    def error(self, event: str, /, **fields: Any) -> None:
        self._record("error", event, fields)
        self._log.error(event, **fields)

    def _record(self, level: str, event: str, fields: dict[str, Any]) -> None:
        if event not in _IGNORED_EVENTS:
            detail = ", ".join(f"{name}: {value}" for name, value in fields.items())[:_DETAIL_LENGTH_MAX]
            detail = detail.encode(errors="replace").decode()  # file names may not be valid Unicode
            self.events.append(NodeEvent(self._clock.wall_ms(), level, event, detail))
