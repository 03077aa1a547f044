"""Slowloris protection against clients that stall while sending a request or reading a response.

A stalled client uses no CPU, but holds memory and a connection, and an attacker can open thousands. Each kind of wait
therefore has a timeout and a capacity. At capacity, the client that has stalled longest is evicted. Legitimate clients
proceed within milliseconds, so they are unaffected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable


class SlowClients:
    """Tracks the clients in one kind of wait."""

    def __init__(self, most: int, wait_s: float) -> None:
        self._most = most
        self._wait_s = wait_s
        self._waiting: dict[Hashable, tuple[asyncio.TimerHandle, Callable[[], object]]] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._waiting)

    def begin(self, client: Hashable, give_up: Callable[[], object]) -> None:
        """Start waiting for a client. `on_evict` is called if it times out or is displaced."""
        if len(self._waiting) >= self._most:
            self.give_up_longest()
        self._waiting[client] = asyncio.get_running_loop().call_later(self._wait_s, self._give_up, client), give_up

    def end(self, client: Hashable) -> None:
        """Stop waiting for a client, if it is tracked."""
        waiting = self._waiting.pop(client, None)
        if waiting is not None:
            waiting[0].cancel()

    def give_up_longest(self) -> bool:
        """Evict the client that has stalled longest. Return False if there is none."""
        for client in self._waiting:
            self._give_up(client)
            return True
        return False

    def _give_up(self, client: Hashable) -> None:
        timer, give_up = self._waiting.pop(client)
        timer.cancel()
        give_up()
