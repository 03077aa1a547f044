"""Collections: the records under one prefix, with values of one type.

A collection only encodes keys and values, and inherits the guarantees and errors of its client or transaction.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import cached_property
from typing import Any, Generic, Protocol, TypeVar, TypeVarTuple, cast, overload

from kvstore.client.blocks import check_can_build_operation
from kvstore.client.checks.arguments import Level, Pairs, check_int, check_limit, encode_keys, resolve_lease
from kvstore.client.checks.async_with import AsyncOnlyContext
from kvstore.client.collections.index_reads import submitter_of
from kvstore.client.collections.layout import Item, ItemKey, Layout
from kvstore.client.collections.lookups import Lookup, TransactionLookup
from kvstore.client.collections.readers import RecordReader, TransactionReader
from kvstore.client.coordination.watch import Watch
from kvstore.client.pages import (
    PAGE_RECORDS,
    SCAN_PAGE_RECORDS,
    Page,
    count_pages,
    cursor_after,
    narrow_bounds,
    page_bounds,
    paged,
    read_pages,
)
from kvstore.client.rewrites import marked_keys
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import Conflict
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.keys import Key, KeyPart, show_key
from kvstore.protocol.model import (
    INT64_MAX,
    Add,
    AddResult,
    Append,
    AppendResult,
    Compare,
    Delete,
    DeleteResult,
    Event,
    Fingerprint,
    Put,
    PutResult,
    Range,
    Record,
    TxnResult,
    absent,
    prefix_end,
    present,
    unchanged,
)

T = TypeVar("T")
Default = TypeVar("Default")
Arguments = TypeVarTuple("Arguments")


class CollectionClient(RecordReader, Protocol):
    """The subset of `Client` that a collection uses."""

    async def put(
        self, key: Key, value: bytes, *, ttl: float | None, lease: int, timeout: float | None
    ) -> PutResult: ...

    async def append(
        self, prefix: Key, value: bytes, *, ttl: float | None, lease: int, timeout: float | None
    ) -> AppendResult: ...

    async def delete(self, key: Key, *, timeout: float | None) -> DeleteResult: ...

    async def add(
        self, key: Key, delta: int, *, min: int | None, max: int | None, timeout: float | None
    ) -> AddResult: ...

    def watch(
        self, *, prefix: Key, from_revision: int, fingerprint: Fingerprint | None, prev: bool, timeout: float | None
    ) -> Watch: ...

    async def run_transaction(
        self, body: Callable[[Transaction, *Arguments], Awaitable[T]], *arguments: *Arguments, timeout: float | None
    ) -> T: ...

    async def _put_many(self, puts: Iterable[Put], timeout: float | None) -> int: ...

    async def _build_index(self, index: StoredIndex, timeout: float | None) -> None: ...


class Change(Generic[T]):
    """A change to one record in a collection."""

    def __init__(self, layout: Layout[T], event: Event) -> None:
        self._layout = layout
        self.event = event
        """The raw event."""
        self.revision = event.revision
        """The revision of the transaction that made the change."""
        self.deleted = event.deleted
        """True if the record was deleted, or has expired."""

    @property
    def key(self) -> ItemKey:
        """The key inside the collection: a single part, or a tuple of several."""
        return self._layout.item_key(self.event.key)

    @cached_property
    def value(self) -> T | None:
        """The new value, or None if the record was deleted. Raises `RecordMismatch` if it does not match the type."""
        return self._layout.value(self.event.record)

    @cached_property
    def prev(self) -> T | None:
        """The previous value, if there was one and the watch requested `prev`. May raise `RecordMismatch`."""
        return self._layout.value(self.event.prev)

    def __repr__(self) -> str:
        record = self.event.record
        return f"<Change {show_key(self.event.key)}: {'deleted' if record is None else repr(record.value[:200])}>"


class BaseCollection(Generic[T]):
    """The methods of a collection that build keys, conditions and operations without sending anything."""

    _client: Any

    def __init__(self, layout: Layout[T]) -> None:
        self._layout = layout

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {show_key(self._layout.prefix)} of {self._layout.values.name}>"

    @property
    def prefix(self) -> tuple[KeyPart, ...]:
        """The collection's key prefix, for use in access key permissions or `delete_prefix`."""
        return self._layout.parts

    def key(self, key: ItemKey) -> bytes:
        """Return the full key in the store, for use in a `Compare` or a direct client call."""
        return self._layout.key(key)

    def decode(self, record: Record) -> Item[T]:
        """Convert a record from a `txn` result to an item. Raises `ValueError` if it is outside the collection."""
        if not record.key.startswith(self._layout.prefix):
            raise ValueError(f"the record {show_key(record.key)} is not in {self!r}")
        return Item(self._layout, record)

    def absent(self, key: ItemKey) -> Compare:
        """Return a condition that holds if there is no record with this key."""
        return absent(self.key(key))

    def present(self, key: ItemKey) -> Compare:
        """Return a condition that holds if there is a record with this key."""
        return present(self.key(key))

    def unchanged(self, key: ItemKey, revision: int) -> Compare:
        """Return a condition that holds if the record was last written at `revision`, or is absent if that is 0."""
        return unchanged(self.key(key), revision)

    def put_op(self, key: ItemKey, value: T, *, ttl: float | None = None, lease: int = 0) -> Put:
        """Return a `put` as an operation for `txn`."""
        check_can_build_operation(self._client)
        return self._layout.put_op(key, value, resolve_lease(lease, ttl))

    def append_op(self, value: T, *, prefix: ItemKey = (), ttl: float | None = None, lease: int = 0) -> Append:
        """Return an `append` as an operation for `txn`."""
        check_can_build_operation(self._client)
        return Append(*self._layout.encode_append(prefix, value), resolve_lease(lease, ttl))

    def add_op(
        self: BaseCollection[int], key: ItemKey, delta: int, *, min: int | None = None, max: int | None = None
    ) -> Add:
        """Return an `add` as an operation for `txn`."""
        check_can_build_operation(self._client)
        return Add(self._layout.counter_key(key), delta, min, max)

    def delete_op(self, key: ItemKey) -> Delete:
        """Return a `delete` as an operation for `txn`."""
        check_can_build_operation(self._client)
        return Delete(self.key(key))

    def get_op(self, key: ItemKey) -> Range:
        """Return a `get` as an operation for `txn`. Pass the resulting record to `decode`."""
        return Range(self.key(key))


class CollectionReads(Generic[T]):
    """The reads that a collection shares with its view in a transaction."""

    _reader: RecordReader
    _layout: Layout[T]
    _scan_page_records = SCAN_PAGE_RECORDS

    @overload
    async def get(
        self,
        key: ItemKey,
        default: None = None,
        *,
        level: Level = ...,
        revision: int = ...,
        timeout: float | None = ...,
    ) -> T | None: ...
    @overload
    async def get(
        self, key: ItemKey, default: Default, *, level: Level = ..., revision: int = ..., timeout: float | None = ...
    ) -> T | Default: ...
    async def get(
        self,
        key: ItemKey,
        default: object = None,
        *,
        level: Level = "linearizable",
        revision: int = 0,
        timeout: float | None = None,
    ) -> object:
        """Return the value of one key, or `default` if there is no such record."""
        record = await self._reader.get(self._layout.key(key), level=level, revision=revision, timeout=timeout)
        return default if record is None else self._layout.decode(record)

    async def get_item(
        self, key: ItemKey, *, level: Level = "linearizable", revision: int = 0, timeout: float | None = None
    ) -> Item[T] | None:
        """Return the value of one key together with its revision, or `None` if there is no such record."""
        record = await self._reader.get(self._layout.key(key), level=level, revision=revision, timeout=timeout)
        return None if record is None else Item(self._layout, record)._decode_early()

    async def get_many(
        self, keys: Iterable[ItemKey], *, level: Level = "linearizable", timeout: float | None = None
    ) -> list[T | None]:
        """Return the values of `keys` in order, from one snapshot, with `None` for each missing key."""
        records = await self._reader.get_many(encode_keys("keys", keys, self._layout.key), level=level, timeout=timeout)
        return [self._layout.value(record) for record in records]

    @paged
    async def scan(
        self,
        *,
        prefix: ItemKey = (),
        start: ItemKey | None = None,
        after: ItemKey | None = None,
        end: ItemKey | None = None,
        limit: int = 0,
        reverse: bool = False,
        revision: int = 0,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> AsyncGenerator[Sequence[Item[T]]]:
        """Iterate in key order over a snapshot of up to `limit` items, or of all if it is 0.

        A key must start with `prefix`. `start` and `end` (exclusive) bound its next part, or as a longer tuple, the
        whole key. It must also follow `after` in the direction of the scan, so pass the last key that you received to
        continue.
        """
        check_int("revision", revision)
        check_limit(limit)
        low, high = self._layout.bounds(prefix, start, after, end, reverse)
        request = Range(low, high, self._scan_page_records, revision, reverse=bool(reverse))
        read_page = await self._reader._range_reader(level, revision, timeout)
        async with aclosing(read_pages(read_page, request, limit)) as pages:
            async for page in pages:
                yield [Item(self._layout, record) for record in page.records]

    async def page(
        self,
        *,
        prefix: ItemKey = (),
        start: ItemKey | None = None,
        end: ItemKey | None = None,
        limit: int = PAGE_RECORDS,
        cursor: str | None = None,
        reverse: bool = False,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> Page[Item[T]]:
        """Return up to `limit` items in key order. Pass the returned `cursor` to get the next page.

        See `scan` for `prefix`, `start` and `end`.
        """
        check_limit(limit, 1)
        reverse = bool(reverse)
        full_prefix = self._layout.full_prefix(prefix)
        after_prefix = prefix_end(full_prefix)
        bounds = (min(bound, after_prefix) for bound in self._layout.bounds(prefix, start, None, end, reverse))
        low, high = narrow_bounds(full_prefix, *page_bounds(full_prefix, cursor, reverse), *bounds)
        read_page = await self._reader._range_reader(level, 0, timeout)
        page = await read_page(Range(low, high, limit, reverse=reverse))
        next_cursor = cursor_after(full_prefix, page.records[-1].key, reverse) if page.more else None
        return Page(tuple([Item(self._layout, record) for record in page.records]), next_cursor, page.revision)

    async def count(
        self,
        *,
        prefix: ItemKey = (),
        start: ItemKey | None = None,
        end: ItemKey | None = None,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> int:
        """Return the number of items that `scan` would yield. The store counts them without sending them."""
        low, high = self._layout.bounds(prefix, start, None, end, reverse=False)
        read_page = await self._reader._range_reader(level, 0, timeout)
        return await count_pages(read_page, Range(low, high, count_only=True))


class Collection(BaseCollection[T], CollectionReads[T]):
    """Values of one type, stored under one prefix. Returned by `Client.collection`.

    Each method behaves like the `Client` method with the same name, and also validates values:

    - A write raises `TypeError` if the value is of the wrong type, and `ValueError` if it would not be read back
      unchanged (JSON cannot represent `nan`, for example). In both cases nothing is sent.
    - A record that does not match the type raises `RecordMismatch`, which names its key. `get` and `get_many` raise it
      immediately. An `Item` or a `Change` raises it only when you access `value`, so a loop can continue.

    Once the process has read a record with fields that the type lacks, `put` keeps them, at the cost of a transaction.
    It raises `RecordMismatch` if such a field is indexed, or is nested in a field that changes. `put_many`, and `txn`
    with a `put_op`, always raise it for such a record.

    A Pydantic model is stored as its JSON, with aliases, and must be able to read that JSON back:

    - A write is rejected if it would lose a `SecretStr`, an excluded field, or a field whose validation and
      serialization aliases differ.
    - Private attributes are not stored, and default values are, so `exclude_unset=True` omits nothing after a read.
    - Pydantic's dataclasses and constrained types, such as `PositiveInt`, are validated only inside a model.
    - With `extra="forbid"`, a model cannot read a record with a field that it lacks, even a null one.
    - A default that needs conversion, such as a string for an `HttpUrl`, requires `validate_default=True`.
    - A stored field that the model does not write counts as one that it lacks, even an old name in `AliasChoices`, so
      follow the guide's recipe to rename one.
    - Wrap a union of several models in a `RootModel`.
    """

    def __init__(self, client: CollectionClient, layout: Layout[T]) -> None:
        super().__init__(layout)
        self._client: CollectionClient = client
        self._reader = client

    async def put(
        self, key: ItemKey, value: T, *, ttl: float | None = None, lease: int = 0, timeout: float | None = None
    ) -> PutResult:
        """Set `key` to `value`. With `ttl`, the record expires after that many seconds. Returns the `revision`."""
        full_key, encoded = self._layout.encode_put(key, value)
        if not marked_keys.may_contain(self._layout.prefix, full_key):
            return await self._client.put(full_key, encoded, ttl=ttl, lease=lease, timeout=timeout)

        async def rewrite(txn: Transaction) -> Transaction:
            self.within(txn).put(key, value, ttl=ttl, lease=lease)
            return txn

        try:
            committed = await self._client.run_transaction(rewrite, timeout=timeout)
        except Conflict as error:
            raise Conflict(
                "this put wrote nothing: it must first read the record to keep the fields that its type lacks, and "
                "other writers kept changing it. Retry it, or add those fields to the type",
                key=full_key,
            ) from error
        return cast(PutResult, cast(TxnResult, committed.result).results[0])

    async def put_many(
        self, items: Pairs[ItemKey, T], *, ttl: float | None = None, timeout: float | None = None
    ) -> int:
        """Write a mapping, or any iterable of (key, value), in batches. Returns the number of items."""
        return await self._client._put_many(self._layout.encode_many(items, resolve_lease(0, ttl)), timeout)

    async def append(
        self, value: T, *, prefix: ItemKey = (), ttl: float | None = None, lease: int = 0, timeout: float | None = None
    ) -> ItemKey:
        """Create a record keyed by `prefix` and a `Position`, and return its key. Keys increase with each commit."""
        result = await self._client.append(
            *self._layout.encode_append(prefix, value), ttl=ttl, lease=lease, timeout=timeout
        )
        return self._layout.item_key(result.key)

    async def add(
        self: Collection[int],
        key: ItemKey,
        delta: int,
        *,
        min: int | None = None,
        max: int | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add `delta` to a number in a collection of `int`, and return the sum. A missing key counts as 0."""
        return (await self._client.add(self._layout.counter_key(key), delta, min=min, max=max, timeout=timeout)).value

    async def delete(self, key: ItemKey, *, timeout: float | None = None) -> bool:
        """Delete one record, and return whether it existed."""
        return (await self._client.delete(self.key(key), timeout=timeout)).deleted > 0

    def watch(
        self,
        *,
        prefix: ItemKey = (),
        from_revision: int = 0,
        fingerprint: Fingerprint | None = None,
        prev: bool = False,
        timeout: float | None = None,
    ) -> CollectionWatch[T]:
        """Return an iterator over changes to the collection, optionally restricted to `prefix`."""
        full_prefix = self._layout.full_prefix(prefix)
        watch = self._client.watch(
            prefix=full_prefix, from_revision=from_revision, fingerprint=fingerprint, prev=prev, timeout=timeout
        )
        return CollectionWatch(watch, self._layout)

    def by(self, index: str) -> Lookup[T]:
        """Return the collection in the order of a declared index: `await transfers.by("ref").get("psp-7")`."""
        return Lookup(self._client, self._layout, index)

    async def build_indexes(self, *, timeout: float | None = None) -> None:
        """Build the declared indexes that the store lacks, and wait until they are complete.

        Call this when the program starts. Otherwise the first call that needs an index builds it, within its own
        timeout. Other clients can write meanwhile, and an interrupted build resumes. `timeout` applies to each step,
        and the `kvstore` logger reports the progress of a long build.

        Raises `NotUnique` or `RecordMismatch` for a record that does not fit, and `Refused` with the code
        `index_changed` if the store has another index of that name.
        """
        for index in self._layout.indexes.values():
            await self._client._build_index(index, timeout)

    def within(self, txn: Transaction) -> TransactionCollection[T]:
        """Return a view of the collection bound to `txn`: `orders.within(txn).put(7, order)`."""
        if not isinstance(txn, Transaction):
            raise TypeError(f"within() requires a transaction from an asyncio client, not {type(txn).__name__}")
        return TransactionCollection(txn, self._layout)


class TransactionCollection(CollectionReads[T]):
    """A collection inside a `Transaction`, returned by `Collection.within`. Writes are buffered until the commit.

    Reads see the buffered writes, and raise `ValueError` if given a `level`, `revision` or `timeout`. An item that the
    transaction has written has no new `revision` yet. `scan` reads all its items before it yields the first, so that a
    loop never meets its own writes: pass a `limit`, or use `page`, to read fewer.
    """

    _scan_page_records = INT64_MAX

    def __init__(self, txn: Transaction, layout: Layout[T]) -> None:
        self._txn = txn
        self._reader = TransactionReader(txn)
        self._layout = layout
        if layout.indexes:  # the transaction may belong to another client
            submitter_of(txn).unique_indexes.declare(layout.indexes.values())

    def by(self, index: str) -> TransactionLookup[T]:
        """Return the collection in the order of a declared index, as the transaction sees it."""
        return TransactionLookup(self._reader, self._layout, index)

    async def range(
        self,
        *,
        prefix: ItemKey = (),
        start: ItemKey | None = None,
        after: ItemKey | None = None,
        end: ItemKey | None = None,
        limit: int = 0,
        reverse: bool = False,
    ) -> list[Item[T]]:
        """Return up to `limit` items, or all of them if it is 0. See `Collection.scan` for the filters."""
        items = self.scan(prefix=prefix, start=start, after=after, end=end, limit=limit, reverse=reverse)
        return [item async for item in items]

    def put(
        self, key: ItemKey, value: T, *, ttl: float | None = None, lease: int = 0, keep_ttl: bool | None = None
    ) -> None:
        """Set `key` to `value` on commit. See `Transaction.put` for a record that expires.

        Fields that the type lacks are kept, as `Collection` describes. Call `delete` first to drop them.
        """
        txn = self._txn
        full_key, encoded = self._layout.encode_put(key, value)
        merge = self._layout.values.keep_unknown_fields
        is_marked = marked_keys.may_contain(self._layout.prefix, full_key)
        needs_read = is_marked and (full_key in txn._unmerged or txn._is_unknown(full_key))
        record = txn._record_to_replace(full_key)
        encoded, kept = (encoded, None) if record is None else merge(record, encoded)
        txn.put(full_key, encoded, ttl=ttl, lease=lease, keep_ttl=keep_ttl)
        if needs_read:
            txn._unmerged[full_key] = merge
        elif kept:
            txn._kept_fields[full_key] = kept

    def append(self, value: T, *, prefix: ItemKey = (), ttl: float | None = None, lease: int = 0) -> None:
        """Create a record on commit, keyed by `prefix` and a `Position`. See `Transaction.append`."""
        self._txn.append(*self._layout.encode_append(prefix, value), ttl=ttl, lease=lease)

    def add(
        self: TransactionCollection[int], key: ItemKey, delta: int, *, min: int | None = None, max: int | None = None
    ) -> None:
        """Add `delta` to a number in a collection of `int` on commit. See `Transaction.add`."""
        self._txn.add(self._layout.counter_key(key), delta, min=min, max=max)

    def delete(self, key: ItemKey) -> None:
        """Delete one record on commit. A missing key is ignored."""
        self._txn.delete(self._layout.key(key))


class CollectionWatch(AsyncOnlyContext, Generic[T]):
    """A `Watch` that yields a `Change` for each event. Returned by `Collection.watch`."""

    def __init__(self, watch: Watch, layout: Layout[T]) -> None:
        self._watch = watch
        self._layout = layout

    async def __aenter__(self) -> CollectionWatch[T]:
        await self._watch.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __aiter__(self) -> AsyncIterator[Change[T]]:
        return self

    async def __anext__(self) -> Change[T]:
        return Change(self._layout, await anext(self._watch))

    async def revisions(self) -> AsyncIterator[tuple[Change[T], ...]]:
        """Iterate over tuples of changes, one per transaction."""
        async for events in self._watch.revisions():
            yield tuple([Change(self._layout, event) for event in events])

    @property
    def next_revision(self) -> int:
        """See `Watch.next_revision`."""
        return self._watch.next_revision

    @property
    def fingerprint(self) -> Fingerprint | None:
        """See `Watch.fingerprint`."""
        return self._watch.fingerprint

    async def close(self) -> None:
        """Close the watch. Safe to call twice."""
        await self._watch.close()
