"""Reads a collection through one of its indexes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Generic, TypeVar

from kvstore.client.checks.arguments import Level, check_limit
from kvstore.client.collections.index_reads import encode_values, entry_of
from kvstore.client.collections.layout import Item, Layout, as_tuple, whole_bound
from kvstore.client.collections.readers import RecordReader
from kvstore.client.pages import (
    PAGE_RECORDS,
    SCAN_PAGE_RECORDS,
    Page,
    count_pages,
    cursor_after,
    page_bounds,
    paged,
    read_pages,
)
from kvstore.protocol.indexes import NULL
from kvstore.protocol.model import INT64_MAX, CountIndex, RangeResult, ReadIndex, key_after, prefix_end

T = TypeVar("T")


class Lookup(Generic[T]):
    """A collection in the order of one index. Returned by `Collection.by`.

        transfer = await transfers.by("ref").get("psp-7")
        page = await transfers.by("statement").page(prefix="ada", start=march, end=april, reverse=True, limit=50)

    `prefix` is the value of the first field, or a tuple for the first several. `start` and `end` (exclusive) bound the
    next field, and leave out records in which it is None. As a longer tuple, a bound starts from the first field.

    The first read builds the index if necessary, and raises `Unavailable` (`index_not_ready`) if that exceeds
    `timeout`. A value that does not match its field raises `TypeError`.
    """

    _scan_page_records = SCAN_PAGE_RECORDS

    def __init__(self, reader: RecordReader, layout: Layout[T], name: str) -> None:
        self._reader = reader
        self._layout = layout
        self._index = layout.index(name)

    async def get(self, value: object, *, level: Level = "linearizable", timeout: float | None = None) -> T | None:
        """Return the record that has this value in a unique index, or `None`. For several fields, pass a tuple."""
        item = await self.get_item(value, level=level, timeout=timeout)
        return None if item is None else item.value

    async def get_item(
        self, value: object, *, level: Level = "linearizable", timeout: float | None = None
    ) -> Item[T] | None:
        """Like `get`, but return the record with its key and revision."""
        records = (await self._first_page(self._unique_request(value), level, timeout)).records
        return Item(self._layout, records[0])._decode_early() if records else None

    async def page(
        self,
        *,
        prefix: object = (),
        start: object = None,
        end: object = None,
        limit: int = PAGE_RECORDS,
        cursor: str | None = None,
        reverse: bool = False,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> Page[Item[T]]:
        """Return up to `limit` items. Pass the returned `cursor` to get the next page.

        The cursor reveals the indexed fields and the key of the last item. An item whose indexed fields change between
        two pages may appear on both, or on neither.
        """
        check_limit(limit, 1)
        request = self._request(prefix, start, end, bool(reverse), limit, cursor)
        page = await self._first_page(request, level, timeout)
        next_cursor = None
        if page.more:
            base = encode_values(self._index, as_tuple(prefix))
            next_cursor = cursor_after(base, entry_of(self._index, page.records[-1]), request.reverse)
        return Page(tuple([Item(self._layout, record) for record in page.records]), next_cursor, page.revision)

    @paged
    async def scan(
        self,
        *,
        prefix: object = (),
        start: object = None,
        end: object = None,
        limit: int = 0,
        reverse: bool = False,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> AsyncGenerator[Sequence[Item[T]]]:
        """Iterate over a snapshot of up to `limit` items, or of all if it is 0."""
        check_limit(limit)
        request = self._request(prefix, start, end, bool(reverse), self._scan_page_records)
        read_page = await self._reader._index_reader(self._index, level, timeout)
        async with aclosing(read_pages(read_page, request, limit, partial(entry_of, self._index))) as pages:
            async for page in pages:
                yield [Item(self._layout, record) for record in page.records]

    async def count(
        self,
        *,
        prefix: object = (),
        start: object = None,
        end: object = None,
        level: Level = "linearizable",
        timeout: float | None = None,
    ) -> int:
        """Return the number of items that `scan` would yield. The store counts them without sending them.

        A node of release 4.0.0 raises `Refused` with the code `invalid_request`.
        """
        bounds = self._request(prefix, start, end, reverse=False, page_records=0)
        read_page = await self._reader._index_reader(self._index, level, timeout)
        return await count_pages(read_page, CountIndex(bounds.start, bounds.end))

    def _unique_request(self, value: object) -> ReadIndex:
        spec = self._index.spec
        values = as_tuple(value)
        if not spec.is_unique or len(values) < len(spec.fields) or any(part is None for part in values):
            raise ValueError(
                "several records could match: get() needs a Unique index, and a value other than None for each of its "
                "fields. Pass the value as `prefix` to list them"
            )
        entry = encode_values(self._index, values)
        return ReadIndex(entry, key_after(entry), 1)

    def _request(
        self, prefix: object, start: object, end: object, reverse: bool, page_records: int, cursor: str | None = None
    ) -> ReadIndex:
        values = as_tuple(prefix)
        base = encode_values(self._index, values)
        low, high = page_bounds(base, cursor, reverse)
        if start is not None:
            low = max(low, encode_values(self._index, whole_bound(values, start), is_bound=True))
        elif end is not None:  # as in SQL, None is not less than any value
            low = max(low, prefix_end(base + NULL))
        if end is not None:
            high = min(high, encode_values(self._index, whole_bound(values, end), is_bound=True))
        return ReadIndex(low, max(low, high), page_records, 0, reverse)

    async def _first_page(self, request: ReadIndex, level: Level, timeout: float | None) -> RangeResult:
        read_page = await self._reader._index_reader(self._index, level, timeout)
        return await read_page(request)


class TransactionLookup(Lookup[T]):
    """A `Lookup` inside a transaction, returned by `TransactionCollection.by`.

    It sees the transaction's own puts and deletes. The commit fails if another client has since changed the result,
    even by adding a record. See `TransactionCollection` for how its reads differ from plain ones.
    """

    _scan_page_records = INT64_MAX  # a second page would show again what the loop has moved ahead

    async def range(
        self, *, prefix: object = (), start: object = None, end: object = None, limit: int = 0, reverse: bool = False
    ) -> list[Item[T]]:
        """Return up to `limit` items, or all of them if it is 0. See `Lookup` for the filters."""
        return [item async for item in self.scan(prefix=prefix, start=start, end=end, limit=limit, reverse=reverse)]
