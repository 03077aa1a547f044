"""What a workload needs: its settings, its records, and an adapter for the system under test.

Workloads are coroutines. A blocking adapter's methods never suspend, so its workloads run without an event loop.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from enum import StrEnum
from typing import Any, TypeVar

from msgspec import Struct

_T = TypeVar("_T")
Records = Sequence[tuple[bytes, bytes]]
PAGE_RECORDS = 50
TTL_S = 600  # nothing expires during a run
HANDLERS = 16  # the default of our workers


class Group(StrEnum):
    """Rows that share a store. In each round, each side starts a new store for each group."""

    SMALL = "small calls"
    QUEUE = "queues"
    REOPENED = "reopening"
    LARGE_VALUES = "large values"
    BULK = "bulk writes"
    MANY_RECORDS = "many records"
    INDEXED = "indexes"
    MEGABYTES = "200 MB"


class Sizes(Struct, frozen=True, kw_only=True):
    key_bytes: int = 24
    value_bytes: int = 100
    scale: float = 1.0  # multiplies the numbers of records and jobs
    window_s: float = 0.2  # how long a workload repeats its operation

    def scaled(self, count: int) -> int:
        return max(2, round(count * self.scale))

    def records(self, prefix: bytes, count: int, value_bytes: int = 0) -> Records:
        """Return records in key order, which are the same on every call. Values are random hexadecimal text."""
        size = value_bytes or self.value_bytes
        digits = self.key_bytes - len(prefix)
        text = random.Random(prefix).randbytes(count * size // 2 + 1).hex().encode()
        return [
            (b"%s%0*d" % (prefix, digits, number), text[number * size : (number + 1) * size]) for number in range(count)
        ]


class Setup(Struct, frozen=True, kw_only=True):
    """A running system, as a workload sees it."""

    address: str  # of a server, or the path of an embedded store
    pids: list[int]  # of the servers
    group: Group
    sizes: Sizes


class Transfer(Struct, frozen=True):
    """A record with a unique index on `reference`, and an ordered one on `account` and `number`."""

    number: int
    reference: str
    account: int
    text: str


class Asyncio:
    """Runs workloads on the standard event loop, and concurrent callers as tasks."""

    def run(self, workload: Coroutine[Any, Any, _T]) -> _T:
        return asyncio.run(workload)

    def result(self, call: Any) -> Awaitable[Any]:
        """Return an awaitable for the result of a library's call, which has the same name in both interfaces."""
        awaitable: Awaitable[Any] = call
        return awaitable

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def gather(self, callers: Sequence[Coroutine[Any, Any, None]]) -> None:
        await asyncio.gather(*callers)


class Blocking(Asyncio):
    """Runs workloads without an event loop, and concurrent callers as threads."""

    def run(self, workload: Coroutine[Any, Any, _T]) -> _T:
        try:
            workload.send(None)
        except StopIteration as stop:
            value: _T = stop.value
            return value
        raise AssertionError("a blocking adapter has suspended")

    async def result(self, call: Any) -> Any:
        return call

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251 (there is no event loop)

    async def gather(self, callers: Sequence[Coroutine[Any, Any, None]]) -> None:
        with ThreadPoolExecutor(len(callers)) as threads:
            list(threads.map(self.run, callers))


class Store:
    """An adapter, which implements the methods that its rows need. Reads return values, without their keys.

    The `_each` methods make one call for each item, so that the adapter adds nothing to a call of a microsecond.
    """

    mode = Asyncio()

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.sizes = setup.sizes

    async def open(self) -> None:
        raise NotImplementedError

    async def close(self) -> None:
        raise NotImplementedError

    async def get_each(self, keys: Sequence[bytes]) -> list[bytes]:
        raise NotImplementedError

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes]:
        raise NotImplementedError

    async def put_each(self, records: Records) -> None:
        raise NotImplementedError

    async def put_with_ttl(self, key: bytes, value: bytes) -> None:
        raise NotImplementedError

    async def put_atomically(self, records: Records) -> None:
        raise NotImplementedError

    async def put_many(self, records: Records) -> None:
        raise NotImplementedError

    async def increment(self, key: bytes) -> None:
        """Read a number and write its successor, in a transaction."""
        raise NotImplementedError

    async def scan(self, prefix: bytes, reverse: bool) -> list[bytes]:
        raise NotImplementedError

    async def page(self, prefix: bytes, start: bytes, reverse: bool) -> list[bytes]:
        raise NotImplementedError

    async def count(self, prefix: bytes) -> int:
        raise NotImplementedError

    async def delete_prefix(self, prefix: bytes) -> int:
        raise NotImplementedError

    def watch(self, key: bytes) -> AbstractAsyncContextManager[Callable[[], Awaitable[bytes]]]:
        """Watch a key, and provide a function that waits for its next value."""
        raise NotImplementedError

    async def lock(self, name: bytes) -> Callable[[], AbstractAsyncContextManager[object]]:
        """Return a function with which one caller takes the lock, any number of times."""
        raise NotImplementedError

    async def insert_each(self, transfers: Sequence[Transfer]) -> None:
        raise NotImplementedError

    async def insert_many(self, transfers: Sequence[Transfer]) -> None:
        raise NotImplementedError

    async def look_up_each(self, references: Sequence[str]) -> list[str]:
        """Return the `text` of each transfer."""
        raise NotImplementedError

    async def index_page(self, account: int) -> list[str]:
        raise NotImplementedError

    async def enqueue(self, text: str) -> None:
        raise NotImplementedError

    async def enqueue_many(self, texts: Sequence[str]) -> None:
        raise NotImplementedError

    async def work(self, handle: Callable[[str], None]) -> None:
        """Run `HANDLERS` handlers until cancelled. Each job has its own transaction, which also deletes it."""
        raise NotImplementedError

    async def count_jobs(self) -> int:
        raise NotImplementedError
