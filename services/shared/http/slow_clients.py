"""Slowloris protection against clients that stall while sending a request or reading a response.

A stalled client uses no CPU, but holds memory and a connection, and an attacker can open thousands. Each kind of wait
therefore has a timeout and a capacity. At capacity, the client that has stalled longest is evicted. Legitimate clients
proceed within milliseconds, so they are unaffected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable


class SlowClients:
    def __init__(self, capacity: int, timeout_s: float) -> None:
        self._capacity = capacity
        self._timeout_s = timeout_s
        self._waiting: dict[Hashable, tuple[asyncio.TimerHandle, Callable[[], object]]] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, client: Hashable, on_evict: Callable[[], object]) -> None:
        """Start waiting for a client. `on_evict` is called if it times out or is displaced."""
        if len(self._waiting) >= self._capacity:
            self.evict_oldest()
        self._waiting[client] = asyncio.get_running_loop().call_later(self._timeout_s, self._evict, client), on_evict

    def discard(self, client: Hashable) -> None:
        entry = self._waiting.pop(client, None)
        if entry is not None:
            entry[0].cancel()

    def evict_oldest(self) -> bool:
        for client in self._waiting:
            self._evict(client)
            return True
        return False

    def _evict(self, client: Hashable) -> None:
        timer, on_evict = self._waiting.pop(client)
        timer.cancel()
        on_evict()
