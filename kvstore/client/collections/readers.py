"""The source of a collection's or a lookup's reads: a client, or a transaction."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Protocol

from kvstore.client.checks.arguments import Level
from kvstore.client.collections.index_reads import Fetch, read_in_transaction
from kvstore.client.pages import ReadPage
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.model import INT64_MAX, Range, RangeResult, Record


class RecordReader(Protocol):
    """The subset of `Client` that collections and lookups read through."""

    async def get(self, key: bytes, *, level: Level, revision: int, timeout: float | None) -> Record | None: ...
    async def get_many(self, keys: list[bytes], *, level: Level, timeout: float | None) -> Sequence[Record | None]: ...
    async def _range_reader(self, level: Level, revision: int, timeout: float | None) -> ReadPage: ...
    async def _index_reader(self, index: StoredIndex, level: Level, timeout: float | None) -> Fetch: ...


class TransactionReader:
    """A `RecordReader` that sees a transaction's snapshot and its buffered writes. Its pages have no size limit."""

    def __init__(self, txn: Transaction) -> None:
        self._txn = txn

    async def get(self, key: bytes, *, level: Level, revision: int, timeout: float | None) -> Record | None:
        _check_no_options(level, revision, timeout)
        return await self._txn.get(key)

    async def get_many(self, keys: list[bytes], *, level: Level, timeout: float | None) -> Sequence[Record | None]:
        _check_no_options(level, 0, timeout)
        return await self._txn.get_many(keys)

    async def _range_reader(self, level: Level, revision: int, timeout: float | None) -> ReadPage:
        _check_no_options(level, revision, timeout)
        return self._read_page

    async def _index_reader(self, index: StoredIndex, level: Level, timeout: float | None) -> Fetch:
        _check_no_options(level, 0, timeout)
        return partial(read_in_transaction, self._txn, index)

    async def _read_page(self, request: Range) -> RangeResult:
        if request.count_only:
            count = await self._txn._count(request)
            return RangeResult(self._txn.revision or 0, (), count)
        limit = 0 if request.limit == INT64_MAX else request.limit
        return await self._txn.range(request.start, request.end, limit=limit, reverse=request.reverse)


def _check_no_options(level: Level, revision: int, timeout: float | None) -> None:
    if level != "linearizable" or revision or timeout is not None:
        raise ValueError("a read in `.within(txn)` has the transaction's level, revision and timeout: leave them out")
