"""Words `access_denied` errors so that they name the missing permission, as an option of `kvstore access`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from typing import NamedTuple

from kvstore.protocol.errors import KvError
from kvstore.protocol.indexes import source_range
from kvstore.protocol.keys import LOCKS_PREFIX, QUEUES_PREFIX, key_bytes, key_parts, show_key
from kvstore.protocol.model import ANYBODY, Add, Append, Compare, Delete, Put, Range, SetIndex, Txn, prefix_end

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
    facts = error._facts
    if facts is None or facts.reason not in ("read", "write"):
        return
    denied = _Access(facts.reason, facts.key, facts.end)
    client = "a client without an access key" if facts.name == ANYBODY else f"the access key {facts.name!r}"
    prefix = denied.prefix
    if prefix is None:
        problem = f"the range that starts at {show_key(denied.start)}: its permissions must cover the whole range"
    else:
        option = "-".join(sorted({access.verb for access in (denied, *accesses(request)) if access.prefix == prefix}))
        text = show_key(prefix) if prefix else ""
        problem = (
            f"{text or 'all keys'}: it needs at least --{option} {shlex.quote(text)} in addition to its current "
            f"permissions{_collection_hint(prefix)}"
        )
        error.key = error.key and prefix  # omits the generated part of a lock's or a queue's key
    error._reword(f"{client} may not {denied.verb} {problem}")


def _collection_hint(key: bytes) -> str:
    try:
        parts = key_parts(key)
    except ValueError:  # not a tuple key
        return ""
    if len(parts) < 2:
        return ""
    return f". For a whole collection, grant its name instead, as in {shlex.quote(show_key(key_bytes(parts[:1])))}"


def accesses(request: object) -> Iterator[_Access]:
    """Yield the reads and writes that `state/access/rights.py` checks for a write or a range."""
    match request:
        case Txn():
            for part in (*request.compare, *request.success, *request.failure):
                yield from accesses(part)
        case Compare():
            yield _Access("read", *source_range(request.key, request.end))
        case SetIndex():
            yield from accesses(Delete(request.prefix, end=prefix_end(request.prefix)))
        case Range():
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
