"""Helpers for reading and writing records, which are JSON with a format version in the field `v`."""

from __future__ import annotations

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
STALENESS_MAX_S: Final = 1.0  # small next to the five-second page cache, and avoids most quorum reads under load
_RANGES_PER_REQUEST: Final = 1024  # as many as every cluster version accepts


async def read_ranges(
    store: kvstore.Client, ranges: Sequence[kvstore.Range], timeout_s: float | None = None
) -> list[tuple[kvstore.Record, ...]]:
    """Return the records in each range.

    The reads share a revision only if they fit in one request and its response (1 MiB). Raises `KvError`, including
    `Refused` `result_too_large` if a single range does not fit.
    """
    if not ranges:
        return []
    if len(ranges) > _RANGES_PER_REQUEST:
        first = await read_ranges(store, ranges[:_RANGES_PER_REQUEST], timeout_s)
        return first + await read_ranges(store, ranges[_RANGES_PER_REQUEST:], timeout_s)
    try:
        results = (await store.txn(success=ranges, timeout=timeout_s)).results
    except kvstore.Refused as error:
        if error.code != "result_too_large" or len(ranges) == 1:
            raise
        half = len(ranges) // 2
        return [
            *await read_ranges(store, ranges[:half], timeout_s),
            *await read_ranges(store, ranges[half:], timeout_s),
        ]
    return [result.records for result in results if isinstance(result, kvstore.RangeResult)]


def record_of(result: kvstore.RangeResult) -> kvstore.Record | None:
    return result.records[0] if result.records else None


def revision_of(record: kvstore.Record | None) -> int:
    """Return a record's revision for `kvstore.unchanged`, or 0 if it is missing."""
    return record.mod_revision if record is not None else 0


async def read_values(store: kvstore.Client, keys: Iterable[bytes], decode: Callable[[bytes], T]) -> list[T]:
    return [decode(record.value) for record in await store.get_many(keys) if record is not None]


def write(txn: kvstore.Transaction, operations: Iterable[kvstore.Put | kvstore.Delete]) -> None:
    """Add single-key puts and deletes to a transaction."""
    for operation in operations:
        if isinstance(operation, kvstore.Put):
            txn.put(operation.key, operation.value, lease=operation.lease, keep_ttl=False)
        else:
            txn.delete(operation.start)


def body_of(kind: type[B], record: Struct, **values: Any) -> B:
    """Build a response body from `values`, copying the remaining fields from `record` by name.

    A `Timestamp` such as `created_at` is formatted from `created_ms`. In nullable fields, falsy values become None.
    """
    for name, read in _field_getters(kind):
        if name not in values:
            values[name] = read(record)
    return kind(**values)


@cache
def _field_getters(kind: type[Struct]) -> list[tuple[str, Callable[[Struct], Any]]]:
    return [(field.name, _field_getter(field.name, field.type)) for field in msgspec.structs.fields(kind)]


def _field_getter(name: str, kind: Any) -> Callable[[Struct], Any]:
    if kind == Timestamp:
        get_ms = attrgetter(f"{name.removesuffix('_at')}_ms")
        return lambda record: timestamp(get_ms(record))
    get_value = attrgetter(name)
    return (lambda record: get_value(record) or None) if type(None) in get_args(kind) else get_value
