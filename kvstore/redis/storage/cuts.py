"""Lazy range deletion for large tables. The range disappears immediately, and `expiry.py` sweeps its records later.

A table's names are divided into ranges called *parts*. Each part has a *tag*, which precedes the name in the record
keys of its members. Initially there is one part, with an empty tag. A *cut* turns a range into a part with a new tag:

| | parts | records |
|---|---|---|
| initially | all names: no tag | `a` `b` `c` `d` |
| after cutting `a` to `c` | before `d`: tag 1. The rest: no tag | the same, and `Garbage` for `a` to `c` |
| after adding `b` again | the same | also tag 1 + `b` |
| after the sweep | the same | `d`, tag 1 + `b` |

Reads therefore never see records that were cut, and the sweep never sees a live member. The sweep neither loads the key
nor changes its revision.

**Invariants**

1. Tags start with a zero byte, and the names in a table that can be cut never do.
2. A cut replaces all parts in its range, so a key that is always cut at the same end keeps two or three parts.
3. The first record of a `Garbage` range always exists. If a range contains no records with a given tag, no sweep is
   pending for them, and the preceding part can safely absorb the range. This is how empty parts are removed.

In this module, a name is the suffix of a member's record key. Changing any constant requires a new cluster version.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from enum import IntEnum

import msgspec
from msgspec import Struct

from kvstore.redis.storage.decoding import build_decoder
from kvstore.redis.storage.view import View

GARBAGE = b"*garbage/"
"""The prefix, under the root, of the records that queue work for the sweep. The table id follows it."""
# Bounds for all names. Tags sort before `FIRST`.
FIRST = b"\x01"
LAST = b"\xff"
TAG_BYTES = 7
# This many parts take about 200 bytes in the key's record. If there are more after a cut, the same number of parts are
# examined and merged where possible.
PARTS_SOFT_MAX = 8


class LinkKind(IntEnum):
    """The kind of record to delete along with each record that was cut. The values are stored and must not change."""

    NOTHING = 0
    MEMBER = 1
    """The by-member entry of a sorted set (`scores.py`)."""
    PENDING = 2
    """The group's copy of a consumer's pending entry (`stream_groups.py`)."""


class Garbage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A range for the sweep to delete: the records with `tag` and a name in `[start, end)`.

    An empty `end` means no upper bound. Linked records have the name prefix `links` and the tag `links_tag`.
    """

    tag: bytes = b""
    start: bytes = b""
    end: bytes = b""
    linked: LinkKind = LinkKind.NOTHING
    links: bytes = b""
    links_tag: bytes = b""


class Parts(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A table's parts, as stored in the key's record. `number` is the last one assigned to a tag or `Garbage`."""

    starts: list[bytes]
    tags: list[bytes]
    number: int = 0


encode_garbage = msgspec.msgpack.Encoder().encode
decode_garbage = build_decoder(Garbage)


def strip_tag(tagged: bytes) -> bytes:
    """Remove the tag, if any, from a record key suffix. Only valid for tables that can be cut."""
    return tagged[TAG_BYTES:] if tagged < FIRST else tagged


class Cuts:
    """A table's parts, loaded for one request. `parts` is modified in place.

    `prefix` and `garbage_prefix` are the key prefixes of the table's member records and `Garbage` records.
    """

    __slots__ = ("_garbage_prefix", "_is_compacted", "_prefix", "_view", "parts")

    def __init__(self, view: View, prefix: bytes, garbage_prefix: bytes, parts: Parts | None) -> None:
        self._view = view
        self._prefix = prefix
        self._garbage_prefix = garbage_prefix
        self._is_compacted = True
        self.parts = parts or Parts([FIRST], [b""])
        view.work.spend(1 + len(self.parts.starts) // 2)

    def tag(self, name: bytes) -> bytes:
        return self.parts.tags[bisect_right(self.parts.starts, name, 1) - 1]

    def scan(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        for tag, low, high in self._segments(start, end, reverse):
            yield from self._scan(tag, low, high, reverse)

    def _segments(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield the tag, start and end of each part's overlap with `[start, end)`."""
        starts = self.parts.starts
        overlapping = range(bisect_right(starts, start, 1) - 1, bisect_left(starts, end))
        for index in reversed(overlapping) if reverse else overlapping:
            low, high = max(start, starts[index]), min(end, self._part_end(index))
            if low < high:
                yield self.parts.tags[index], low, high

    def _part_end(self, index: int) -> bytes:
        return self.parts.starts[index + 1] if index + 1 < len(self.parts.starts) else LAST

    def _scan(self, tag: bytes, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self._view.spend(2)  # charge for the seek even if it finds nothing
        prefix = self._prefix + tag
        prefix_length = len(prefix)
        return ((key[prefix_length:], value) for key, value in self._view.scan(prefix + start, prefix + end, reverse))

    def discard(self, start: bytes, end: bytes, linked: LinkKind, links: bytes) -> None:
        """Queue the records with names in `[start, end)` for the sweep. They remain visible until then."""
        for tag, low, high in self._segments(start, end):
            if (first := next(self._scan(tag, low, high), None)) is not None:
                garbage = Garbage(tag, first[0], high, linked, links, self.tag(links))
                self._view.put(self._garbage_prefix + self._next_number(), encode_garbage(garbage))

    def retag(self, start: bytes, end: bytes) -> None:
        """Turn `[start, end)` into a part with an unused tag, which hides its existing records."""
        starts = self.parts.starts
        tags = self.parts.tags
        self._view.work.spend(2 + len(starts) // 8)
        replaced = slice(bisect_left(starts, start), bisect_right(starts, end))
        following_tag = self.tag(end)
        starts[replaced] = start, end
        tags[replaced] = self._next_number(), following_tag
        self._is_compacted = False

    def _next_number(self) -> bytes:
        """Return the next tag or garbage number. The first 2^48 start with a zero byte."""
        self.parts.number += 1
        return self.parts.number.to_bytes(TAG_BYTES, "big")

    def to_stored(self) -> Parts:
        """Return the parts to store in the key's record. After a cut, first merge some redundant parts."""
        starts = self.parts.starts
        tags = self.parts.tags
        index = self.parts.number * PARTS_SOFT_MAX  # rotate the starting point between cuts
        for _ in range(0 if self._is_compacted or len(starts) <= PARTS_SOFT_MAX else PARTS_SOFT_MAX):
            index = 1 + (index - 1) % (len(starts) - 1)
            start, end = starts[index], self._part_end(index)
            if tags[index] == tags[index - 1] or not any(
                next(self._scan(tag, start, end), None) for tag in (tags[index], tags[index - 1])
            ):
                del starts[index], tags[index]
            else:
                index += 1
        self._is_compacted = True
        return self.parts
