"""The old values of a storage, while it writes a large batch in steps (`Storage.stage_large_batch`).

Until the last step, readers get these old values. Each step also stores them. So after a crash, the steps can be
undone.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from heapq import merge
from operator import itemgetter

from msgspec import msgpack

from kvstore.work import pace

Values = dict[bytes, bytes | None]
"""Values by their keys. None: there is no such key."""

_decode = msgpack.Decoder(Values).decode


class Undo:
    """`values` are the old values of all keys that the steps have changed. `steps` is the number of these steps."""

    __slots__ = ("_keys", "steps", "values")

    def __init__(self) -> None:
        self.values: Values = {}
        self._keys: list[bytes] = []
        self.steps = 0

    def add(self, values: Values) -> bytes:
        """Take the old values of a step, and return them encoded. Its keys are in order, and above all earlier ones."""
        self.values.update(values)
        self._keys += values
        self.steps += 1
        return msgpack.encode(values)

    def load(self, encoded: bytes) -> None:
        """Take what `add` has returned in an earlier process."""
        self.add(_decode(encoded))

    def scan(
        self, present: Iterator[tuple[bytes, bytes]], begin: bytes, end: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the old pairs in `[begin, end)`. `present` is a scan of this range that has not begun. May pause."""
        keys, values = self._keys, self.values
        places = range(bisect_left(keys, begin), bisect_left(keys, end))
        old = ((keys[at], values[keys[at]]) for at in (reversed(places) if reverse else places))
        last = None
        for key, value in merge(old, present, key=itemgetter(0), reverse=reverse):  # of equal keys, the old comes first
            pace(1)
            if key != last and value is not None:
                yield key, value
            last = key
