"""Counts the keys of each Redis database, so that INFO and DBSIZE need not read them.

The counts follow from the current records alone, whoever has written these. They are stored with the position of the
state. If a position has none, as after a restore, they are counted when the state is opened. So all replicas have the
same, and neither backups nor the digest have to carry them.

A key with a time to live has exactly one record in the expiry index. So these records are counted, and no value is
decoded. A key that has expired counts until it is deleted, as in Redis.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from msgspec import Struct

from kvstore.protocol.model import DATABASES, prefix_end
from kvstore.redis.protocol.reply import Reply, encode
from kvstore.redis.storage.database import EXPIRY, REDIS_ROOT
from kvstore.state.access.rights import Rights
from kvstore.state.mvcc import Overlay, Records
from kvstore.work import paced

# To look at fewer changes needs no pause.
_UNPACED_MAX = 2048
_NUMBERS = b"|".join(b"%d" % number for number in range(DATABASES))
# The record of a key, or its record in the expiry index, where a time of 8 bytes comes first.
_match = re.compile(b"%b(%b.{8})?(%b)/" % (re.escape(REDIS_ROOT), re.escape(EXPIRY), _NUMBERS), re.DOTALL).match

Changed = tuple[bytes, bytes | None, bytes | None]
"""The key of a record, and the packed record before and after a change. None: there is none."""


class RedisCounts(Struct, array_like=True, frozen=True, gc=False):
    """The size of all records of Redis keys. For each database, its keys, and those with a time to live."""

    size_bytes: int
    keys: list[int]
    expires: list[int]


def of(records: Records) -> RedisCounts:
    """Count by reading all records of Redis keys."""
    found = ((key, None, packed) for key, packed in records.scan(REDIS_ROOT, prefix_end(REDIS_ROOT)))
    return after(RedisCounts(0, [0] * DATABASES, [0] * DATABASES), found)


def with_entry(counts: RedisCounts, view: Overlay) -> RedisCounts:
    """Return the counts after the changes that an entry has made so far. May pause."""
    changes = view.changes.items() if len(view.changes) < _UNPACED_MAX else paced(view.changes.items(), 1)
    found = [(key, one.before, one.record) for key, one in changes if key.startswith(REDIS_ROOT)]
    return after(counts, paced(found, 1)) if found else counts


def after(counts: RedisCounts, changes: Iterable[Changed]) -> RedisCounts:
    """Return the counts after some changes. All of their keys must begin with `REDIS_ROOT`."""
    size_bytes, keys, expires = counts.size_bytes, counts.keys.copy(), counts.expires.copy()
    for key, before, record in changes:
        if before is not None and record is not None:
            size_bytes += len(record) - len(before)
        elif (packed := before or record) is not None:
            more = 1 if before is None else -1
            size_bytes += more * (len(key) + len(packed))
            if (found := _match(key)) is not None:
                (expires if found[1] else keys)[int(found[2])] += more
    return RedisCounts(size_bytes, keys, expires)


def shown(counts: RedisCounts, rights: Rights) -> bytes:
    """Return the reply to `block_replies.STATISTICS`, with only what the client could count itself."""

    def may_read(prefix: bytes) -> bool:
        return rights.is_admin or rights.reads.contains(prefix, prefix_end(prefix))

    databases: list[Reply] = [
        # A key that was deleted without Redis commands leaves its record in the expiry index for a while.
        [number, keys, min(keys, counts.expires[number])]
        for number, keys in enumerate(counts.keys)
        if keys and may_read(REDIS_ROOT + b"%d/" % number)
    ]
    return encode([counts.size_bytes if may_read(REDIS_ROOT) else None, databases])
