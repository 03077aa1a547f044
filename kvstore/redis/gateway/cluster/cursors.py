"""Cursor translation for SCAN, HSCAN, SSCAN and ZSCAN.

The store resumes a scan at a name (`kvstore/redis/arguments/scans.py`), but clients expect a numeric cursor. A name
does not fit into a number, so each gateway keeps its own table of recent cursors. An unknown cursor is an error,
because a scan that silently restarted might never finish. Cursors are random so that they do not collide across
gateways or restarts.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from kvstore.shares import ShareOwner, Usage

# Abandoned scans leave cursors behind. This holds about 100,000 typical names; beyond that, the access key that uses
# the most memory loses its oldest cursor.
_TABLE_BYTES_MAX = 24 * 1024 * 1024
_OVERHEAD_BYTES = 200
_DIGITS_MAX = 20  # enough for 64 bits; int() raises on thousands of digits
UNKNOWN_CURSOR = (
    "ERR invalid cursor: it has expired, predates a restart, or belongs to another gateway or access key; start "
    "again from cursor 0 and send the whole scan to one gateway"
)
CURSOR_INDEXES = {b"SCAN": 1, b"HSCAN": 2, b"SSCAN": 2, b"ZSCAN": 2}
"""The index of each command's cursor argument."""


class Cursors:
    def __init__(self, random_number: Callable[[], int]) -> None:
        """`random_number` must return a positive integer that a double can represent exactly."""
        self._random_number = random_number
        self._names: dict[ShareOwner, OrderedDict[int, bytes]] = {}
        self._usage = Usage()

    def to_name(self, share_owner: ShareOwner, cursor: bytes) -> bytes:
        """Translate a client cursor to a store cursor. Return `b""` if it is unknown."""
        if not cursor.isdigit() or len(cursor) > _DIGITS_MAX:
            return b"?"  # the store rejects this as invalid
        if not int(cursor):
            return b"0"
        return self._names[share_owner].get(int(cursor), b"") if share_owner in self._names else b""

    def to_number(self, share_owner: ShareOwner, cursor: bytes) -> bytes:
        """Translate a store cursor to a client cursor."""
        if cursor == b"0":
            return cursor
        number = self._random_number()
        self._names.setdefault(share_owner, OrderedDict())[number] = cursor
        self._usage.add(share_owner, len(cursor) + _OVERHEAD_BYTES)
        while self._usage.total > _TABLE_BYTES_MAX:
            largest_owner = self._usage.largest()
            self._usage.add(largest_owner, -len(self._names[largest_owner].popitem(last=False)[1]) - _OVERHEAD_BYTES)
        return b"%d" % number

    def translate_reply(self, share_owner: ShareOwner, reply: bytes) -> bytes:
        """Replace the store cursor in `reply` with a client cursor. Errors pass through unchanged."""
        if not reply.startswith(b"*2\r\n$"):
            return reply
        length, _, rest = reply[5:].partition(b"\r\n")
        cursor = self.to_number(share_owner, rest[: int(length)])
        return b"*2\r\n$%d\r\n%b%b" % (len(cursor), cursor, rest[int(length) :])
