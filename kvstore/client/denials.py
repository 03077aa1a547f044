"""Rewrites `access_denied` errors to name the missing permission, as an option of `kvstore access`.

The store's own messages show keys as truncated bytes, and cannot be reworded because they are replicated state. The
client therefore finds the part of its request that a message describes. Other messages are left unchanged.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import NamedTuple

from kvstore.protocol.errors import AccessDenied, KvError, describe_denied_range
from kvstore.protocol.indexes import source_range
from kvstore.protocol.keys import LOCKS_PREFIX, QUEUES_PREFIX, key_bytes, key_parts, show_key
from kvstore.protocol.model import (
    Add,
    Append,
    Compare,
    CountSizes,
    Delete,
    Digest,
    Put,
    Range,
    ReadIndex,
    ReadPage,
    SetIndex,
    Txn,
    prefix_end,
)

_DENIAL = re.compile(r"(?P<opening>.*? may not (?P<verb>read|write)) (?P<range>.*)")
# Locks and queues generate their keys, so a permission for one of those keys would not cover the next request.
_LOCK_OR_QUEUE = re.compile(rb"%b[^\0]+(?=\0)|%b[^/]*/" % (LOCKS_PREFIX, QUEUES_PREFIX))


class _Access(NamedTuple):
    verb: str
    start: bytes
    end: bytes | None

    @property
    def prefix(self) -> bytes | None:
        """The prefix to grant, or None for a range that no prefix matches exactly."""
        match = _LOCK_OR_QUEUE.match(self.start)
        if match and (self.end is None or b"" < self.end <= prefix_end(match[0])):
            return match[0]
        return self.start if self.end in (None, prefix_end(self.start)) else None


def explain_denial(request: object, error: KvError) -> None:
    """Update `error` in place if it reports that `request` lacks a read or write permission."""
    denial = _DENIAL.fullmatch(error.message) if isinstance(error, AccessDenied) else None
    if denial is None:
        return
    accesses = list(_accesses(request))
    denied = [
        access
        for access in accesses
        if access.verb == denial["verb"] and describe_denied_range(access.start, access.end) == denial["range"]
    ]
    if len({access.prefix or access for access in denied}) != 1:  # truncated keys can be ambiguous
        return
    prefix = denied[0].prefix
    if prefix is None:
        error.message = (
            f"{denial['opening']} the range that starts at {show_key(denied[0].start)}: "
            "its permissions must cover the whole range"
        )
    else:
        option = "-".join(sorted({access.verb for access in accesses if access.prefix == prefix}))
        text = show_key(prefix) if prefix else ""
        error.message = (
            f"{denial['opening']} {text or 'all keys'}: "
            f"it needs at least --{option} {shlex.quote(text)} in addition to its current permissions"
            f"{_collection_hint(prefix)}"
        )
        error.key = error.key and prefix  # omits the generated part of a lock's or a queue's key
    error.args = (error.message,)


def _collection_hint(key: bytes) -> str:
    try:
        parts = key_parts(key)
    except ValueError:  # not a tuple key
        return ""
    if len(parts) < 2:
        return ""
    return f". For a whole collection, grant its name instead, as in {shlex.quote(show_key(key_bytes(parts[:1])))}"


def _accesses(request: object) -> Iterator[_Access]:
    """Yield the reads and writes that `state/access/rights.py` checks for a request."""
    match request:
        case Txn():
            for part in (*request.compare, *request.success, *request.failure):
                yield from _accesses(part)
        case Compare():
            yield _Access("read", *source_range(request.key, request.end))
        case ReadIndex():
            yield _Access("read", *source_range(request.start, request.end))
        case SetIndex():
            yield from _accesses(Delete(request.prefix, end=prefix_end(request.prefix)))
        case Range() | ReadPage() | Digest() | CountSizes():
            yield _Access("read", request.start, request.end)
        case Put() | Add():
            yield _Access("write", request.key, None)
            if isinstance(request, Add) or request.prev:
                yield _Access("read", request.key, None)
        case Append():
            yield _Access("write", request.prefix, prefix_end(request.prefix))
        case Delete():
            yield _Access("write", request.start, request.end)
            yield _Access("read", request.start, request.end)
