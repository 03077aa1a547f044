"""Protection against slow clients (Slowloris): those that are slow to send headers or a body, or to read a response.

Such a client costs no CPU time, but memory and a connection, and an attacker can open thousands. Each kind of wait
therefore has a timeout and a maximum number of clients. Above the maximum, the service disconnects the client that has
stalled longest. Legitimate clients continue within milliseconds, so they are not affected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable


class SlowClients:
    """Clients that the service waits for, for one reason."""

    def __init__(self, most: int, wait_s: float) -> None:
        """Wait for at most `most` clients at a time, and for each of them at most `wait_s`."""
        self._most = most
        self._wait_s = wait_s
        self._waiting: dict[Hashable, tuple[asyncio.TimerHandle, Callable[[], object]]] = {}  # the longest first

    def __len__(self) -> int:
        return len(self._waiting)

    def begin(self, client: Hashable, give_up: Callable[[], object]) -> None:
        """Wait for `client`. If it does not continue in time, or has to make room for another one, call `give_up`."""
        if len(self._waiting) >= self._most:
            self.give_up_longest()
        self._waiting[client] = asyncio.get_running_loop().call_later(self._wait_s, self._give_up, client), give_up

    def end(self, client: Hashable) -> None:
        """Note that `client` has gone on or left. Does nothing if nobody waits for it."""
        waiting = self._waiting.pop(client, None)
        if waiting is not None:
            waiting[0].cancel()

    def give_up_longest(self) -> bool:
        """Disconnect the client that has stalled longest. Returns false if there is none."""
        for client in self._waiting:
            self._give_up(client)
            return True
        return False

    def _give_up(self, client: Hashable) -> None:
        timer, give_up = self._waiting.pop(client)
        timer.cancel()
        give_up()
