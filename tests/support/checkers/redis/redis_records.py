"""Integrity checks for the records that store a Redis keyspace.

- `redis_records`: every member record belongs to exactly one key's table, and that key's member count is correct. The
  table's count index matches its members and has no unreachable nodes.
- `redis_leftovers`: no garbage or expiry records remain after cleanup.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping

import msgspec

from kvstore.redis.storage.counts import NODE, IndexHeader, Node
from kvstore.redis.storage.cuts import FIRST, GARBAGE, TAG_BYTES
from kvstore.redis.storage.database import EXPIRY, decode_record
from kvstore.redis.storage.table import LargeTable, members_prefix
from tests.support.checkers.verdict import Inconsistent

_ID_BYTES = 12


def leftovers(records: Mapping[bytes, bytes], root: bytes) -> list[bytes]:
    """Return the keys of the records that await cleanup."""
    return [key for key in records if key.startswith((root + GARBAGE, root + EXPIRY))]


def check_records(records: Mapping[bytes, bytes], root: bytes) -> None:
    """Raise `Inconsistent` if the records contradict each other. Garbage must have been collected first."""
    members_root = root + b"*members/"
    start = len(members_root)
    members = Counter(key[start : start + _ID_BYTES] for key in records if key.startswith(members_root))
    expected: dict[bytes, int] = {}
    for key, value in records.items():
        if not key.startswith(root) or key.startswith(root + b"*"):
            continue
        body = decode_record(value).body
        if isinstance(body, LargeTable):
            if body.id in expected:
                raise Inconsistent("redis_records", f"{key!r} shares its table id with another key")
            expected[body.id] = body.count
            if body.counts is not None:
                expected[body.id] += _check_counts(records, members_prefix(root, body.id), body.counts)
    if dict(members) != expected:
        counts = {table.hex(): (members[table], expected.get(table)) for table in sorted({*members, *expected})}
        lines = [
            f"  {table}: {actual}, expected {declared}"
            for table, (actual, declared) in counts.items()
            if actual != declared
        ]
        raise Inconsistent("redis_records", "\n".join(["these tables have wrong member counts:", *lines]))


def _check_counts(records: Mapping[bytes, bytes], prefix: bytes, header: IndexHeader) -> int:
    """Verify a count index, and return the number of records that it occupies."""
    suffixes = (key[len(prefix) :] for key in records if key.startswith(prefix))
    untagged = (suffix[TAG_BYTES:] if suffix < FIRST else suffix for suffix in suffixes)
    names = sorted(name for name in untagged if NODE + b"\xff" < name < header.end)

    def walk(node: Node, rank: int, count: int) -> Iterator[Node]:
        yield node
        if sum(node.counts) != count:
            raise Inconsistent(
                "redis_records", f"an index node of {prefix!r} has a count of {sum(node.counts)}, expected {count}"
            )
        for index, start in enumerate(node.starts):
            if bisect_left(names, node.common + start if index else start) != rank:
                raise Inconsistent("redis_records", f"the index of {prefix!r} is wrong at rank {rank}")
            if node.children:
                child = msgspec.msgpack.decode(records[prefix + NODE + b"%d" % node.children[index]], type=Node)
                yield from walk(child, rank, node.counts[index])
            rank += node.counts[index]

    return len(list(walk(header.root, 0, len(names)))) - 1
