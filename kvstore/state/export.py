"""A point-in-time view of all records, which backups read page by page while writes continue.

An export is one long scan over a storage snapshot. It needs no history, is unaffected by compaction, and costs the same
regardless of the write load. The trade-off is disk space: replaced and deleted records stay on disk until the export
ends, up to the size of the store when it started.
"""

from __future__ import annotations

from collections.abc import Generator
from itertools import chain

from kvstore.protocol import model
from kvstore.protocol.model import Range, Record
from kvstore.state.ranges import fill_page


class Export:
    __slots__ = ("_next", "_pairs", "checksum", "revision", "size_bytes")

    def __init__(
        self, pairs: Generator[tuple[bytes, bytes], None, None], fingerprint: model.Fingerprint, size_bytes: int
    ) -> None:
        """Start an export from `pairs`, an unstarted scan of all records, whose total size is `size_bytes`."""
        self._pairs: Generator[tuple[bytes, bytes], None, None] | None = pairs
        self.revision, self.checksum = fingerprint
        self.size_bytes = size_bytes
        self._next = next(pairs, None)  # starting the scan pins its snapshot

    @property
    def is_open(self) -> bool:
        return self._pairs is not None

    def page(self, limit: int) -> tuple[tuple[Record, ...], bool]:
        """Return up to `limit` records that fit in one result, and whether more follow.

        Raises `StorageFailed` after closing the export, because a failed scan would otherwise look complete.
        """
        assert self._pairs is not None, "the export is closed"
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
        """End the scan so that the storage can release its files. Idempotent."""
        if self._pairs is not None:
            self._pairs.close()
            self._pairs = self._next = None
