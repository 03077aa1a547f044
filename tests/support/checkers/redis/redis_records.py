"""Checks the records below a root of Redis keys: they fit together, and nothing is left of what is gone.

- `redis_records`: each member record belongs to the table of one key, and the key says how many members there are.
  Its index of counts agrees with the members, and has no other nodes than those that its root leads to.
- `redis_leftovers`: when the cleanup is done, no record waits for it.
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
_TIME_BYTES = 8


def leftovers(records: Mapping[bytes, bytes], root: bytes) -> list[bytes]:
    """Return the keys of the records that wait for the cleanup."""
    return [key for key in records if key.startswith((root + GARBAGE, root + EXPIRY))]


def check_records(records: Mapping[bytes, bytes], root: bytes) -> None:
    """Raise `Inconsistent` if the records do not fit together. There must be no garbage among them."""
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
                raise Inconsistent("redis_records", f"the members of {key!r} also belong to another key")
            expected[body.id] = body.count
            if body.counts is not None:
                expected[body.id] += _check_counts(records, members_prefix(root, body.id), body.counts)
    if dict(members) != expected:
        wrong = {table.hex(): (members[table], expected.get(table)) for table in sorted({*members, *expected})}
        told = [f"  {table}: {has}, expected {wants}" for table, (has, wants) in wrong.items() if has != wants]
        raise Inconsistent("redis_records", "\n".join(["the numbers of members in these tables are wrong:", *told]))


def _check_counts(records: Mapping[bytes, bytes], prefix: bytes, top: IndexHeader) -> int:
    """Raise `Inconsistent` if a count of an index is wrong. Returns how many records the index has."""
    ends = (key[len(prefix) :] for key in records if key.startswith(prefix))
    untagged = (end[TAG_BYTES:] if end < FIRST else end for end in ends)
    names = sorted(name for name in untagged if NODE + b"\xff" < name < top.end)

    def nodes(node: Node, rank: int, count: int) -> Iterator[Node]:
        yield node
        if sum(node.counts) != count:
            raise Inconsistent("redis_records", f"a node of {prefix!r} counts {sum(node.counts)} of {count} names")
        for at, start in enumerate(node.starts):
            if bisect_left(names, node.common + start if at else start) != rank:
                raise Inconsistent("redis_records", f"the index of {prefix!r} is wrong at rank {rank}")
            if node.children:
                child = msgspec.msgpack.decode(records[prefix + NODE + b"%d" % node.children[at]], type=Node)
                yield from nodes(child, rank, node.counts[at])
            rank += node.counts[at]

    return len(list(nodes(top.root, 0, len(names)))) - 1
