"""How services write records into the store, read many of them at once, and show them to clients.

A record is JSON, with the version of its format in the field `v`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from operator import attrgetter
from typing import Any, Final, TypeVar, get_args

import msgspec
from msgspec import Struct

import kvstore
from services.shared.store.ids import Timestamp, timestamp

B = TypeVar("B", bound=Struct)
T = TypeVar("T")

encode: Final = msgspec.json.Encoder().encode
STALE_MAX_S: Final = 1.0  # adds little to the five seconds of a cached page, and saves a busy process most quorums


class StaleReads:
    """Reads without a quorum, with bounded staleness. A `local` read never returns an older state than its client has
    seen, even from a replica that is cut off. So one linearizable read in each `STALE_MAX_S` is enough."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._local_until_s = 0.0

    async def get_many(self, keys: Iterable[bytes], *, may_be_stale: bool) -> list[kvstore.Record | None]:
        """Return the records. Use `may_be_stale` only to show them, never to decide anything. Raises `KvError`."""
        began_s = time.monotonic()
        if may_be_stale and began_s < self._local_until_s:
            return await self._store.get_many(keys, level="local")
        if found := await self._store.get_many(keys):  # without keys, the store is not asked
            self._local_until_s = began_s + STALE_MAX_S
        return found


async def read_ranges(store: kvstore.Client, ranges: Sequence[kvstore.Range]) -> list[tuple[kvstore.Record, ...]]:
    """Return the records of each range. All are read at one revision if they fit into one result of the store (1 MiB).
    Otherwise they are read in parts, at several revisions. Raises `KvError`, and `Refused` `result_too_large` if one
    range alone is too large."""
    if not ranges:
        return []
    try:
        results = (await store.txn(success=ranges)).results
    except kvstore.Refused as refusal:
        if refusal.code != "result_too_large" or len(ranges) == 1:
            raise
        half = len(ranges) // 2
        return [*await read_ranges(store, ranges[:half]), *await read_ranges(store, ranges[half:])]
    return [one.records for one in results if isinstance(one, kvstore.RangeResult)]


def record_of(found: kvstore.RangeResult) -> kvstore.Record | None:
    """Return the record that the read of one key found, or None."""
    return found.records[0] if found.records else None


def revision_of(record: kvstore.Record | None) -> int:
    """Return the revision of a record, or 0 if there is none. `kvstore.unchanged` takes it."""
    return record.mod_revision if record is not None else 0


async def read_values(store: kvstore.Client, keys: Iterable[bytes], decode: Callable[[bytes], T]) -> list[T]:
    """Return the decoded values of those keys that exist."""
    return [decode(record.value) for record in await store.get_many(keys) if record is not None]


def write(txn: kvstore.Transaction, operations: Iterable[kvstore.Put | kvstore.Delete]) -> None:
    """Add writes of single records to a transaction."""
    for operation in operations:
        if isinstance(operation, kvstore.Put):
            txn.put(operation.key, operation.value, lease=operation.lease)
        else:
            txn.delete(operation.start)


def body_of(kind: type[B], record: Struct, **more: Any) -> B:
    """Return the body that shows `record` to a client. Each field has the value of the record's field with the same
    name, but:
    - A `Timestamp` such as `created_at` comes from the milliseconds in `created_ms`.
    - If the body allows None, it has None instead of an empty text or 0.
    - The fields `more` are given."""
    for name, read in _readers(kind):
        if name not in more:
            more[name] = read(record)
    return kind(**more)


@cache
def _readers(kind: type[Struct]) -> list[tuple[str, Callable[[Struct], Any]]]:
    """Return the fields of a body, each with the function that reads its value from a record."""
    return [(field.name, _reader(field.name, field.type)) for field in msgspec.structs.fields(kind)]


def _reader(name: str, kind: Any) -> Callable[[Struct], Any]:
    if kind == Timestamp:
        in_ms = attrgetter(f"{name.removesuffix('_at')}_ms")
        return lambda record: timestamp(in_ms(record))
    plain = attrgetter(name)
    return (lambda record: plain(record) or None) if type(None) in get_args(kind) else plain
