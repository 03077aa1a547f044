"""A transaction's snapshot and read set, which its plain reads and nested transactions share.

- The first read to complete is linearizable, and fixes the revision R for all others. A concurrent read that saw
  another revision is repeated at R.
- The commit checks that the read set is unchanged since R. Each key must still have the same `mod_revision` (0 if
  absent). Each range must contain the same number of records and none newer than R, which detects inserts, updates and
  deletes, and so prevents phantoms. A range read with a limit is validated only as far as it was read.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from kvstore.protocol.errors import KvError
from kvstore.protocol.model import (
    SCANNED_BYTES_MAX,
    SCANNED_MAX,
    Compare,
    Range,
    RangeResult,
    ReadIndex,
    Record,
    Relation,
    Target,
    unchanged,
)

Read = Callable[[Range | ReadIndex, "float | None"], Awaitable[RangeResult]]


class Snapshot:
    """What one attempt has read. Clients in different threads may use it concurrently."""

    def __init__(self) -> None:
        self.revision: int | None = None
        self.first_read_at: float | None = None
        self.is_outdated = False  # the attempt has conflicted, and a new one may succeed
        self.errors: list[KvError] = []  # of the reads
        self.keys: dict[bytes, Record | None] = {}  # validated one by one
        self.ranges: dict[tuple[bytes, bytes], int] = {}  # the number of records from each start to its end
        self.counted: dict[bytes, Record | None] = {}  # read to correct a count, whose range the commit validates
        self._range_records: dict[bytes, Record] = {}
        self._range_bytes = 0
        self._lock = threading.Lock()

    async def fetch(self, read: Read, request: Range | ReadIndex, timeout: float | None) -> RangeResult:
        """Return the result of `request` at the snapshot's revision, without adding it to the read set."""
        if self.revision == 0:  # the store was empty. In a request, revision 0 would mean the latest revision
            return RangeResult(0, (), 0)
        if self.first_read_at is None:
            self.first_read_at = asyncio.get_running_loop().time()
        revision = self.revision or 0
        try:
            result = await read(replace(request, revision=revision) if revision else request, timeout)
        except KvError as error:
            self.errors.append(error)
            self.is_outdated |= revision > 0 and error.code == "revision_compacted"
            raise
        if revision:
            return replace(result, revision=revision)
        with self._lock:
            if self.revision is None:
                self.revision = result.revision
        return result if result.revision == self.revision else await self.fetch(read, request, timeout)

    def has_read(self, key: bytes) -> bool:
        return key in self.keys or key in self._range_records

    def record(self, key: bytes) -> Record | None:
        """Return the record of `key` if it has been read and exists."""
        return self.keys.get(key) or self._range_records.get(key)

    def add_range(self, start: bytes, end: bytes, count: int, records: Sequence[Record]) -> None:
        """Add a range of `count` records to the read set, and keep `records` unless no commit could validate them."""
        with self._lock:
            if len(self._range_records) < SCANNED_MAX and self._range_bytes < SCANNED_BYTES_MAX:
                fresh = {record.key: record for record in records if record.key not in self._range_records}
                self._range_records |= fresh
                self._range_bytes += sum([len(record.value) for record in fresh.values()])
            if (start, end) not in self.ranges and (last := next(reversed(self.ranges), None)):
                low, high = sorted([last, (start, end)])
                if low[1] and low[1] == high[0]:  # join adjacent pages, so that a scan needs only two conditions
                    count += self.ranges.pop(last)
                    start, end = low[0], high[1]
            self.ranges[start, end] = count

    def conditions(self) -> list[Compare]:
        """Return the conditions that hold while nothing that was read has been changed, added or deleted."""
        compares = [unchanged(key, record.mod_revision if record else 0) for key, record in self.keys.copy().items()]
        with self._lock:
            for (start, end), count in self.ranges.items():
                compares.append(Compare(start, Target.MOD_REVISION, Relation.LESS, (self.revision or 0) + 1, end))
                compares.append(Compare(start, Target.COUNT, Relation.EQUAL, count, end))
        return compares
