"""Lets the commit of a script check the keys that the script has listed with KEYS, SCAN, DBSIZE or RANDOMKEY.

The revisions of the keys that a script has read do not show a key that somebody has added meanwhile (a phantom). So for
each range that was listed, the block begins with the command `_LISTED database start end pattern digest`, which has no
reply. The block runs only if the names in `[start, end)` that fit the pattern still have this digest. Otherwise it gets
`block_replies.CHANGED`. An empty `end` means: no upper bound.

For example, `KEYS p*` gives `_LISTED 0 p q p* …`. It conflicts if `p7` is added, is deleted or expires. It does not
conflict if `p7` gets another value, or if `x` is added.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from kvstore.protocol.model import prefix_end
from kvstore.redis.arguments.patterns import build_matcher, literal_prefix
from kvstore.redis.arguments.registry import Args
from kvstore.redis.arguments.scans import CURSOR_PREFIX
from kvstore.redis.storage.database import Database, Shared

LISTED = b"_LISTED"
LISTING = frozenset({b"DBSIZE", b"KEYS", b"RANDOMKEY", b"SCAN"})
"""The commands whose reply depends on keys that they do not name. SORT reads each key of its patterns by name, and the
nodes run FLUSHDB and FLUSHALL again."""


class Listings:
    """The ranges that some scripts have listed."""

    def __init__(self) -> None:
        self._starts: dict[tuple[int, bytes, bytes], bytes] = {}  # by database, pattern and end

    def __bool__(self) -> bool:
        return bool(self._starts)

    def note(self, database: int, args: Args, reply: Any) -> None:
        """Note a command of `LISTING` that has succeeded. The cursors of SCAN are those of the store."""
        name, start, end, pattern = args[0].upper(), b"", b"", b"*"
        if name == b"KEYS":
            pattern, start = args[1], literal_prefix(args[1])
            end = prefix_end(start)
        elif name == b"SCAN":
            start, end = (cursor[1:] if cursor.startswith(CURSOR_PREFIX) else b"" for cursor in (args[1], reply[0]))
            pattern = dict(zip(map(bytes.upper, args[2::2]), args[3::2], strict=True)).get(b"MATCH", pattern)
            if start:  # the pages of one scan become one range
                start = self._starts.pop((database, pattern, start), start)
        elif name == b"RANDOMKEY" and reply is not None:  # any key that exists is a right reply
            start, end = reply, reply + b"\0"
        self._starts[database, pattern, end] = min(start, self._starts.get((database, pattern, end), start))

    def commands(self, before: Shared) -> list[tuple[bytes, ...]]:
        """Return the commands that check the ranges. `before` are the keys as they were before the scripts."""
        return [
            (LISTED, b"%d" % number, start, end, pattern, digest(before.database(number), start, end, pattern))
            for (number, pattern, end), start in self._starts.items()
        ]


def digest(db: Database, start: bytes, end: bytes, pattern: bytes) -> bytes:
    """Return the SHA-256 of the names in a range that fit a pattern. Raises `TooMuchWork`."""
    fits, found = build_matcher(db.shared.view, pattern), sha256()
    for name in db.names(start):
        if end and name >= end:
            break
        if fits(name):
            db.shared.view.work.spend(1)
            found.update(b"%d:%b" % (len(name), name))
    return found.digest()
