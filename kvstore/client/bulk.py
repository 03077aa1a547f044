"""Writes any number of records in bounded transactions, one after another, and reports how far a failed load got.

`BulkLoad` does no I/O. The caller's iterable is therefore advanced in the caller's own thread, by either client.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol, Self

from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import Put

# Leaves room for the conditions of enclosing locks within the 1,024 operations that every cluster version accepts.
BATCH_RECORDS_MAX = 1000
# Keys and values. A larger record is sent alone, and the rest of a request's 1.5 MiB is left for the encoding.
BATCH_BYTES_MAX = 512 * 1024


class AsyncWriter(Protocol):
    async def txn(self, *, success: Sequence[Put], timeout: float | None) -> object: ...


class BlockingWriter(Protocol):
    def txn(self, *, success: Sequence[Put], timeout: float | None) -> object: ...


async def put_many(client: AsyncWriter, puts: Iterable[Put], *, timeout: float | None) -> int:
    """Apply `puts` in order, and return their number. See `BulkLoad` for what an exception reports."""
    with BulkLoad() as load:
        for batch in load.batches(puts):
            with load.sending(batch):
                await client.txn(success=batch, timeout=timeout)
    return load.written


def put_many_blocking(client: BlockingWriter, puts: Iterable[Put], *, timeout: float | None) -> int:
    """Like `put_many`, for the blocking client."""
    with BulkLoad() as load:
        for batch in load.batches(puts):
            with load.sending(batch):
                client.txn(success=batch, timeout=timeout)
    return load.written


class BulkLoad:
    """The progress of one load. Any exception that leaves its `with` block gains two attributes, which it also prints:

    - `written`: this many items, counted from the first, were written.
    - `uncertain`: this many items after those were either all written or not at all. No later item was sent.

    The `operation` of a `Refused` error is the index of the rejected item in the whole iterable.
    """

    def __init__(self) -> None:
        self.written = 0
        self._sent = 0  # includes the batch in flight
        self._unsent: list[list[Put]] = []  # a stack

    @property
    def uncertain(self) -> int:
        return self._sent - self.written

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        if error is None:
            return
        report = f"put_many wrote the first {self.written:,} items"
        if self.uncertain:
            report += f", and either all or none of the next {self.uncertain:,}"
        attributes = vars(error)  # the iterable's exception may be a frozen dataclass
        attributes.update(written=self.written, uncertain=self.uncertain)
        if isinstance(error, KvError):
            error._add_advice(report)
        else:
            attributes.setdefault("__notes__", []).append(report)

    def batches(self, puts: Iterable[Put], records_max: int = BATCH_RECORDS_MAX) -> Iterator[list[Put]]:
        """Yield the batches, each of which the caller must send inside `sending`."""
        for batch in _group(puts, records_max):
            self._unsent.append(batch)
            while self._unsent:
                yield self._unsent.pop()

    @contextmanager
    def sending(self, batch: list[Put], *, may_split: bool = True) -> Iterator[None]:
        """Count `batch` as written if the block succeeds. If it is too much work for one request, split it instead."""
        self._sent = self.written + len(batch)
        try:
            yield
        except (Refused, Unavailable) as error:
            self._sent = self.written
            if error.code == "range_too_large" and may_split and len(batch) > 1:
                middle = len(batch) // 2
                self._unsent += [batch[middle:], batch[:middle]]
                return
            # An index rejects a key rather than an operation.
            if positions := error.operation or [position for position, put in enumerate(batch) if put.key == error.key]:
                error.operation = (self.written + positions[0],)
            raise
        self.written = self._sent


def _group(puts: Iterable[Put], records_max: int) -> Iterator[list[Put]]:
    """Yield consecutive batches. A repeated key starts a new one, because a transaction writes each key only once.

    If `puts` raises an exception, the items before it are yielded first, as a loop of single puts would write them.
    """
    batch: dict[bytes, Put] = {}
    size_bytes = 0
    try:
        for put in puts:
            put_bytes = len(put.key) + len(put.value)
            if batch and (put.key in batch or len(batch) == records_max or size_bytes + put_bytes > BATCH_BYTES_MAX):
                yield list(batch.values())
                batch = {}
                size_bytes = 0
            batch[put.key] = put
            size_bytes += put_bytes
    except Exception:
        if batch:
            yield list(batch.values())
        raise
    if batch:
        yield list(batch.values())
