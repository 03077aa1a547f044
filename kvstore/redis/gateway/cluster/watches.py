"""Watches that wake clients blocked in commands such as BLPOP. All waiters on a key share one watch."""

from __future__ import annotations

import asyncio
from typing import Protocol

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.storage.stream_records import news_of


class Waiter(Protocol):
    """A client that is waiting for any of `records` to change."""

    records: tuple[bytes, ...]
    reads_streams: bool

    def wake(self) -> None: ...


class _Watched:
    """The watch on one key, and its waiters."""

    __slots__ = ("revision", "stream_state", "task", "waiters")

    def __init__(self) -> None:
        self.waits: dict[Waiter, None] = {}  # in arrival order
        self.revision = 0  # revision of the last event
        self.news: object = ()  # as of the last event
        self.task: asyncio.Task[None] | None = None


class Watches:
    """The watches for the blocked clients of one `Store`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._keys: dict[bytes, _Watched] = {}

    def add(self, wait: Waiter, revision: int) -> None:
        """Register `waiter` to be woken by changes after `revision`."""
        is_late = False
        for key in wait.records:
            watched = self._keys.get(key)
            if watched is None:
                watched = self._keys[key] = _Watched()
                watched.task = asyncio.get_running_loop().create_task(
                    self._watch(key, watched, revision + 1, is_stream=wait.reads_streams)
                )
            watched.waits[wait] = None
            is_late = is_late or watched.revision > revision
        if is_late:
            wait.wake()

    def remove(self, wait: Waiter) -> None:
        """Unregister `waiter` and wake the next one, since more elements may be available."""
        for key in wait.records:
            watched = self._keys.get(key)
            if watched is None or wait not in watched.waits:
                continue
            del watched.waits[wait]
            if watched.waits:
                next(iter(watched.waits)).wake()
            else:
                del self._keys[key]
                if watched.task is not None:
                    watched.task.cancel()

    async def _watch(self, key: bytes, watched: _Watched, from_revision: int, *, is_stream: bool) -> None:
        watch = self._store.client.watch(key, from_revision=from_revision, deletes=is_stream, future=True)
        try:
            async for event in watch:
                watched.revision = event.revision
                if not is_stream:
                    next(iter(watched.waits)).wake()  # `remove` wakes the next waiter in turn
                    continue
                news = None if event.record is None else news_of(event.record.value)
                if news != watched.news:
                    watched.news = news
                    for wait in tuple(watched.waits):  # several clients may read the same entry
                        wait.wake()
        except KvError:
            # Each client retries and registers a new watch, or receives an error if the store is unreachable.
            del self._keys[key]
            for wait in tuple(watched.waits):
                wait.wake()
        finally:
            await watch.close()
