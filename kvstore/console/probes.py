"""Periodic background requests to the store."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from kvstore.protocol.errors import KvError

T = TypeVar("T")


class Probe(Generic[T]):
    """A repeatable request and its latest response. At most one is in flight, so they cannot pile up on a slow node."""

    def __init__(self, ask: Callable[[], Awaitable[T]]) -> None:
        self._ask = ask
        self._asking: asyncio.Task[None] | None = None
        self._longest_ms: float | None = None
        self.response: T | None = None
        """The latest successful response, kept even if a later request fails."""
        self.responded_s = 0.0
        """When that response arrived, according to `time.monotonic`."""
        self.error = self.message = ""
        """The error code and message, if the last request failed."""

    @property
    def is_waiting(self) -> bool:
        return self._asking is not None and not self._asking.done()

    def start(self, group: asyncio.TaskGroup) -> asyncio.Task[None]:
        """Send the request unless it is already in flight, and return its task, which never raises `KvError`."""
        if self._asking is None or self._asking.done():
            self._asking = group.create_task(self._run())
        return self._asking

    def take_ms(self) -> float | None:
        """Return and reset the highest latency since the last call, or None if no response has arrived."""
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
