"""A read-only view of the store at a fixed revision.

Scans are paginated, so their memory use does not depend on the size of the store. A committed revision is the same on
every node, so scans and gets at a fixed revision prefer a follower, and continue while the cluster has no leader.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from typing import Final, Literal, TypeVar

import msgspec

import kvstore
from services.admin.audit.findings import Findings, declare
from services.shared.store.records import read_ranges

# This many orders of a few KB each fit in a 1 MiB response. If they are larger, the request is split.
KEYS_PER_READ: Final = 256
# The store counts up to 1,000 records beyond each page, so pages must be much larger. It also limits them to 1 MiB.
SCAN_PAGE_SIZE: Final = 10_000
# Long enough for a node to restart, because one failed read discards the work of many minutes.
READ_TIMEOUT_S: Final = 60.0
# About 10 MB. With more keys than this, `SparseRecords` requests every key that it is asked for.
_LISTED_KEYS_MAX: Final = 100_000

# Leases expire in a copy too, so its history also ages. No option raises the limit on log entries.
EXPIRED_REVISION_ADVICE: Final = (
    "Keep a longer history by restarting every node with a larger --history-age and --history-size (it never exceeds "
    "a million log entries). Or restore a backup to a separate node, start it with --history-age=86400, and run the "
    "command on that copy."
)

UNREADABLE: Final = declare("unreadable", "Every record can be decoded as the type that its key implies.")
RECORD_KEY: Final = declare("record_key", "Every record's key matches its content.")

T = TypeVar("T")


class View:
    """The store as of `revision`. If `revision` is 0, each read sees the latest state."""

    def __init__(self, store: kvstore.Client, revision: int, findings: Findings) -> None:
        self._store = store
        self._level: Literal["local", "linearizable"] = "local" if revision else "linearizable"
        self.revision = revision
        self.findings = findings

    async def count(self, prefix: bytes) -> int:
        """Return the number of records under `prefix`. The client counts a large range in several requests."""
        result = await self._store.range(
            prefix=prefix, revision=self.revision, count_only=True, level=self._level, timeout=READ_TIMEOUT_S
        )
        return result.count

    async def scan(
        self, prefix: bytes, *, start: bytes = b"", keys_only: bool = False, page_size: int = SCAN_PAGE_SIZE
    ) -> AsyncIterator[kvstore.Record]:
        """Yield the records under `prefix` in key order, starting at `prefix + start`."""
        async for page in self._pages(prefix + start, kvstore.prefix_end(prefix), keys_only, page_size):
            for record in page:
                yield record

    async def _pages(
        self, start: bytes, end: bytes, keys_only: bool, page_size: int
    ) -> AsyncIterator[Sequence[kvstore.Record]]:
        """Yield the pages of a range. `Client.scan` would request all but the first from the leader."""
        read = partial(self._store.range, keys_only=keys_only, level=self._level, timeout=READ_TIMEOUT_S)
        page = await read(start, end, limit=page_size, revision=self.revision)
        yield page.records
        if not page.more:
            return
        revision = self.revision or page.revision
        # End at the last record. Otherwise the store would skip, for every page, the history of all newer orders.
        last = await read(start, end, limit=1, revision=revision, reverse=True)
        end = kvstore.key_after(last.records[0].key)
        while page.more:
            page = await read(kvstore.key_after(page.records[-1].key), end, limit=page_size, revision=revision)
            yield page.records

    async def get(self, keys: Sequence[bytes], *, keys_only: bool = False) -> list[kvstore.Record | None]:
        """Return the record for each key, with None for missing keys. With `keys_only`, values may be omitted."""
        results: list[kvstore.Record | None] = []
        for batch in chunks(keys, KEYS_PER_READ):
            if self.revision:
                results += await self._store.get_many(
                    batch, revision=self.revision, level=self._level, timeout=READ_TIMEOUT_S
                )
            else:
                ranges = [kvstore.Range(key, keys_only=keys_only) for key in batch]
                results += [records[0] if records else None for records in await self.read(ranges)]
        return results

    async def read(self, ranges: Sequence[kvstore.Range]) -> list[tuple[kvstore.Record, ...]]:
        return await read_ranges(self._store, ranges, READ_TIMEOUT_S)

    def decode(self, decoder: Callable[[bytes], T], record: kvstore.Record) -> T | None:
        """Decode a record. If that fails, add a violation and return None."""
        try:
            return decoder(record.value)
        except (msgspec.DecodeError, UnicodeDecodeError, ValueError) as error:
            self.findings.add(UNREADABLE, record.key, "a valid record", error)
            return None

    def decode_int(self, record: kvstore.Record) -> int:
        """Decode an integer record. If that fails, add a violation and return 0."""
        try:
            return int(record.value)
        except ValueError:
            self.findings.add(UNREADABLE, record.key, "a number", record.value[:40])
            return 0


class GroupedScan:
    """Scans keys of the form `{prefix}{order}/{number}`, one order at a time.

    They sort in the same sequence as the order keys, because `/` sorts before the digits. Records that `take` skips are
    passed to `on_orphan`.
    """

    def __init__(self, view: View, prefix: bytes, on_orphan: Callable[[kvstore.Record], None]) -> None:
        self._records = view.scan(prefix)
        self._prefix = prefix
        self._on_orphan = on_orphan
        self._next: kvstore.Record | None = None
        self._started = False

    async def take(self, order_id: bytes) -> list[kvstore.Record]:
        """Return an order's records. Orders must be requested in ascending key order."""
        if not self._started:
            self._started = True
            await self._advance()
        records: list[kvstore.Record] = []
        while self._next is not None and (owner := self._owner(self._next)) <= order_id:
            if owner == order_id:
                records.append(self._next)
            else:
                self._on_orphan(self._next)
            await self._advance()
        return records

    async def finish(self) -> None:
        """Pass all remaining records to `on_orphan`. Call this after the last order."""
        await self.take(b"\xff")

    def _owner(self, record: kvstore.Record) -> bytes:
        return record.key[len(self._prefix) :].partition(b"/")[0]

    async def _advance(self) -> None:
        self._next = await anext(self._records, None)


class SparseRecords:
    """Gets records that few orders have. At an old revision, the store searches its history for each missing key.

    The keys under `prefix` are listed once, so that only existing records are requested.
    """

    def __init__(self, view: View, prefix: bytes) -> None:
        self._view = view
        self._prefix = prefix
        self._keys: set[bytes] | None = None

    async def get(self, keys: Sequence[bytes]) -> list[kvstore.Record | None]:
        """Return the record for each key, with None for missing keys."""
        if self._keys is None:
            self._keys = await self._list_keys()
        is_complete = len(self._keys) < _LISTED_KEYS_MAX
        wanted = list(self._keys.intersection(keys) if is_complete else set(keys))
        records = dict(zip(wanted, await self._view.get(wanted), strict=True))
        return [records.get(key) for key in keys]

    async def _list_keys(self) -> set[bytes]:
        keys: set[bytes] = set()
        async for record in self._view.scan(self._prefix, keys_only=True):
            keys.add(record.key)
            if len(keys) == _LISTED_KEYS_MAX:
                break
        return keys


def chunks(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    for start in range(0, len(items), size):
        yield items[start : start + size]


async def batched(items: AsyncIterator[T], size: int) -> AsyncIterator[list[T]]:
    batch: list[T] = []
    async for item in items:
        batch.append(item)
        if len(batch) == size:
            yield batch
            batch = []
    if batch:
        yield batch
