"""An in-memory cache for order service data that is identical for all visitors.

- **Entries only expire.** Nothing invalidates them, so other processes, imports and restores need no coordination.
- **Concurrent misses on a key share one load.** Errors are never cached.
- **An expired value is served for up to `stale_s`** while one request reloads it.
- **Clients can generate unlimited keys**, for example by searching. These live in a separate region, where they evict
  only each other. Each region is an LRU cache with a size limit in bytes.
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

_OVERHEAD_BYTES: Final = 1000  # Python object overhead per entry
_ENTRIES_MIN: Final = 16  # values larger than 1/16 of a region are not cached, as they would evict too much


class Region(Enum):
    """`CANONICAL` holds the shop's canonical URLs in every locale. `OTHER` holds arbitrary client-chosen keys."""

    CANONICAL = auto()
    OTHER = auto()


class Entry(NamedTuple, Generic[T]):
    """A cache entry. `size_bytes` includes the key. If `region` is None, the entry is not stored."""

    value: T
    size_bytes: int
    region: Region | None
    expires_at: float = 0.0  # set by the cache


class Cache(Generic[T]):
    """Caches values for `ttl_s` seconds, up to `region_bytes` per region. A TTL of 0 disables caching.

    `lookups` must have the labels `cache` and `result`.
    """

    def __init__(self, name: str, ttl_s: float, region_bytes: int, stale_s: float, lookups: Counter) -> None:
        self._ttl_s = ttl_s
        self._regions: dict[Region, TTLCache[Hashable, Entry[T]]] = {
            region: TTLCache(region_bytes, ttl_s + stale_s, time.monotonic, _entry_size) for region in Region
        }
        # Loads in flight. A result of None means that each waiter must load the value itself.
        self._loading: dict[Hashable, asyncio.Future[Entry[T] | Refusal | None]] = {}
        self._hits, self._misses = lookups.labels(name, "hit"), lookups.labels(name, "miss")

    def find(self, key: Hashable) -> Entry[T] | None:
        """Return the entry for `key`, or None. It may have expired up to `stale_s` ago."""
        for entries in self._regions.values():
            try:
                return entries[key]
            except KeyError:
                continue
        return None

    async def get(self, key: Hashable, load: Callable[[], Awaitable[Entry[T]]], admit: Admit | None = None) -> T:
        """Return the cached value, calling `load` on a miss. `admit` is awaited before starting or joining a load."""
        entry = self.find(key)
        if entry is not None and (time.monotonic() < entry.expires_at or key in self._loading):
            self._hits.inc()
            return entry.value
        if admit is not None:  # others must not depend on a request that is still queueing
            await admit()
            return await self.get(key, load)
        if key in self._loading:
            result = await asyncio.shield(self._loading[key])
            if isinstance(result, Refusal):
                raise Refusal(result.code, result.status, is_transient=True)
            if result is not None:
                self._hits.inc()
                return result.value
        self._misses.inc()
        if key in self._loading or not self._ttl_s:
            return (await load()).value
        return await self._fill(key, load)

    async def _fill(self, key: Hashable, load: Callable[[], Awaitable[Entry[T]]]) -> T:
        future = self._loading[key] = asyncio.get_running_loop().create_future()
        result: Entry[T] | Refusal | None = None
        try:
            result = entry = await load()
        except Refusal as refusal:
            if refusal.is_transient:  # other errors, such as rate limits, may be specific to this visitor
                result = refusal
            else:
                self._discard(key)  # the product may have been deleted
            raise
        finally:
            del self._loading[key]
            future.set_result(result)
        if entry.region is not None and _entry_size(entry) * _ENTRIES_MIN <= self._regions[entry.region].maxsize:
            self._discard(key)  # its region may have changed
            self._regions[entry.region][key] = entry._replace(expires_at=time.monotonic() + self._ttl_s)
        return entry.value

    def _discard(self, key: Hashable) -> None:
        for entries in self._regions.values():
            with suppress(KeyError):
                del entries[key]


def _entry_size(entry: Entry[T]) -> int:
    return entry.size_bytes + _OVERHEAD_BYTES
