"""All records of one moment, read page by page while others write. Backups are made from this.

An export is one long scan. A scan sees everything as it was when it began. So an export needs no history,
compaction cannot disturb it, and it costs the same however much is written meanwhile. The price is disk space: until
the export ends, the disk keeps the records that were replaced or deleted, at most the size of the store at the
beginning.
"""

from __future__ import annotations

from collections.abc import Generator
from itertools import chain

from kvstore.protocol import model
from kvstore.protocol.model import Range, Record
from kvstore.state.txn import fill_page


class Export:
    __slots__ = ("_next", "_pairs", "checksum", "revision", "size_bytes")

    def __init__(
        self, pairs: Generator[tuple[bytes, bytes], None, None], at: model.Fingerprint, size_bytes: int
    ) -> None:
        """`pairs` is a scan over all records that has not begun yet. `size_bytes` is the size of these records."""
        self._pairs: Generator[tuple[bytes, bytes], None, None] | None = pairs
        self.revision, self.checksum = at
        self.size_bytes = size_bytes
        self._next = next(pairs, None)  # begins the scan: the export shows the records of this moment

    @property
    def is_open(self) -> bool:
        return self._pairs is not None

    def page(self, limit: int) -> tuple[tuple[Record, ...], bool]:
        """Return the next records, and whether more follow: at most `limit` records, and as many as a result holds.

        Raises `StorageFailed`. The export is closed then, because a failed scan looks like one that has ended.
        """
        assert self._pairs is not None, "a closed export has no pages"
        if self._next is None:
            return (), False
        rest = chain((self._next,), self._pairs)
        try:
            page = fill_page(Range(b"", b"", limit), rest, model.INT64_MAX, model.INT64_MAX)
        except BaseException:
            self.close()
            raise
        self._next = page.next
        return page.records, page.next is not None

    def close(self) -> None:
        """End the scan, so that the storage can free its files. May be called twice."""
        if self._pairs is not None:
            self._pairs.close()
            self._pairs = self._next = None
