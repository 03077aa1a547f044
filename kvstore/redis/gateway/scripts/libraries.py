"""Storage for Redis function libraries.

All libraries share one record, which is updated by compare-and-swap so that two clients cannot claim the same function
name. The gateway reads it with its own access key, because calling a function requires no extra permission. It writes
with the client's key, because the code will run with other clients' permissions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from msgspec import DecodeError, Struct, msgpack

from kvstore.client.client import Client
from kvstore.protocol.errors import OutcomeUnknown, Unavailable
from kvstore.protocol.model import Put, unchanged
from kvstore.redis.gateway.cluster.store import REMAINING_MIN_S, GatewayBusy, Store
from kvstore.redis.gateway.scripts.lua_values import to_str
from kvstore.redis.protocol.errors import CommandError
from kvstore.system.timing.backoff import backoff_s

# Processes that start together all load their library concurrently, and each write takes a few milliseconds.
_BACKOFF_MIN_S = 0.005
_BACKOFF_MAX_S = 0.2


class Function(Struct, frozen=True):
    name: bytes
    description: bytes | None
    flags: list[bytes]


class Library(Struct, frozen=True):
    name: bytes
    code: bytes
    functions: list[Function]


class Libraries:
    """The stored libraries. Every method takes a `deadline`, in event loop time, and may raise `KvError`."""

    def __init__(self, client: Client, root: bytes) -> None:
        self._client = client
        self._key = root + b"*functions"
        self._cache: tuple[int, list[Library]] = 0, []

    async def read(self, deadline: float) -> tuple[int, list[Library]]:
        """Return the record's revision and its libraries. Raises `CommandError` if the record is damaged."""
        cached = self._cache
        try:
            result = await self._client.range(
                self._key, self._key + b"\0", keys_only=True, timeout=_remaining_s(deadline)
            )
            if cached[0] != (result.records[0].mod_revision if result.records else 0):
                record = await self._client.get(self._key, timeout=_remaining_s(deadline))
                cached = (0, []) if record is None else (record.mod_revision, unpack_libraries(record.value))
                self._cache = cached
        except OutcomeUnknown as failure:  # reads have no side effects
            raise Unavailable(failure.message) from None
        except ValueError:
            raise CommandError("ERR the libraries are damaged; run FUNCTION FLUSH and reload them") from None
        return cached

    async def update(self, store: Store, transform: Callable[[list[Library]], list[Library]], deadline: float) -> None:
        """Atomically apply `transform` to the libraries, calling it again after a conflict. Raises `CommandError`."""
        attempt = 0
        while True:
            revision, libraries = await self.read(deadline)
            put = Put(self._key, pack_libraries(transform(libraries)))
            if (
                await store.client.txn([unchanged(self._key, revision)], [put], timeout=_remaining_s(deadline))
            ).succeeded:
                return
            attempt += 1
            await asyncio.sleep(backoff_s(attempt, _BACKOFF_MIN_S, _BACKOFF_MAX_S, store.rng.random()))

    async def replace(self, store: Store, libraries: list[Library], deadline: float) -> None:
        """Replace all libraries, even if their record is damaged."""
        if libraries:
            await store.client.put(self._key, pack_libraries(libraries), timeout=_remaining_s(deadline))
        else:  # deletion works even when the store is full
            await store.client.delete(self._key, timeout=_remaining_s(deadline))


def pack_libraries(libraries: list[Library]) -> bytes:
    names = set()
    for library in libraries:
        for function in library.functions:
            if function.name.lower() in names:
                raise CommandError(f"ERR Function {to_str(function.name)} already exists")
            names.add(function.name.lower())
    return msgpack.encode(libraries)


def unpack_libraries(value: bytes) -> list[Library]:
    try:
        return msgpack.decode(value, type=list[Library])
    except (DecodeError, RecursionError) as failure:
        raise ValueError(str(failure)) from None


def find_function(libraries: Sequence[Library], name: bytes) -> tuple[Library, Function]:
    name = name.lower()
    for library in libraries:
        for function in library.functions:
            if function.name.lower() == name:
                return library, function
    raise CommandError("ERR Function not found")


def _remaining_s(deadline: float) -> float:
    remaining_s = deadline - asyncio.get_running_loop().time()
    if remaining_s < REMAINING_MIN_S:
        raise GatewayBusy("timed out while loading code or retrying after concurrent library updates")
    return remaining_s
