"""Keeps the last lines of a node's log in memory, for `Client.report`."""

from __future__ import annotations

from collections import deque
from typing import Any

from kvstore.protocol.model import NodeEvent
from kvstore.system.env import Clock, Log

# More than a person reads. With the longest details they take 100 KB, and fit into one response.
EVENTS_MAX, _DETAIL_LENGTH_MAX = 200, 500
# Clients and strangers cause these as often as they like. They would push out the elections.
_LEFT_OUT = frozenset({"connection_refused", "slow_connection_closed"})


class RecentEvents:
    """A `Log` that passes each line on to another one, and keeps it in `events`, the oldest first."""

    def __init__(self, log: Log, clock: Clock) -> None:
        self._log = log
        self._clock = clock
        self.events: deque[NodeEvent] = deque(maxlen=EVENTS_MAX)

    def info(self, event: str, /, **fields: Any) -> None:
        self._keep("info", event, fields)
        self._log.info(event, **fields)

    def warning(self, event: str, /, **fields: Any) -> None:
        self._keep("warning", event, fields)
        self._log.warning(event, **fields)

    def error(self, event: str, /, **fields: Any) -> None:
        self._keep("error", event, fields)
        self._log.error(event, **fields)

    def _keep(self, level: str, event: str, fields: dict[str, Any]) -> None:
        if event not in _LEFT_OUT:
            detail = ", ".join(f"{name}: {value}" for name, value in fields.items())[:_DETAIL_LENGTH_MAX]
            detail = detail.encode(errors="replace").decode()  # the name of a file need not be valid Unicode
            self.events.append(NodeEvent(self._clock.wall_ms(), level, event, detail))
