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

    def __init__(self, request: Callable[[], Awaitable[T]]) -> None:
        self._request = request
        self._task: asyncio.Task[None] | None = None
        self._max_latency_ms: float | None = None
        self.response: T | None = None
        """The latest successful response, kept even if a later request fails."""
        self.responded_at = 0.0
        """When that response arrived, according to `time.monotonic`."""
        self.error = self.message = ""
        """The error code and message, if the last request failed."""

    @property
    def is_in_flight(self) -> bool:
        return self._task is not None and not self._task.done()

    def start(self, group: asyncio.TaskGroup) -> asyncio.Task[None]:
        """Send the request unless it is already in flight, and return its task, which never raises `KvError`."""
        if self._task is None or self._task.done():
            self._task = group.create_task(self._run())
        return self._task

    def take_latency_ms(self) -> float | None:
        """Return and reset the highest latency since the last call, or None if no response has arrived."""
        latency_ms, self._max_latency_ms = self._max_latency_ms, None
        return latency_ms

    async def _run(self) -> None:
        started_at = time.monotonic()
        try:
            self.response = await self._request()
        except KvError as error:
            self.error, self.message = error.code, error.message
        else:
            self.error, self.message, self.responded_at = "", "", time.monotonic()
            self._max_latency_ms = max(self._max_latency_ms or 0.0, round((self.responded_at - started_at) * 1000, 2))
