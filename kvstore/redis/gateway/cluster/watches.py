"""Wakes the clients that wait for a key, as with BLPOP. There is one watch for each key, however many wait for it."""

from __future__ import annotations

import asyncio
from typing import Protocol

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.storage.stream_records import news_of


class Waiter(Protocol):
    """A client that waits for a change of one of the `records`."""

    records: tuple[bytes, ...]
    reads_streams: bool

    def wake(self) -> None: ...


class _Watched:
    """A key for which clients wait."""

    __slots__ = ("news", "revision", "task", "waits")

    def __init__(self) -> None:
        self.waits: dict[Waiter, None] = {}  # in the order in which they came
        self.revision = 0  # of the last change that was seen
        self.news: object = ()  # of a stream, when that was
        self.task: asyncio.Task[None] | None = None


class Watches:
    """The keys for which the clients of a store wait."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._keys: dict[bytes, _Watched] = {}

    def add(self, wait: Waiter, revision: int) -> None:
        """Have `wait` told of changes after `revision`."""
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
        """Forget a client, and let the next one try: there may be more to get."""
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
                    next(iter(watched.waits)).wake()  # if there is more than it takes, the next one is woken
                    continue
                news = None if event.record is None else news_of(event.record.value)
                if news != watched.news:
                    watched.news = news
                    for wait in tuple(watched.waits):  # each may read the new entry, unless they are of one group
                        wait.wake()
        except KvError:
            # Each client tries again, and then asks for a new watch. If the store cannot be reached, it hears that.
            del self._keys[key]
            for wait in tuple(watched.waits):
                wait.wake()
        finally:
            await watch.close()
