"""A protocol that avoids an import cycle between `Client` and this package."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol, TypeVar, TypeVarTuple

from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.watch import Watch
from kvstore.client.pages import Page
from kvstore.client.tracing import Tracing
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.model import Compare, DeleteResult, Operation, PutResult, RangeResult, Record, TxnResult

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class Store(Protocol):
    """The subset of `Client` that a queue uses."""

    _tracing: Tracing

    async def get(self, key: bytes) -> Record | None: ...

    async def range(
        self,
        start: bytes = ...,
        end: bytes | None = ...,
        *,
        prefix: bytes | None = ...,
        limit: int = ...,
        revision: int = ...,
        count_only: bool = ...,
    ) -> RangeResult: ...

    async def page(self, prefix: bytes, *, start: bytes = ..., end: bytes = ..., limit: int) -> Page[Record]: ...

    def scan(
        self, start: bytes = ..., end: bytes | None = ..., *, prefix: bytes | None = ..., keys_only: bool = ...
    ) -> AsyncIterator[Record]: ...

    def watch(
        self,
        start: bytes = ...,
        end: bytes | None = ...,
        *,
        prefix: bytes | None = ...,
        from_revision: int = ...,
        deletes: bool = ...,
    ) -> Watch: ...

    async def put(self, key: bytes, value: bytes, *, lease: int = ...) -> PutResult: ...

    async def delete(self, key: bytes) -> DeleteResult: ...

    async def txn(self, compare: Sequence[Compare] = ..., success: Sequence[Operation] = ...) -> TxnResult: ...

    async def run_transaction(
        self,
        body: Callable[[Transaction, *Arguments], Awaitable[T]],
        *arguments: *Arguments,
        compare: Sequence[Compare] = ...,
        attempts: int = ...,
    ) -> T: ...

    def lease(self, ttl_s: float, *, on_lost: Callable[[], object] | None = ...) -> Lease: ...
