"""The count index of a large table, which finds the rank of a name, or the name at a rank, in O(log n).

Adjacent names are grouped into *buckets*. The index stores the start and size of each bucket, but not its names. A rank
lookup sums the sizes of the preceding buckets, and scans part of one bucket in the table.

The buckets are the leaves of a counted B-tree, whose root is in the key's own record. Every other node is stored
alongside the members, under `NODE` + its number. Adding or removing a name writes one node per level below the root:
none for up to 6,400 names, one for up to 200,000, and two for up to 6 million.

**Invariants**

1. A child's start is less than or equal to all of its names, and greater than all names in earlier children.
2. Changes are buffered. They are applied to the nodes on the next lookup, and written by `save`.
3. Counts are always exact, but a bucket may be temporarily oversized. `save` splits buckets as far as the `SplitBudget`
   allows, and later requests continue. A table that predates the index therefore starts as a single bucket.
4. Empty buckets and nodes are dropped. Small ones are not merged, because every scan of the merged bucket would have to
   skip the tombstones between them.

In this module, a name is the suffix of a member's record key. Changing any constant requires a new cluster version.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.redis.storage.decoding import build_decoder
from kvstore.redis.storage.view import View

NODE = b"#"
"""The prefix of node names, which sorts before the members of sorted sets and lists."""
# The target bucket size. A bucket is split when it exceeds twice this. Scanning half a bucket takes about as long as
# the rest of a request.
BUCKET_SIZE = 100
# Every change rewrites the nodes on its path, so keep them near 1 KiB. Nodes with long starts have fewer children.
CHILDREN_MAX = 64
_NODE_BYTES_MAX = 2048
_CHILDREN_MIN = 4
# The shortest common prefix that is worth factoring out of a node's starts.
_COMMON_BYTES_MIN = 16
# No valid tree is this tall, but a client can write arbitrary records, including nodes that form a cycle.
_HEIGHT_MAX = 40
# Limits for `SplitBudget`. Splitting reads up to two names per insertion, so allowing three per change also clears any
# backlog. The caps leave most of the request's budget for its commands.
_INITIAL_SPLIT_BUDGET = 2_000
_NAMES_PER_CHANGE = 3
_NAMES_MAX = 50_000
_READ_BYTES_MAX = 8 * 1024 * 1024
_NODE_COST_US = 6
_BYTES_PER_US = 512
# A small record can expand to many long starts. Charging for them limits a request to about 200 MB of memory.
_RETAINED_BYTES_PER_US = 128

Scan = Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]
"""Yields the names in `[start, end)` with their values, in order."""
# Bound the length, because a client can write arbitrary records and copying a longer start would be unmetered.
_Name = Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]


class Node(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A B-tree node, with the start, size and node number of each child. `children` is empty if they are buckets.

    All starts but the first are stored without their `common` prefix. Most requests change only the counts, and leave
    the starts compressed. Call `CountIndex._expand` before modifying them.
    """

    starts: Annotated[list[_Name], Meta(max_length=CHILDREN_MAX)]
    counts: Annotated[list[int], Meta(max_length=CHILDREN_MAX)]
    children: Annotated[list[int], Meta(max_length=CHILDREN_MAX)]
    common: _Name = b""

    def start(self, index: int) -> bytes:
        return self.common + self.starts[index] if index else self.starts[0]

    def find_child(self, name: bytes) -> int:
        if name.startswith(self.common):
            return bisect_right(self.starts, name[len(self.common) :], 1) - 1
        return 0 if name < self.common else len(self.starts) - 1


class IndexHeader(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The part of the index that is stored in the key's record.

    - `end`: the exclusive upper bound of the indexed names.
    - `last_number`: the most recently assigned node number.
    - `unfinished`: the start of a bucket that is still oversized, or None.
    """

    root: Node
    end: bytes
    last_number: int = 0
    unfinished: bytes | None = None


class SplitBudget:
    """How many names a request may still read to split buckets, across all tables.

    Without this limit, a request that adds one member to each of many sets could exceed its budget on every attempt.
    """

    __slots__ = ("names_allowed", "names_read", "read_bytes")

    def __init__(self) -> None:
        self.names_allowed = _INITIAL_SPLIT_BUDGET
        self.names_read = self.read_bytes = 0

    @property
    def remaining(self) -> int:
        return 0 if self.read_bytes > _READ_BYTES_MAX else min(self.names_allowed, _NAMES_MAX) - self.names_read


class _Bucket(Struct, frozen=True, gc=False):
    """The `count` names in `[start, end)`, the first of which has rank `rank`."""

    start: bytes
    end: bytes
    rank: int
    count: int


_Path = list[tuple[int, Node, int]]
"""The (node number, node, child index) at each level, starting at the root, whose number is 0."""

_encode = msgspec.msgpack.Encoder().encode
_decode = build_decoder(Node)


def new_index_header(end: bytes, count: int) -> IndexHeader:
    """Return a single-bucket index for a table with `count` names before `end`."""
    return IndexHeader(Node([b""], [count], []), end, unfinished=b"" if count else None)


class CountIndex:
    """A table's index, loaded for one request. `prefix` is the prefix of the table's record keys."""

    __slots__ = (
        "_change_count",
        "_dirty_nodes",
        "_last_number",
        "_nodes",
        "_oversized",
        "_pending",
        "_prefix",
        "_view",
        "end",
    )

    def __init__(self, view: View, prefix: bytes, header: IndexHeader) -> None:
        self._view = view
        self._prefix = prefix + NODE
        self.end = header.end
        self._last_number = header.last_number
        self._nodes = {0: header.root}
        self._pending: dict[bytes, int] = {}  # not yet applied to the nodes
        self._change_count = 0  # since the last `save`
        self._dirty_nodes: dict[int, Node | None] = {}  # None marks a dropped node
        self._oversized = [] if header.unfinished is None else [header.unfinished]  # one name per bucket to split

    # --- reading ------------------------------------------------------------------------------------------------------

    def count_between(self, start: bytes, end: bytes, scan: Scan) -> int:
        """Return the number of indexed names in `[start, end)`."""
        if start >= end:
            return 0
        first = self._find_bucket(start)
        if end >= self.end:
            end_rank = sum(self._nodes[0].counts)
        elif end < first.end:
            return _count_records(scan(max(start, first.start), end), first.count)
        else:
            last = self._find_bucket(end)
            end_rank = last.rank + _count_records(scan(last.start, end), last.count)
        if first.count > 2 * BUCKET_SIZE and start > first.start:  # oversized bucket: scan only the requested range
            return end_rank - first.rank - first.count + _count_records(scan(start, first.end), first.count)
        return end_rank - first.rank - _count_records(scan(first.start, start), first.count)

    def seek(self, rank: int) -> tuple[bytes, bytes, int]:
        """Return the start and end of the bucket that contains `rank`, and the offset within it."""
        self._apply_pending()
        node = self._nodes[0]
        end = self.end
        for _ in range(_HEIGHT_MAX):
            index = 0
            while index < len(node.counts) - 1 and rank >= node.counts[index]:
                rank -= node.counts[index]
                index += 1
            self._view.work.spend(1 + index // 8)
            if index + 1 < len(node.starts):
                end = node.start(index + 1)
            if not node.children:
                return node.start(index), end, rank
            node = self._load_node(node.children[index])
        raise _too_many_levels()

    def is_faster_than(self, offset: int) -> bool:
        """Return whether a lookup would read fewer than `offset` names, allowing for an oversized bucket."""
        return offset > BUCKET_SIZE and not (self._oversized and self._find_bucket(self._oversized[0]).count > offset)

    def _find_bucket(self, name: bytes) -> _Bucket:
        self._apply_pending()
        return self._bucket_at(self._find_path(name))

    def _bucket_at(self, path: _Path) -> _Bucket:
        end = self.end
        rank = 0
        for _, node, index in path:
            rank += sum(node.counts[:index])
            if index + 1 < len(node.starts):
                end = node.start(index + 1)
        self._view.work.spend(2 * len(path))
        return _Bucket(node.start(index), end, rank, node.counts[index])

    def _find_path(self, name: bytes) -> _Path:
        path: _Path = []
        number = 0
        node = self._nodes[0]
        for _ in range(_HEIGHT_MAX):
            index = node.find_child(name)
            path.append((number, node, index))
            if not node.children:
                self._view.work.spend(len(path) * (1 + len(name) // _BYTES_PER_US))
                return path
            number = node.children[index]
            node = self._nodes.get(number) or self._load_node(number)
        raise _too_many_levels()

    def _load_node(self, number: int) -> Node:
        node = self._nodes.get(number)
        if node is None:
            record = self._view.get(self._prefix + b"%d" % number)
            assert record is not None, "the record of a child node is missing"
            self._view.work.spend(_NODE_COST_US + len(record) // _BYTES_PER_US)
            node = self._nodes[number] = _decode(record)
        return node

    def _expand(self, node: Node) -> None:
        if node.common:
            self._view.work.spend(_NODE_COST_US + len(node.common) * len(node.starts) // _RETAINED_BYTES_PER_US)
            node.starts[1:] = [node.common + start for start in node.starts[1:]]
            node.common = b""

    # --- updating counts ----------------------------------------------------------------------------------------------

    def record_change(self, name: bytes, change: int) -> None:
        """Buffer the insertion (1) or removal (-1) of a name."""
        if name < self.end and not self._pending.pop(name, 0):
            self._pending[name] = change

    def cut(self, start: int, stop: int) -> None:
        """Remove the ranks `[start, stop)` from the index. The caller removes the names from the table."""
        self._apply_pending()
        self._cut(0, start, stop, _HEIGHT_MAX)
        self._collapse_root()

    def _cut(self, number: int, start: int, stop: int, remaining_levels: int) -> None:
        if not remaining_levels:
            raise _too_many_levels()
        node = self._dirty_nodes[number] = self._load_node(number)
        self._view.work.spend(_NODE_COST_US + len(node.counts))
        end = sum(node.counts)
        for index in reversed(range(len(node.counts))):
            rank = end - node.counts[index]
            if (removed := min(stop, end) - max(start, rank)) > 0:
                if node.children:
                    self._cut(node.children[index], start - rank, stop - rank, remaining_levels - 1)
                node.counts[index] -= removed
                if not node.counts[index]:
                    self._drop(node, index)
            end = rank

    def _apply_pending(self) -> None:
        changes, self._pending = self._pending, {}
        self._change_count += len(changes)
        for name, change in changes.items():
            start = b""
            for number, node, index in self._find_path(name):
                self._dirty_nodes.setdefault(number, node)
                if not index and name < node.starts[0]:  # the children before this one were dropped
                    node.starts[0] = start
                start = node.start(index)
                count = node.counts[index] = node.counts[index] + change
                if not count:
                    self._drop(node, index)
            if not count:
                self._collapse_root()
            elif count > 2 * BUCKET_SIZE and self._oversized[-1:] != [start]:
                self._view.work.spend(len(start) // _RETAINED_BYTES_PER_US)
                self._oversized.append(start)

    def _drop(self, node: Node, index: int) -> None:
        self._expand(node)
        del node.starts[index], node.counts[index]
        if node.children:
            self._dirty_nodes[node.children.pop(index)] = None

    def _collapse_root(self) -> None:
        """Replace a single-child root with its child, and an empty root with an empty bucket."""
        while len((root := self._nodes[0]).children) == 1:
            self._view.work.spend(1)
            self._nodes[0] = self._load_node(root.children[0])
            self._dirty_nodes[root.children[0]] = None
        if not root.counts:
            self._nodes[0] = Node([b""], [0], [])

    # --- splitting and saving -----------------------------------------------------------------------------------------

    def fill(self, known_count: int, name_at: Callable[[int], bytes]) -> None:
        """Split a new index's only bucket without a scan. `name_at` maps each rank below `known_count` to its name."""
        self._divide(self._find_path(b""), known_count, name_at)
        self._oversized = [name_at(known_count - 1)]

    def save(self, split_budget: SplitBudget, scan: Scan) -> IndexHeader:
        """Split oversized buckets, write the modified nodes, and return the header for the key's record."""
        self._apply_pending()
        split_budget.names_allowed += _NAMES_PER_CHANGE * self._change_count
        self._change_count = 0
        unfinished = None
        largest_count = 2 * BUCKET_SIZE
        for name in dict.fromkeys(self._oversized):
            remainder = self._split(name, split_budget, scan)
            if remainder.count > largest_count:
                unfinished = remainder.start
                largest_count = remainder.count
        self._oversized = [] if unfinished is None else [unfinished]
        self._dirty_nodes.pop(0, None)
        for number, node in self._dirty_nodes.items():
            key = self._prefix + b"%d" % number
            if node is not None:
                self._view.work.spend(_NODE_COST_US + len(node.starts[-1]) * len(node.starts) // _BYTES_PER_US)
                self._view.put(key, _encode(_compress(node)))
            elif self._view.get(key) is not None:  # a node that `fill` created in this request has no record yet
                self._view.delete(key)
        self._dirty_nodes.clear()
        return IndexHeader(_compress(self._nodes[0]), self.end, self._last_number, unfinished)

    def _split(self, name: bytes, split_budget: SplitBudget, scan: Scan) -> _Bucket:
        """Split the bucket that covers `name` as far as the budget allows, and return the last resulting bucket."""
        path = self._find_path(name)
        bucket = self._bucket_at(path)
        if min(bucket.count, split_budget.remaining) <= 2 * BUCKET_SIZE:
            return bucket
        names = []
        # Unread names stay in the last bucket.
        limit = min(bucket.count - BUCKET_SIZE, split_budget.remaining - 1) // BUCKET_SIZE * BUCKET_SIZE + 1
        for member_name, value in islice(scan(bucket.start, bucket.end), limit):
            names.append(member_name)
            split_budget.read_bytes += len(member_name) + len(value)
            if split_budget.read_bytes > _READ_BYTES_MAX:
                break
        split_budget.names_read += len(names)
        self._divide(path, len(names), names.__getitem__)
        return self._bucket_at(self._find_path(names[-1]))

    def _divide(self, path: _Path, known_count: int, name_at: Callable[[int], bytes]) -> None:
        """Divide the bucket at `path`. `name_at` maps each offset below `known_count` to its name."""
        for _, node, _ in path:
            self._expand(node)
        _, node, index = path[-1]
        size = max(1, min(BUCKET_SIZE, known_count - 1)) if known_count < node.counts[index] else BUCKET_SIZE
        boundaries = range(size, known_count, size)
        starts = []
        for boundary in boundaries:
            name = name_at(boundary)
            self._view.work.spend(3 + 4 * len(name) // _BYTES_PER_US)
            starts.append(name[: _common_prefix_length(name_at(boundary - 1), name) + 1])
        node.starts[index + 1 : index + 1] = starts
        node.counts[index : index + 1] = [size] * len(boundaries) + [node.counts[index] - size * len(boundaries)]
        for level in range(len(path) - 1, 0, -1):
            (number, node, _), (_, parent, index) = path[level], path[level - 1]
            first, *others = self._split_node(node)
            self._nodes[number] = self._dirty_nodes[number] = first
            parent.counts[index] = sum(first.counts)
            self._insert_children(parent, index + 1, others)
        while len(parts := self._split_node(self._nodes[0])) > 1:
            self._nodes[0] = Node([], [], [])
            self._insert_children(self._nodes[0], 0, parts)

    def _split_node(self, node: Node) -> list[Node]:
        starts = node.starts
        size = len(node.starts)
        self._view.work.spend(_NODE_COST_US + size // 8 + len(starts[-1]) * min(size, CHILDREN_MAX) // _BYTES_PER_US)
        if size <= CHILDREN_MAX and (
            size < 2 * _CHILDREN_MIN or sum(map(len, _compress(node).starts[1:])) <= _NODE_BYTES_MAX
        ):
            return [node]
        halves = slice(size // 2), slice(size // 2, size)
        return [
            part
            for half in halves
            for part in self._split_node(Node(starts[half], node.counts[half], node.children[half]))
        ]

    def _insert_children(self, parent: Node, index: int, nodes: Sequence[Node]) -> None:
        numbers = range(self._last_number + 1, self._last_number + 1 + len(nodes))
        self._last_number += len(nodes)
        for number, node in zip(numbers, nodes, strict=True):
            self._nodes[number] = self._dirty_nodes[number] = node
        parent.starts[index:index] = [node.starts[0] for node in nodes]
        parent.counts[index:index] = [sum(node.counts) for node in nodes]
        parent.children[index:index] = numbers


def _count_records(records: Iterator[tuple[bytes, bytes]], limit: int) -> int:
    """Count up to `limit` records. Stopping at a bucket's last name avoids scanning the tombstones after it."""
    return sum(1 for _ in islice(records, limit))


def _common_prefix_length(left: bytes, right: bytes) -> int:
    size = min(len(left), len(right))
    return size - ((int.from_bytes(left[:size]) ^ int.from_bytes(right[:size])).bit_length() + 7) // 8


def _compress(node: Node) -> Node:
    """Return the node with the common prefix of its starts factored out, if that is worthwhile."""
    starts = node.starts
    if node.common or len(starts) < 3 or len(starts[1]) < _COMMON_BYTES_MIN:
        return node
    size = _common_prefix_length(starts[1], starts[-1])
    if size < _COMMON_BYTES_MIN:
        return node
    return Node([starts[0], *[start[size:] for start in starts[1:]]], node.counts, node.children, starts[1][:size])


def _too_many_levels() -> ValueError:
    return ValueError("the count index is damaged: it has too many levels")
