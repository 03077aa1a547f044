"""Clients that a service waits for: for their headers, for the rest of a body, or until they read a response.

Such a client costs no work, but memory and a connection. A stranger can open thousands of connections, and never go on.
So each kind of waiting has a limit on its time, and a limit on the number of clients. If there is one client too many,
the service gives up the one for which it has waited longest. Honest clients go on within milliseconds, so it is not one
of them.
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
        """Wait for `client`. If it does not go on in time, or has to make room for another one, call `give_up`."""
        if len(self._waiting) >= self._most:
            self.give_up_longest()
        self._waiting[client] = asyncio.get_running_loop().call_later(self._wait_s, self._give_up, client), give_up

    def end(self, client: Hashable) -> None:
        """Note that `client` has gone on or left. Does nothing if nobody waits for it."""
        waiting = self._waiting.pop(client, None)
        if waiting is not None:
            waiting[0].cancel()

    def give_up_longest(self) -> bool:
        """Give up the client for which the service has waited longest. Returns false if there is none."""
        for client in self._waiting:
            self._give_up(client)
            return True
        return False

    def _give_up(self, client: Hashable) -> None:
        timer, give_up = self._waiting.pop(client)
        timer.cancel()
        give_up()
