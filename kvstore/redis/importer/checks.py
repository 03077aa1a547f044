"""Finds the keys that an import would leave wrong: those that differ in the target, and those that it cannot hold."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import redis

from kvstore.redis.importer.pages import Command, Execute, Key, build_page_read, parse_page, stream_commands
from kvstore.redis.importer.server import Server, is_unknown_command
from kvstore.redis.storage.database import STRING_BYTES_MAX

Failures = dict[Key, str]
"""The reason why each key is not in the target as it is in the source."""

DIFFERS = "the target has another value or time to live: pass --replace to overwrite it [key_differs]"
TOO_LARGE = f"the value is larger than {STRING_BYTES_MAX:,} bytes"
_FIELD_EXPIRY = "a field's time to live cannot be copied: remove it with HPERSIST, or expire the key [field_expiry]"
# A copy expires later than its original by the duration of the write, and a gateway replies within 5 s.
_TTL_TOLERANCE_MS = 5_000
# Replies to PTTL.
_NO_EXPIRY = -1
MISSING = -2


class _Page(NamedTuple):
    key: Key
    cursor: int
    items: list[bytes]


def find_expiring_fields(source: Server, hashes: list[Key]) -> Failures:
    """Return the hashes in which a field has a time to live, as Redis 7.4 and Valkey 9 allow."""
    if not hashes or is_unknown_command(source.execute_many(("HPTTL", hashes[0].name, "FIELDS", 1, ""))[0]):
        return {}
    failures: Failures = {}
    for pages in _read_pages(source, hashes, failures):
        fields = {page.key: page.items[::2] for page in pages if page.items}
        reads: list[Command] = [("HPTTL", key.name, "FIELDS", len(names), *names) for key, names in fields.items()]
        for key, ttls_ms in zip(fields, source.execute_many(*reads), strict=True):
            if isinstance(ttls_ms, Exception):
                failures[key] = str(ttls_ms)
            elif max(ttls_ms) >= 0:
                failures[key] = _FIELD_EXPIRY
    return failures


def find_differences(source: Server, target: Server, keys: list[Key]) -> Failures:
    """Return the keys whose value or time to live differs. Each key must have the same type on both servers."""
    failures: Failures = {}
    source_digests = _read_digests(source, keys, failures)
    target_digests = _read_digests(target, keys, failures)
    reads = [("PTTL", key.name) for key in keys]
    for key, *ttls_ms in zip(keys, source.execute_many(*reads), target.execute_many(*reads), strict=True):
        if not is_same_ttl(*ttls_ms):
            failures.setdefault(key, DIFFERS)
        elif MISSING in ttls_ms:  # it expired while it was read
            failures.pop(key, None)
        elif source_digests[key] != target_digests[key]:
            failures.setdefault(key, DIFFERS)
    return failures


def is_same_ttl(source_ms: int | Exception, target_ms: int | Exception) -> bool:
    """Return whether two replies to PTTL agree. A missing key agrees with one that is about to expire."""
    if isinstance(source_ms, Exception) or isinstance(target_ms, Exception):
        return False
    if _NO_EXPIRY in (source_ms, target_ms):
        return source_ms == target_ms
    return abs(source_ms - target_ms) <= _TTL_TOLERANCE_MS


def _read_pages(server: Server, keys: list[Key], failures: Failures) -> Iterator[list[_Page]]:
    """Yield the next page of each key, until all are read. Keys that cannot be read are added to `failures`."""
    cursors = dict.fromkeys(keys, 0)
    while cursors:
        replies = server.execute_many(*[build_page_read(key.kind, key.name, cursor) for key, cursor in cursors.items()])
        pages = []
        for (key, cursor), reply in zip(cursors.items(), replies, strict=True):
            if isinstance(reply, Exception):
                failures[key] = str(reply)
            elif key.kind == "string" and len(reply) > STRING_BYTES_MAX:
                failures[key] = TOO_LARGE
            else:
                items, cursors[key] = parse_page(key.kind, cursor, reply)
                pages.append(_Page(key, cursor, items))
        yield pages
        cursors = {key: cursor for key, cursor in cursors.items() if cursor and key not in failures}


def _read_digests(server: Server, keys: list[Key], failures: Failures) -> dict[Key, int]:
    """Return a digest of each value. It is a sum over the members, because servers return them in different orders."""
    digests = dict.fromkeys(keys, 0)
    for pages in _read_pages(server, [key for key in keys if key.kind != "stream"], failures):
        for page in pages:
            digests[page.key] += sum(map(_digest, _members(page)))
    for key in keys:
        if key.kind == "stream":
            try:
                digests[key] = sum(map(_digest, _stream_members(key.name, server.execute_one)))
            except redis.ResponseError as error:
                failures[key] = str(error)
    return digests


def _digest(member: object) -> int:
    return int.from_bytes(hashlib.blake2b(repr(member).encode(), digest_size=16).digest())


def _members(page: _Page) -> Iterator[object]:
    items = page.items
    match page.key.kind:
        case "list":
            return enumerate(items, page.cursor)
        case "hash":
            return zip(items[::2], items[1::2], strict=True)
        case "zset":  # versions of Redis format scores differently, and some return -0 as 0
            return zip(items[::2], [float(score) or 0.0 for score in items[1::2]], strict=True)
        case _:
            return iter(items)


def _stream_members(name: bytes, execute: Execute) -> Iterator[Any]:
    """Yield the commands that copy a stream, without idle times and the counters that only Redis 7 has."""
    for commands in stream_commands(name, name, execute):
        for command in commands:
            match command:
                case ("XSETID", _, last_id, *_):
                    yield last_id
                case ("XGROUP", "CREATE", _, group, last_id, *_):
                    yield group, last_id
                case ("XCLAIM", _, group, consumer, _, entry_id, "IDLE", _, "RETRYCOUNT", count, *_):
                    if execute(("XRANGE", name, entry_id, entry_id)):  # a deleted entry cannot be claimed in a copy
                        yield group, consumer, entry_id, count
                case _:
                    yield command
