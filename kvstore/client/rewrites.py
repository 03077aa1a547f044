"""Protects the fields that a newer program has stored from the puts of an older one, whose type lacks them.

**Once a process has decoded a record with unknown fields, each typed put of that key reads the record first.** A
transaction or `Collection.put` then keeps those fields, and `put_op` or `put_many` raises. The process remembers only
the key, so it never writes back a stale field, and a deleted record can be created again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from zlib import crc32

from kvstore.protocol.errors import RecordMismatch
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import IndexStatus, Operation, Put, Record, Txn, absent

Merge = Callable[[Record, bytes], tuple[bytes, frozenset[str]]]  # see `ValueCodec.keep_unknown_fields`

# One byte each. After 10,000 marked keys, 1% of the other keys in their collections are read before a write too.
_SLOTS = 2**20


class MarkedKeys:
    """The keys that were read with unknown fields, in constant memory. It may report other keys, but forgets none."""

    def __init__(self) -> None:
        self._collections: set[int] = set()  # so that other collections, which may be write-only, are unaffected
        self._keys = bytearray(_SLOTS)

    def __bool__(self) -> bool:
        return bool(self._collections)

    def add(self, prefix: bytes, key: bytes) -> None:
        self._collections.add(crc32(prefix) % _SLOTS)
        self._keys[crc32(key) % _SLOTS] = True

    def may_contain(self, prefix: bytes, key: bytes) -> bool:
        return crc32(prefix) % _SLOTS in self._collections and bool(self._keys[crc32(key) % _SLOTS])


marked_keys = MarkedKeys()  # shared by all clients, because a value may be read through one and written through another


class CheckedPut(Put, frozen=True, kw_only=True):
    """A put of a marked key. `check` raises if it must not replace the given record."""

    check: Callable[[Record], None]


async def check_puts(client: Any, request: Txn, timeout: float | None) -> Txn:
    """Check each `CheckedPut` against the stored record, and return the request with ordinary puts in their place."""
    branches = []
    for operations, conditions in ((request.success, set(request.compare)), (request.failure, set())):
        puts = [put for put in operations if isinstance(put, CheckedPut) and absent(put.key) not in conditions]
        for put, record in zip(puts, await client.get_many([put.key for put in puts], timeout=timeout), strict=True):
            if record is not None:
                put.check(record)
        branches.append(tuple([await _to_ordinary(client, operation, timeout) for operation in operations]))
    return Txn(request.compare, *branches)


async def _to_ordinary(client: Any, operation: Operation, timeout: float | None) -> Operation:
    if isinstance(operation, CheckedPut):
        return Put(operation.key, operation.value, operation.lease, operation.prev)
    return await check_puts(client, operation, timeout) if isinstance(operation, Txn) else operation


def has_checked_put(request: Txn) -> bool:
    pending: list[Operation] = [request]
    for operation in pending:
        if isinstance(operation, Txn):
            pending += [*operation.success, *operation.failure]
    return CheckedPut in map(type, pending)


def check_not_indexed(key: bytes, kept: frozenset[str], indexes: Sequence[IndexStatus]) -> None:
    """Raise `RecordMismatch` if an index uses one of the unknown fields that a put of `key` has `kept`."""
    for index in indexes:
        if key.startswith(index.prefix) and (names := kept & {field.name for field in index.spec.fields}):
            raise RecordMismatch(
                f"the record {show_key(key)} has the field `$.{min(names)}`, which its type lacks and the index "
                f"'{index.name}' uses, so it may depend on what this write changes; add the field to the type",
                key=key,
            )
