"""Phantom detection for scripts that list keys with KEYS, SCAN, DBSIZE or RANDOMKEY.

The revisions in a script's read set cannot reveal a key that was added concurrently. The script's block therefore
starts with one `_LISTED database start end pattern digest` command per listed range, which produces no reply. The block
runs only if the names in `[start, end)` that match the pattern still have this digest, and otherwise returns
`block_replies.CHANGED`. An empty `end` means no upper bound.

For example, `KEYS p*` produces `_LISTED 0 p q p* …`. It conflicts if `p7` is added, is deleted or expires, but not if
the value of `p7` changes or `x` is added.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from kvstore.protocol.model import prefix_end
from kvstore.redis.arguments.patterns import build_matcher, literal_prefix
from kvstore.redis.arguments.registry import Args
from kvstore.redis.arguments.scans import CURSOR_PREFIX
from kvstore.redis.storage.database import Database, SharedState

LISTED = b"_LISTED"
LISTING_COMMANDS = frozenset({b"DBSIZE", b"KEYS", b"RANDOMKEY", b"SCAN"})
"""Commands whose reply depends on keys that are not in their arguments. SORT is excluded because it looks up each key
by name, and FLUSHDB and FLUSHALL because the nodes run them again."""


class Listings:
    """The key ranges listed by a batch of scripts."""

    def __init__(self) -> None:
        self._starts: dict[tuple[int, bytes, bytes], bytes] = {}  # by database, pattern and end

    def __bool__(self) -> bool:
        return bool(self._starts)

    def record(self, database: int, args: Args, reply: Any) -> None:
        """Record the range that a successful listing command covered. SCAN cursors must be in their internal form."""
        name = args[0].upper()
        start = b""
        end = b""
        pattern = b"*"
        if name == b"KEYS":
            pattern, start = args[1], literal_prefix(args[1])
            end = prefix_end(start)
        elif name == b"SCAN":
            start, end = (cursor[1:] if cursor.startswith(CURSOR_PREFIX) else b"" for cursor in (args[1], reply[0]))
            pattern = dict(zip(map(bytes.upper, args[2::2]), args[3::2], strict=True)).get(b"MATCH", pattern)
            if start:  # merge consecutive pages into one range
                start = self._starts.pop((database, pattern, start), start)
        elif name == b"RANDOMKEY" and reply is not None:  # the reply stays valid as long as that key exists
            start = reply
            end = reply + b"\0"
        self._starts[database, pattern, end] = min(start, self._starts.get((database, pattern, end), start))

    def commands(self, initial_state: SharedState) -> list[tuple[bytes, ...]]:
        """Return the `_LISTED` commands for all ranges. `initial_state` is the state before the scripts ran."""
        return [
            (LISTED, b"%d" % number, start, end, pattern, digest(initial_state.database(number), start, end, pattern))
            for (number, pattern, end), start in self._starts.items()
        ]


def digest(db: Database, start: bytes, end: bytes, pattern: bytes) -> bytes:
    matches = build_matcher(db.shared.view, pattern)
    hasher = sha256()
    for name in db.names(start):
        if end and name >= end:
            break
        if matches(name):
            db.shared.view.work.spend(1)
            hasher.update(b"%d:%b" % (len(name), name))
    return hasher.digest()
