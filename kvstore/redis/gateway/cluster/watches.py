"""Watches that wake clients blocked in commands such as BLPOP. All waiters on a key share one watch."""

from __future__ import annotations

import asyncio
from typing import Protocol

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.storage.stream_records import wakeup_token


class Waiter(Protocol):
    """A client that is waiting for any of `records` to change."""

    records: tuple[bytes, ...]
    reads_streams: bool

    def wake(self) -> None: ...


class _KeyWatch:
    __slots__ = ("revision", "stream_state", "task", "waiters")

    def __init__(self) -> None:
        self.waiters: dict[Waiter, None] = {}  # in arrival order
        self.revision = 0  # revision of the last event
        self.stream_state: object = ()  # as of the last event
        self.task: asyncio.Task[None] | None = None


class Watches:
    """The watches for the blocked clients of one `Store`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._keys: dict[bytes, _KeyWatch] = {}

    def add(self, waiter: Waiter, revision: int) -> None:
        """Register `waiter` to be woken by changes after `revision`."""
        missed_change = False
        for key in waiter.records:
            watched = self._keys.get(key)
            if watched is None:
                watched = self._keys[key] = _KeyWatch()
                watched.task = asyncio.get_running_loop().create_task(
                    self._watch(key, watched, revision + 1, is_stream=waiter.reads_streams)
                )
            watched.waiters[waiter] = None
            missed_change = missed_change or watched.revision > revision
        if missed_change:
            waiter.wake()

    def remove(self, waiter: Waiter) -> None:
        """Unregister `waiter` and wake the next one, since more elements may be available."""
        for key in waiter.records:
            watched = self._keys.get(key)
            if watched is None or waiter not in watched.waiters:
                continue
            del watched.waiters[waiter]
            if watched.waiters:
                next(iter(watched.waiters)).wake()
            else:
                del self._keys[key]
                if watched.task is not None:
                    watched.task.cancel()

    async def _watch(self, key: bytes, watched: _KeyWatch, from_revision: int, *, is_stream: bool) -> None:
        watch = self._store.client.watch(key, from_revision=from_revision, deletes=is_stream, future=True)
        try:
            async for event in watch:
                watched.revision = event.revision
                if not is_stream:
                    next(iter(watched.waiters)).wake()  # `remove` wakes the next waiter in turn
                    continue
                stream_state = None if event.record is None else wakeup_token(event.record.value)
                if stream_state != watched.stream_state:
                    watched.stream_state = stream_state
                    for waiter in tuple(watched.waiters):  # several clients may read the same entry
                        waiter.wake()
        except KvError:
            # Each client retries and registers a new watch, or receives an error if the store is unreachable.
            del self._keys[key]
            for waiter in tuple(watched.waiters):
                waiter.wake()
        finally:
            await watch.close()
