"""Derives an access key's Redis permissions from its prefixes.

A block needs read permission for every key in its commands, and write permission for the keys of its write commands
(`commands.py`). Only an admin key may use a root other than `redis/`.

The record of a large Redis key points to its member records. A client restricted to `redis/0/own` could forge a record
there that points to the members of `redis/0/other`, and read them with HGETALL. An access key that covers only some
Redis keys must therefore write them through Redis commands. The same applies if it can write all keys but read only
some.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple, assert_never

from kvstore.protocol.model import (
    ACCESS_KEYS_MAX,
    Add,
    Append,
    ControlRequest,
    Delete,
    Mutation,
    Put,
    PutOnce,
    Range,
    RunCommands,
    SetIndex,
    Txn,
    append_key,
    prefix_end,
)
from kvstore.redis.storage.database import REDIS_ROOT
from kvstore.state.access.rights import Rights
from kvstore.work import pace

_ROOT_RANGE = REDIS_ROOT, prefix_end(REDIS_ROOT)


class RedisAccess(NamedTuple):
    has_any: bool  # may read or write at least one record under the root
    writes: bool  # may write at least one record
    has_all: bool  # may read, modify and delete every record
    commands_only: bool  # must not send requests for which `could_forge` is true


@lru_cache(maxsize=ACCESS_KEYS_MAX)  # permissions are immutable
def get_redis_access(rights: Rights) -> RedisAccess:
    reads_all = rights.reads.contains(*_ROOT_RANGE)
    writes_all = rights.writes.contains(*_ROOT_RANGE)
    writes = rights.writes.overlaps(*_ROOT_RANGE)
    return RedisAccess(
        has_any=writes or rights.reads.overlaps(*_ROOT_RANGE),
        writes=writes,
        has_all=reads_all and writes_all and not rights.appends.overlaps(*_ROOT_RANGE),
        commands_only=(not writes_all and any(map(_is_redis_key, rights.writes.prefixes)))
        or (not reads_all and any(map(_is_redis_key, rights.reads.prefixes))),
    )


def could_forge(request: Mutation) -> bool:
    """Return whether a request could write arbitrary bytes to the record of a Redis key."""
    if isinstance(request, Txn):
        pace(len(request.success) + len(request.failure))
        return any(map(could_forge, (*request.success, *request.failure)))
    if isinstance(request, RunCommands):
        return _is_redis_key(request.root)
    if isinstance(request, Append):
        return _is_redis_key(append_key(request.prefix, 0))  # the appended digits could form a database number
    if isinstance(request, (Put, Add)):
        return _is_redis_key(request.key)
    if isinstance(request, (Delete, Range, PutOnce, ControlRequest, SetIndex)):
        return False
    assert_never(request)


def _is_redis_key(key: bytes) -> bool:
    return key.startswith(REDIS_ROOT) and key.removeprefix(REDIS_ROOT)[:1].isdigit()
