"""A probe is a request to the store that is repeated periodically. Nobody has to wait for its response."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from kvstore.protocol.errors import KvError

T = TypeVar("T")


class Probe(Generic[T]):
    """A request, and its newest response. At most one request is under way, so a slow node gets no more of them."""

    def __init__(self, ask: Callable[[], Awaitable[T]]) -> None:
        self._ask = ask
        self._asking: asyncio.Task[None] | None = None
        self._longest_ms: float | None = None
        self.response: T | None = None
        """The newest response. It stays if a later request fails."""
        self.responded_s = 0.0
        """When that response came, by `time.monotonic`."""
        self.error = self.message = ""
        """The code and the message of the error, if the last request failed."""

    @property
    def is_waiting(self) -> bool:
        """True while a request is under way."""
        return self._asking is not None and not self._asking.done()

    def start(self, group: asyncio.TaskGroup) -> asyncio.Task[None]:
        """Ask, unless a request is under way. Returns the task of the request, which raises no `KvError`."""
        if self._asking is None or self._asking.done():
            self._asking = group.create_task(self._run())
        return self._asking

    def take_ms(self) -> float | None:
        """Return the highest latency since the last call, in milliseconds. Returns None if none came."""
        longest_ms, self._longest_ms = self._longest_ms, None
        return longest_ms

    async def _run(self) -> None:
        began_s = time.monotonic()
        try:
            self.response = await self._ask()
        except KvError as error:
            self.error, self.message = error.code, error.message
        else:
            self.error, self.message, self.responded_s = "", "", time.monotonic()
            self._longest_ms = max(self._longest_ms or 0.0, round((self.responded_s - began_s) * 1000, 2))
