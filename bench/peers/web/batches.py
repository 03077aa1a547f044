"""Batches concurrent requests so that they share a round trip and a commit."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

T = TypeVar("T")
R = TypeVar("R")

# Larger batches gain nothing and hold their locks for longer.
BATCH_SIZE_MAX = 256


class Batcher(Generic[T, R]):
    """Writes one batch at a time. Items that arrive in the meantime form the next batch, so no timer is needed.

    `write` returns one result per item, in order, or None if there are no results.
    """

    def __init__(self, write: Callable[[list[T]], Awaitable[Sequence[R] | None]]) -> None:
        self._write = write
        self._waiting: list[tuple[T, asyncio.Future[R | None]]] = []  # at most one per request or job in flight
        self._writer: asyncio.Task[None] | None = None

    async def add(self, item: T) -> R | None:
        """Wait until the item's batch is written, and return its result. Errors from `write` are propagated."""
        result: asyncio.Future[R | None] = asyncio.get_running_loop().create_future()
        self._waiting.append((item, result))
        if self._writer is None:
            self._writer = asyncio.create_task(self._write_all())
        return await result

    async def _write_all(self) -> None:
        while self._waiting:
            batch = self._waiting[:BATCH_SIZE_MAX]
            self._waiting = self._waiting[BATCH_SIZE_MAX:]
            try:
                results = await self._write([item for item, _ in batch])
            except Exception as error:
                for _, waiter in batch:
                    if not waiter.cancelled():
                        waiter.set_exception(error)
            else:
                for position, (_, waiter) in enumerate(batch):
                    if not waiter.cancelled():
                        waiter.set_result(None if results is None else results[position])
        self._writer = None
