"""The cursors of SCAN, HSCAN, SSCAN and ZSCAN.

The store continues at a name (`kvstore/redis/arguments/scans.py`), and clients expect a number. The gateway keeps the
names of the newest numbers. A number has no room for a name, so no other gateway can continue with it. An unknown
number gets an error: a scan that began again in silence might never end. The numbers are random, so a cursor of another
gateway, or from before a restart, is not taken for one of this gateway.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from kvstore.shares import Caller, Usage

# Clients that have stopped in the middle leave their numbers here. This is room for 100,000 usual names. When it is
# full, the access key that holds most loses its oldest one.
_KEPT_BYTES_MAX = 24 * 1024 * 1024
_OVERHEAD_BYTES = 200
_DIGITS_MAX = 20  # of a number with 64 bits. Python raises an error for some thousand digits
UNKNOWN_CURSOR = (
    "ERR invalid cursor: it is from another gateway or access key, from before a restart, or too old; begin again with "
    "the cursor 0, and send all calls of a scan to one gateway"
)
COMMANDS = {b"SCAN": 1, b"HSCAN": 2, b"SSCAN": 2, b"ZSCAN": 2}
"""Which argument is the cursor."""


class Cursors:
    def __init__(self, number: Callable[[], int]) -> None:
        """`number` returns a random number from 1 on, that a double can hold."""
        self._number = number
        self._names: dict[Caller, OrderedDict[int, bytes]] = {}
        self._usage = Usage()

    def to_name(self, caller: Caller, cursor: bytes) -> bytes:
        """Return what the store expects in the place of a client's cursor, or no bytes if that is unknown."""
        if not cursor.isdigit() or len(cursor) > _DIGITS_MAX:
            return b"?"  # the store refuses it
        if not int(cursor):
            return b"0"
        return self._names[caller].get(int(cursor), b"") if caller in self._names else b""

    def to_number(self, caller: Caller, cursor: bytes) -> bytes:
        """Return what the client expects in the place of the store's cursor."""
        if cursor == b"0":
            return cursor
        number = self._number()
        self._names.setdefault(caller, OrderedDict())[number] = cursor
        self._usage.add(caller, len(cursor) + _OVERHEAD_BYTES)
        while self._usage.total > _KEPT_BYTES_MAX:
            largest = self._usage.largest()
            self._usage.add(largest, -len(self._names[largest].popitem(last=False)[1]) - _OVERHEAD_BYTES)
        return b"%d" % number

    def in_reply(self, caller: Caller, reply: bytes) -> bytes:
        """Return the reply of the store with a number as its cursor. An error stays as it is."""
        if not reply.startswith(b"*2\r\n$"):
            return reply
        head, _, rest = reply[5:].partition(b"\r\n")
        cursor = self.to_number(caller, rest[: int(head)])
        return b"*2\r\n$%d\r\n%b%b" % (len(cursor), cursor, rest[int(head) :])
