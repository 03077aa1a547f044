"""Sorts a transaction's buffered records by one index, so that a lookup costs no more than the writes before it."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Mapping

from kvstore.protocol.indexes import StoredIndex, parse
from kvstore.protocol.model import Append, Put, ReadIndex


class BufferedEntries:
    def __init__(self, index: StoredIndex, writes: Mapping[bytes, object]) -> None:
        """`writes` is the transaction's buffer. Call `note_write` whenever it changes."""
        self._index = index
        self._writes = writes
        self._changed = list(writes)
        self._entry_by_key: dict[bytes, bytes] = {}
        self._sorted: list[tuple[bytes, bytes]] = []

    def note_write(self, key: bytes) -> None:
        self._changed.append(key)

    def find(self, request: ReadIndex, limit: int) -> list[tuple[bytes, bytes]]:
        """Return the entries and keys of the first `limit` records that `request` covers. Raises `RecordMismatch`."""
        while self._changed:
            self._update(self._changed[-1])
            self._changed.pop()  # only now, so that a put that does not fit fails every lookup
        positions = range(bisect_left(self._sorted, (request.start,)), bisect_left(self._sorted, (request.end,)))
        return [self._sorted[position] for position in positions[:: -1 if request.reverse else 1][:limit]]

    def _update(self, key: bytes) -> None:
        if (old := self._entry_by_key.pop(key, None)) is not None:
            del self._sorted[bisect_left(self._sorted, (old, key))]
        write = self._writes[key]
        if isinstance(write, (Put, Append)) and key.startswith(self._index.prefix):
            entry = self._entry_by_key[key] = self._index.entry(key, parse(key, write.value))
            insort(self._sorted, (entry, key))
