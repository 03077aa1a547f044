"""Takes a range of any size out of a large table at once. `expiry.py` deletes its records later.

The names of a table are divided into *parts*. Each part has a *tag*, and the key of a member's record has this tag
before the name. At first there is one part, and its tag is empty. A *cut* makes a range a part with a new tag:

| | parts | records |
|---|---|---|
| at first | all names: no tag | `a` `b` `c` `d` |
| after a cut of `a` to `c` | before `d`: tag 1. The rest: no tag | the same, and `Garbage` for `a` to `c` |
| `b` is put again | the same | also tag 1 + `b` |
| after the sweep | the same | `d`, tag 1 + `b` |

So a read never meets the records that were cut, and the sweep never meets a member. The sweep does not need the key,
and does not change its revision.

**Rules**

1. No name of a table that is cut begins with a zero byte. Tags do.
2. A cut replaces all parts in its range. So a key that is always cut at the same end keeps two or three parts.
3. The first record of a `Garbage` exists. So if a range has no record with some tag, no sweep will come there, and the
   part before it may grow over it. This is how empty parts go away.

Here, a name is the end of the key of a member's record. All numbers are rules of the cluster's version.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from enum import IntEnum

import msgspec
from msgspec import Struct

from kvstore.redis.storage.view import View

GARBAGE = b"*garbage/"
"""The keys of the records that tell the sweep what to delete begin with the root and this. The table's id follows."""
# Names are between these. A tag is below them.
FIRST, LAST = b"\x01", b"\xff"
TAG_BYTES = 7
# This many parts take about 200 bytes of the key's record. If there are more, each cut looks at as many for empty ones.
PARTS_FEW = 8


class Linked(IntEnum):
    """Says which other record belongs to each one that was cut. The numbers are stored, so they never change."""

    NOTHING = 0
    MEMBER = 1
    """The score of a member of a sorted set, by its name (`scores.py`)."""
    PENDING = 2
    """An entry that is pending for a consumer, in the row of its group (`stream_groups.py`)."""


class Garbage(Struct, array_like=True, frozen=True, gc=False):
    """The records with this tag and a name in `[start, end)` are to be deleted. Without `end`, there is no upper bound.

    The names of the linked records begin with `links`, and have the tag `links_tag`.
    """

    tag: bytes = b""
    start: bytes = b""
    end: bytes = b""
    linked: Linked = Linked.NOTHING
    links: bytes = b""
    links_tag: bytes = b""


class Parts(Struct, array_like=True, gc=False):
    """The part of a key's record for a table that was cut. `number` is that of the newest tag or `Garbage`."""

    starts: list[bytes]
    tags: list[bytes]
    number: int = 0


encode_garbage = msgspec.msgpack.Encoder().encode
decode_garbage = msgspec.msgpack.Decoder(Garbage).decode


def name_in(tagged: bytes) -> bytes:
    """Return the name of a member of a table that may be cut, from what follows the table's id in its record's key."""
    return tagged[TAG_BYTES:] if tagged < FIRST else tagged


class Cuts:
    """The parts of one table during one request. `prefix` begins the keys of its records, and `garbage_prefix` those of
    its `Garbage`. This changes `parts`."""

    __slots__ = ("_garbage_prefix", "_is_tidy", "_prefix", "_view", "parts")

    def __init__(self, view: View, prefix: bytes, garbage_prefix: bytes, parts: Parts | None) -> None:
        self._view = view
        self._prefix = prefix
        self._garbage_prefix = garbage_prefix
        self._is_tidy = True
        self.parts = parts or Parts([FIRST], [b""])
        view.work.spend(1 + len(self.parts.starts) // 2)

    def tag(self, name: bytes) -> bytes:
        """Return the tag of the part that has the name, or would get it."""
        return self.parts.tags[bisect_right(self.parts.starts, name, 1) - 1]

    def scan(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the names in `[start, end)` with the values of their records, in order."""
        for tag, low, high in self._segments(start, end, reverse):
            yield from self._scan(tag, low, high, reverse)

    def _segments(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield the tag, the start and the end of what each part has of a range."""
        starts = self.parts.starts
        met = range(bisect_right(starts, start, 1) - 1, bisect_left(starts, end))
        for at in reversed(met) if reverse else met:
            low, high = max(start, starts[at]), min(end, self._end_of(at))
            if low < high:
                yield self.parts.tags[at], low, high

    def _end_of(self, at: int) -> bytes:
        return self.parts.starts[at + 1] if at + 1 < len(self.parts.starts) else LAST

    def _scan(self, tag: bytes, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self._view.spend(2)  # the search, which may find nothing
        prefix = self._prefix + tag
        at = len(prefix)
        return ((key[at:], value) for key, value in self._view.scan(prefix + start, prefix + end, reverse))

    def discard(self, start: bytes, end: bytes, linked: Linked, links: bytes) -> None:
        """Let the sweep delete the records with names in `[start, end)`. They stay in sight until then."""
        for tag, low, high in self._segments(start, end):
            if (first := next(self._scan(tag, low, high), None)) is not None:
                garbage = Garbage(tag, first[0], high, linked, links, self.tag(links))
                self._view.put(self._garbage_prefix + self._next_number(), encode_garbage(garbage))

    def renew(self, start: bytes, end: bytes) -> None:
        """Make `[start, end)` a part with a new tag, which no record has."""
        starts, tags = self.parts.starts, self.parts.tags
        self._view.work.spend(2 + len(starts) // 8)
        replaced, after = slice(bisect_left(starts, start), bisect_right(starts, end)), self.tag(end)
        starts[replaced] = start, end
        tags[replaced] = self._next_number(), after
        self._is_tidy = False

    def _next_number(self) -> bytes:
        """Return a new number. Its first byte is zero for the first 2^48 of them."""
        self.parts.number += 1
        return self.parts.number.to_bytes(TAG_BYTES, "big")

    def stored(self) -> Parts:
        """Return the parts for the key's record. After a cut, drop some of those that are empty."""
        starts, tags = self.parts.starts, self.parts.tags
        at = self.parts.number * PARTS_FEW  # each cut begins at another part
        for _ in range(0 if self._is_tidy or len(starts) <= PARTS_FEW else PARTS_FEW):
            at = 1 + (at - 1) % (len(starts) - 1)
            start, end = starts[at], self._end_of(at)
            if tags[at] == tags[at - 1] or not any(
                next(self._scan(tag, start, end), None) for tag in (tags[at], tags[at - 1])
            ):
                del starts[at], tags[at]
            else:
                at += 1
        self._is_tidy = True
        return self.parts
