"""The undo log for a large batch that is written in steps (`Storage.stage_large_batch`).

Readers see the old values until the batch is committed. Each step also persists them, so that it can be rolled back
after a crash.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from heapq import merge
from operator import itemgetter

from msgspec import msgpack

from kvstore.work import pace

Values = dict[bytes, bytes | None]
"""Maps keys to values, with None for keys that do not exist."""

_decode = msgpack.Decoder(Values).decode


class Undo:
    """The old `values` of all keys staged so far, and the number of `steps` written."""

    __slots__ = ("_keys", "steps", "values")

    def __init__(self) -> None:
        self.values: Values = {}
        self._keys: list[bytes] = []
        self.steps = 0

    def add(self, values: Values) -> bytes:
        """Record a step's old values and return them encoded. Keys must be in ascending order across all steps."""
        self.values.update(values)
        self._keys += values
        self.steps += 1
        return msgpack.encode(values)

    def load(self, encoded: bytes) -> None:
        """Restore a step that `add` encoded in an earlier process."""
        self.add(_decode(encoded))

    def scan(
        self, current: Iterator[tuple[bytes, bytes]], begin: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the old pairs in `[begin, end)`. `current` must be an unstarted scan of that range. May pause."""
        keys = self._keys
        values = self.values
        indexes = range(bisect_left(keys, begin), bisect_left(keys, end))
        old = ((keys[index], values[keys[index]]) for index in (reversed(indexes) if reverse else indexes))
        last = None
        for key, value in merge(old, current, key=itemgetter(0), reverse=reverse):  # `old` wins ties
            pace(1)
            if key != last and value is not None:
                yield key, value
            last = key
