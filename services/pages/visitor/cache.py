"""An in-memory cache for values that come from the order service, and are the same for all visitors.

- **Entries only expire.** Nothing invalidates them, so a second process, an import and a restore need no message.
- **Concurrent misses of one key make its value once.** An error is never cached.
- **An expired value is served for up to `stale_s`** while one request makes it again.
- **A stranger can invent any number of keys**, such as searches. These have a region of their own, so they evict only
  each other. Each region has a limit in bytes, and evicts its least recently used entries.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from enum import Enum, auto
from typing import Final, Generic, NamedTuple, TypeVar

from cachetools import TTLCache
from prometheus_client import Counter

from services.pages.visitor.backend import Refusal

T = TypeVar("T")
Admit = Callable[[], Awaitable[object]]

_OVERHEAD_BYTES: Final = 1000  # of the Python objects around a value
_ENTRIES_MIN: Final = 16  # a value that needs more than this part of its region is not cached: it would evict too many


class Region(Enum):
    """`CANONICAL` is for the addresses that the catalogue has, in any locale. `OTHER` is for invented keys."""

    CANONICAL = auto()
    OTHER = auto()


class Entry(NamedTuple, Generic[T]):
    """A value with the size of itself and its key. If `region` is None, it is not cached."""

    value: T
    size_bytes: int
    region: Region | None
    expires_s: float = 0.0  # set by the cache


class Cache(Generic[T]):
    """Keeps values for `ttl_s`, or not at all if it is 0. Each region has at most `region_bytes`.
    `lookups` has the labels `cache` and `result`."""

    def __init__(self, name: str, ttl_s: float, region_bytes: int, stale_s: float, lookups: Counter) -> None:
        self._ttl_s = ttl_s
        self._regions: dict[Region, TTLCache[Hashable, Entry[T]]] = {
            region: TTLCache(region_bytes, ttl_s + stale_s, time.monotonic, _size_of) for region in Region
        }
        # Each belongs to a request in flight. The result is None if the waiting requests have to try for themselves.
        self._making: dict[Hashable, asyncio.Future[Entry[T] | Refusal | None]] = {}
        self._hits, self._misses = lookups.labels(name, "hit"), lookups.labels(name, "miss")

    def find(self, key: Hashable) -> Entry[T] | None:
        """Return the entry of a key, which may have expired up to `stale_s` ago, or None."""
        for entries in self._regions.values():
            try:
                return entries[key]
            except KeyError:
                continue
        return None

    async def get(self, key: Hashable, make: Callable[[], Awaitable[Entry[T]]], admit: Admit | None = None) -> T:
        """Return the cached value, or the one that `make` returns. A request passes `admit` before it makes a value or
        waits for one. Raises `Refusal`, and whatever these two raise."""
        entry = self.find(key)
        if entry is not None and (time.monotonic() < entry.expires_s or key in self._making):
            self._hits.inc()
            return entry.value
        if admit is not None:  # others must not depend on a request that is still queueing
            await admit()
            return await self.get(key, make)
        if key in self._making:
            made = await asyncio.shield(self._making[key])
            if isinstance(made, Refusal):
                raise Refusal(made.code, made.status, is_transient=True)
            if made is not None:
                self._hits.inc()
                return made.value
        self._misses.inc()
        if key in self._making or not self._ttl_s:
            return (await make()).value
        return await self._fill(key, make)

    async def _fill(self, key: Hashable, make: Callable[[], Awaitable[Entry[T]]]) -> T:
        future = self._making[key] = asyncio.get_running_loop().create_future()
        made: Entry[T] | Refusal | None = None
        try:
            made = entry = await make()
        except Refusal as refusal:
            if refusal.is_transient:  # any other may concern only this visitor, such as a rate limit
                made = refusal
            else:
                self._discard(key)  # the product may be gone
            raise
        finally:
            del self._making[key]
            future.set_result(made)
        if entry.region is not None and _size_of(entry) * _ENTRIES_MIN <= self._regions[entry.region].maxsize:
            self._discard(key)  # its region may have changed
            self._regions[entry.region][key] = entry._replace(expires_s=time.monotonic() + self._ttl_s)
        return entry.value

    def _discard(self, key: Hashable) -> None:
        for entries in self._regions.values():
            with suppress(KeyError):
                del entries[key]


def _size_of(entry: Entry[T]) -> int:
    return entry.size_bytes + _OVERHEAD_BYTES
