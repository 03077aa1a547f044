"""Decides what an access key may do with Redis keys, by its prefixes.

A block of commands needs the right to read the keys that it names, and to write those of its commands that write
(`commands.py`). Only an admin key may choose another root than `redis/`.

The record of a large Redis key names the records of its members. Example: a client that may use only `redis/0/own` puts
a made-up record there, which names the members of `redis/0/other`. HGETALL would then show them. So an access key with
rights to only some Redis keys must write them by Redis commands. This also holds if it may write all of them, but read
only some.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from kvstore.protocol.model import ACCESS_KEYS_MAX, Add, Append, Put, RunCommands, Txn, append_key, prefix_end
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.state.access.rights import Rights
from kvstore.work import pace

_ALL = REDIS_ROOT, prefix_end(REDIS_ROOT)


class Reach(NamedTuple):
    uses: bool  # may read or write some records below the root
    writes: bool  # may write some
    has_all: bool  # may read, change and delete all
    only_commands: bool  # may not send a request that `could_forge`


@lru_cache(maxsize=ACCESS_KEYS_MAX)  # `Rights` never change
def reach_of(rights: Rights) -> Reach:
    reads_all, writes_all, writes = (
        rights.reads.contains(*_ALL),
        rights.writes.contains(*_ALL),
        rights.writes.overlaps(*_ALL),
    )
    return Reach(
        uses=writes or rights.reads.overlaps(*_ALL),
        writes=writes,
        has_all=reads_all and writes_all and not rights.appends.overlaps(*_ALL),
        only_commands=(not writes_all and any(map(_is_redis_key, rights.writes.prefixes)))
        or (not reads_all and any(map(_is_redis_key, rights.reads.prefixes))),
    )


def could_forge(request: object) -> bool:
    """Return whether a request writes the record of a Redis key with bytes that its client has chosen."""
    if isinstance(request, Txn):
        pace(len(request.success) + len(request.failure))
        return any(map(could_forge, (*request.success, *request.failure)))
    if isinstance(request, RunCommands):
        return _is_redis_key(request.root)
    if isinstance(request, Append):
        return _is_redis_key(append_key(request.prefix, 0))  # its digits can be the number of a database
    return isinstance(request, (Put, Add)) and _is_redis_key(request.key)


def _is_redis_key(key: bytes) -> bool:
    return key.startswith(REDIS_ROOT) and key.removeprefix(REDIS_ROOT)[:1].isdigit()
