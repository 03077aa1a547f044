"""Maintains key counts per Redis database, so that INFO and DBSIZE need no scan.

The counts depend only on the current records, however these were written. They are stored with the state's position,
and recomputed by a restore, or on startup if they are missing. All replicas therefore agree, and neither backups nor
the digest need to include them.

A key with a TTL has exactly one record in the expiry index, so such keys can be counted without decoding any value. As
in Redis, an expired key is counted until it is deleted.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import Struct

from kvstore.protocol.model import DATABASE_COUNT, prefix_end
from kvstore.redis.protocol.reply import Reply, encode
from kvstore.redis.storage.database import EXPIRY, REDIS_ROOT
from kvstore.state.access.rights import Rights
from kvstore.state.mvcc import Overlay, Records
from kvstore.work import paced

# Fewer changes than this are processed without yielding.
_UNPACED_CHANGES_MAX = 2048
_DATABASE_NUMBERS = b"|".join(b"%d" % number for number in range(DATABASE_COUNT))
# Matches a key's own record, or its expiry index record, in which an 8-byte time precedes the database.
_match_key = re.compile(
    b"%b(%b.{8})?(%b)/" % (re.escape(REDIS_ROOT), re.escape(EXPIRY), _DATABASE_NUMBERS), re.DOTALL
).match

RecordChange = tuple[bytes, bytes | None, bytes | None]
"""A record key, and the packed record before and after a change (None if absent)."""


class RedisCounts(Struct, array_like=True, frozen=True, gc=False):
    """The total size of all Redis records and, per database, the number of keys and of keys with a TTL."""

    size_bytes: int
    keys: list[int]
    expires: list[int]


def recount(records: Records) -> RedisCounts:
    changes = ((key, None, packed) for key, packed in records.scan(REDIS_ROOT, prefix_end(REDIS_ROOT)))
    return apply_changes(RedisCounts(0, [0] * DATABASE_COUNT, [0] * DATABASE_COUNT), changes)


def apply_entry(counts: RedisCounts, view: Overlay) -> RedisCounts:
    """Return the counts updated with an entry's changes so far. May yield to other tasks."""
    changes = view.changes.items() if len(view.changes) < _UNPACED_CHANGES_MAX else paced(view.changes.items(), 1)
    redis_changes = [(key, change.before, change.record) for key, change in changes if key.startswith(REDIS_ROOT)]
    return apply_changes(counts, paced(redis_changes, 1)) if redis_changes else counts


def apply_changes(counts: RedisCounts, changes: Iterable[RecordChange]) -> RedisCounts:
    """Return the counts updated with `changes`, whose keys must all start with `REDIS_ROOT`."""
    size_bytes = counts.size_bytes
    keys = counts.keys.copy()
    expires = counts.expires.copy()
    for key, before, record in changes:
        if before is not None and record is not None:
            size_bytes += len(record) - len(before)
        elif (packed := before or record) is not None:
            delta = 1 if before is None else -1
            size_bytes += delta * (len(key) + len(packed))
            if (match := _match_key(key)) is not None:
                (expires if match[1] else keys)[int(match[2])] += delta
    return RedisCounts(size_bytes, keys, expires)


def statistics_reply(counts: RedisCounts, rights: Rights) -> bytes:
    """Return the reply to `block_replies.STATISTICS`, limited to what the client may read."""

    def may_read(prefix: bytes) -> bool:
        return rights.is_admin or rights.reads.contains(prefix, prefix_end(prefix))

    databases: list[Reply] = [
        # Deleting a key directly, bypassing Redis commands, leaves its expiry index record behind for a while.
        [number, keys, min(keys, counts.expires[number])]
        for number, keys in enumerate(counts.keys)
        if keys and may_read(REDIS_ROOT + b"%d/" % number)
    ]
    return encode([counts.size_bytes if may_read(REDIS_ROOT) else None, databases])
