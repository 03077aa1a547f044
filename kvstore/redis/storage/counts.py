"""An index of counts over the names of a large table. It finds the rank of a name, and the name at a rank, in O(log n).

The names are divided into *buckets* of neighbours. The index knows where each bucket starts and how many names it has,
but not the names. To find a rank, it adds up the buckets before one, and reads a part of that bucket from the table.

The buckets are the leaves of a B-tree with counts. Its root is in the key's own record. Each other node is a record
among those of the members: `NODE` + its number. A change of a name writes one node for each level below the root: none
up to 6,400 names, one up to 200,000, and two up to 6 million.

**Rules**

1. The start of a child is not above any of its names, and is above all names of the children before it.
2. A change is only noted at first. Nodes are read when somebody asks for a rank, and are written by `save`.
3. The counts are always right, but a bucket may be too large for a while. `save` splits buckets as far as `Allowance`
   permits, and later requests go on. So a table from before the index simply begins as one bucket.
4. An empty bucket or node is dropped. Small ones are not merged: a merged bucket would span the deleted records between
   its parts, and each search would have to skip them.

Here, a name is the end of the key of a member's record. All numbers are rules of the cluster's version.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.redis.storage.view import View

NODE = b"#"
"""The names of nodes begin with this. They sort before the names of the members of sorted sets and lists."""
# A bucket is split into buckets of this size when it has more than twice as many names. To read half a bucket then
# takes about as long as the rest of a request.
BUCKET_NAMES = 100
# Each change writes its nodes again, so they stay near 1 KiB. If the starts are long, a node has fewer children.
CHILDREN_MAX = 64
_NODE_BYTES_MAX, _CHILDREN_MIN = 2048, 4
# If the starts of a node have this many bytes in common, it stores them once. Fewer are not worth the time.
_COMMON_BYTES_MIN = 16
# No tree grows so high. But a program may write any records, also nodes that contain themselves.
_HEIGHT_MAX = 40
# The limits of `Allowance`. A bucket is read once for `BUCKET_NAMES` new names, so two names for each change
# would just keep up. The limits leave most of the request's budget to its commands.
_FREE_NAMES, _NAMES_PER_CHANGE, _NAMES_MAX, _READ_BYTES_MAX = 2_000, 3, 50_000, 8 * 1024 * 1024
_NODE_US, _BYTES_PER_US = 6, 512
# A small record can stand for many long starts. They count as work, so that a request keeps at most about 200 MB.
_KEPT_BYTES_PER_US = 128

Scan = Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]
"""Yields the names in `[start, end)` with their values, in order."""
# A program may write any records. The time to copy a longer start would not be counted.
_Name = Annotated[bytes, Meta(max_length=KEY_BYTES_MAX)]


class Node(Struct, array_like=True, gc=False):
    """For each child: where it starts, how many names it has, and its number. Buckets have no numbers.

    All starts but the first lack their `common` beginning. Most requests change only counts, and leave the starts as
    they are stored. Call `Counts._expand` before you change them.
    """

    starts: Annotated[list[_Name], Meta(max_length=CHILDREN_MAX)]
    counts: Annotated[list[int], Meta(max_length=CHILDREN_MAX)]
    children: Annotated[list[int], Meta(max_length=CHILDREN_MAX)]
    common: _Name = b""

    def start(self, at: int) -> bytes:
        return self.common + self.starts[at] if at else self.starts[0]

    def child_of(self, name: bytes) -> int:
        """Return the position of the child that has the name, or would get it."""
        if name.startswith(self.common):
            return bisect_right(self.starts, name[len(self.common) :], 1) - 1
        return 0 if name < self.common else len(self.starts) - 1


class Top(Struct, array_like=True, frozen=True, gc=False):
    """The part of the index that is in the key's record.

    - `end`: only the names before it are counted.
    - `last_number`: of the newest node.
    - `unfinished`: the start of a bucket that is still too large, or None.
    """

    root: Node
    end: bytes
    last_number: int = 0
    unfinished: bytes | None = None


class Allowance:
    """The names that one request may still read to split buckets, in all its tables together.

    Without this limit, a request that adds one member to each of many sets could be refused for ever.
    """

    __slots__ = ("earned", "read", "read_bytes")

    def __init__(self) -> None:
        self.earned = _FREE_NAMES
        self.read = self.read_bytes = 0

    @property
    def names(self) -> int:
        return 0 if self.read_bytes > _READ_BYTES_MAX else min(self.earned, _NAMES_MAX) - self.read


class _Bucket(Struct, frozen=True, gc=False):
    """Its names are in `[start, end)`. `rank` is that of the first one."""

    start: bytes
    end: bytes
    rank: int
    count: int


_Path = list[tuple[int, Node, int]]
"""From the root down: the number of a node (0: the root), the node, and the position of a child in it."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Node).decode


def new_top(end: bytes, count: int) -> Top:
    """Return the index of a table that has `count` names before `end`, as one bucket."""
    return Top(Node([b""], [count], []), end, unfinished=b"" if count else None)


class Counts:
    """The index of one table during one request. `prefix` begins the keys of the table's records."""

    __slots__ = ("_changed", "_changes", "_large", "_last_number", "_nodes", "_noted", "_prefix", "_view", "end")

    def __init__(self, view: View, prefix: bytes, top: Top) -> None:
        self._view = view
        self._prefix = prefix + NODE
        self.end = top.end
        self._last_number = top.last_number
        self._nodes = {0: top.root}
        self._changes: dict[bytes, int] = {}  # which the nodes do not show yet
        self._noted = 0  # changes since the last `save`
        self._changed: dict[int, Node | None] = {}  # None: dropped
        self._large = [] if top.unfinished is None else [top.unfinished]  # a name in each bucket that is to be split

    # --- reading ------------------------------------------------------------------------------------------------------

    def count_between(self, start: bytes, end: bytes, scan: Scan) -> int:
        """Return how many of the counted names are in `[start, end)`."""
        if start >= end:
            return 0
        first = self._bucket_of(start)
        if end >= self.end:
            below_end = sum(self._nodes[0].counts)
        elif end < first.end:
            return _count(scan(max(start, first.start), end), first.count)
        else:
            last = self._bucket_of(end)
            below_end = last.rank + _count(scan(last.start, end), last.count)
        if first.count > 2 * BUCKET_NAMES and start > first.start:  # read only names that were asked for
            return below_end - first.rank - first.count + _count(scan(start, first.end), first.count)
        return below_end - first.rank - _count(scan(first.start, start), first.count)

    def seek(self, rank: int) -> tuple[bytes, bytes, int]:
        """Return the start and the end of the bucket that has this rank, and how many of its names come before it."""
        self._catch_up()
        node, end = self._nodes[0], self.end
        for _ in range(_HEIGHT_MAX):
            at = 0
            while at < len(node.counts) - 1 and rank >= node.counts[at]:
                rank -= node.counts[at]
                at += 1
            self._view.work.spend(1 + at // 8)
            if at + 1 < len(node.starts):
                end = node.start(at + 1)
            if not node.children:
                return node.start(at), end, rank
            node = self._node(node.children[at])
        raise _too_high()

    def is_faster_than(self, skipped: int) -> bool:
        """Return whether the index needs to read fewer names than `skipped`, also in a bucket that is too large."""
        return skipped > BUCKET_NAMES and not (self._large and self._bucket_of(self._large[0]).count > skipped)

    def _bucket_of(self, name: bytes) -> _Bucket:
        self._catch_up()
        return self._bucket(self._path(name))

    def _bucket(self, path: _Path) -> _Bucket:
        end, rank = self.end, 0
        for _, node, at in path:
            rank += sum(node.counts[:at])
            if at + 1 < len(node.starts):
                end = node.start(at + 1)
        self._view.work.spend(2 * len(path))
        return _Bucket(node.start(at), end, rank, node.counts[at])

    def _path(self, name: bytes) -> _Path:
        """Return the way to the bucket that has the name, or would get it."""
        path: _Path = []
        number, node = 0, self._nodes[0]
        for _ in range(_HEIGHT_MAX):
            at = node.child_of(name)
            path.append((number, node, at))
            if not node.children:
                self._view.work.spend(len(path) * (1 + len(name) // _BYTES_PER_US))
                return path
            number = node.children[at]
            node = self._nodes.get(number) or self._node(number)
        raise _too_high()

    def _node(self, number: int) -> Node:
        node = self._nodes.get(number)
        if node is None:
            record = self._view.get(self._prefix + b"%d" % number)
            assert record is not None, "each child has a record"
            self._view.work.spend(_NODE_US + len(record) // _BYTES_PER_US)
            node = self._nodes[number] = _decode(record)
        return node

    def _expand(self, node: Node) -> None:
        """Give a node its whole starts."""
        if node.common:
            self._view.work.spend(_NODE_US + len(node.common) * len(node.starts) // _KEPT_BYTES_PER_US)
            node.starts[1:], node.common = [node.common + start for start in node.starts[1:]], b""

    # --- changing counts ----------------------------------------------------------------------------------------------

    def note(self, name: bytes, change: int) -> None:
        """Note that the table has got a name (1), or has lost it (-1)."""
        if name < self.end and not self._changes.pop(name, 0):
            self._changes[name] = change

    def cut(self, start: int, stop: int) -> None:
        """Forget the names with a rank in `[start, stop)`. The caller takes them out of the table."""
        self._catch_up()
        self._cut(0, start, stop, _HEIGHT_MAX)
        self._shrink()

    def _cut(self, number: int, start: int, stop: int, levels: int) -> None:
        if not levels:
            raise _too_high()
        node = self._changed[number] = self._node(number)
        self._view.work.spend(_NODE_US + len(node.counts))
        end = sum(node.counts)
        for at in reversed(range(len(node.counts))):
            rank = end - node.counts[at]
            if (lost := min(stop, end) - max(start, rank)) > 0:
                if node.children:
                    self._cut(node.children[at], start - rank, stop - rank, levels - 1)
                node.counts[at] -= lost
                if not node.counts[at]:
                    self._drop(node, at)
            end = rank

    def _catch_up(self) -> None:
        """Bring the noted changes into the nodes."""
        changes, self._changes = self._changes, {}
        self._noted += len(changes)
        for name, change in changes.items():
            start = b""
            for number, node, at in self._path(name):
                self._changed.setdefault(number, node)
                if not at and name < node.starts[0]:  # the children before this one were dropped
                    node.starts[0] = start
                start = node.start(at)
                count = node.counts[at] = node.counts[at] + change
                if not count:
                    self._drop(node, at)
            if not count:
                self._shrink()
            elif count > 2 * BUCKET_NAMES and self._large[-1:] != [start]:
                self._view.work.spend(len(start) // _KEPT_BYTES_PER_US)
                self._large.append(start)

    def _drop(self, node: Node, at: int) -> None:
        self._expand(node)
        del node.starts[at], node.counts[at]
        if node.children:
            self._changed[node.children.pop(at)] = None

    def _shrink(self) -> None:
        """Replace a root that has only one child by this child, and an empty root by an empty bucket."""
        while len((root := self._nodes[0]).children) == 1:
            self._view.work.spend(1)
            self._nodes[0] = self._node(root.children[0])
            self._changed[root.children[0]] = None
        if not root.counts:
            self._nodes[0] = Node([b""], [0], [])

    # --- splitting and saving -----------------------------------------------------------------------------------------

    def fill(self, known: int, name_at: Callable[[int], bytes]) -> None:
        """Split the one bucket of a new index without a scan. `name_at` returns the names with a rank below `known`."""
        self._divide(self._path(b""), known, name_at)
        self._large = [name_at(known - 1)]

    def save(self, allowance: Allowance, scan: Scan) -> Top:
        """Split buckets that are too large, write the changed nodes, and return the part for the key's record."""
        self._catch_up()
        allowance.earned += _NAMES_PER_CHANGE * self._noted
        self._noted = 0
        unfinished, most = None, 2 * BUCKET_NAMES
        for name in dict.fromkeys(self._large):
            left = self._split(name, allowance, scan)
            if left.count > most:
                unfinished, most = left.start, left.count
        self._large = [] if unfinished is None else [unfinished]
        self._changed.pop(0, None)
        for number, node in self._changed.items():
            key = self._prefix + b"%d" % number
            if node is not None:
                self._view.work.spend(_NODE_US + len(node.starts[-1]) * len(node.starts) // _BYTES_PER_US)
                self._view.put(key, _encode(_shortened(node)))
            elif self._view.get(key) is not None:  # the request that drops a node may have made it, by `fill`
                self._view.delete(key)
        self._changed.clear()
        return Top(_shortened(self._nodes[0]), self.end, self._last_number, unfinished)

    def _split(self, name: bytes, allowance: Allowance, scan: Scan) -> _Bucket:
        """Split the bucket of a name, as far as the allowance reaches. Returns its last part."""
        path = self._path(name)
        bucket = self._bucket(path)
        if min(bucket.count, allowance.names) <= 2 * BUCKET_NAMES:
            return bucket
        names = []
        # The last part keeps all names that are not read.
        wanted = min(bucket.count - BUCKET_NAMES, allowance.names - 1) // BUCKET_NAMES * BUCKET_NAMES + 1
        for found, value in islice(scan(bucket.start, bucket.end), wanted):
            names.append(found)
            allowance.read_bytes += len(found) + len(value)
            if allowance.read_bytes > _READ_BYTES_MAX:
                break
        allowance.read += len(names)
        self._divide(path, len(names), names.__getitem__)
        return self._bucket(self._path(names[-1]))

    def _divide(self, path: _Path, known: int, name_at: Callable[[int], bytes]) -> None:
        """Make several buckets of one. `name_at` returns its first names, of which `known` can be asked for."""
        for _, node, _ in path:
            self._expand(node)
        _, node, at = path[-1]
        size = max(1, min(BUCKET_NAMES, known - 1)) if known < node.counts[at] else BUCKET_NAMES
        cuts = range(size, known, size)
        starts = []
        for cut in cuts:
            name = name_at(cut)
            self._view.work.spend(3 + 4 * len(name) // _BYTES_PER_US)
            starts.append(name[: _common_bytes(name_at(cut - 1), name) + 1])
        node.starts[at + 1 : at + 1] = starts
        node.counts[at : at + 1] = [size] * len(cuts) + [node.counts[at] - size * len(cuts)]
        for level in range(len(path) - 1, 0, -1):
            (number, node, _), (_, parent, at) = path[level], path[level - 1]
            first, *others = self._parts(node)
            self._nodes[number] = self._changed[number] = first
            parent.counts[at] = sum(first.counts)
            self._adopt(parent, at + 1, others)
        while len(parts := self._parts(self._nodes[0])) > 1:
            self._nodes[0] = Node([], [], [])
            self._adopt(self._nodes[0], 0, parts)

    def _parts(self, node: Node) -> list[Node]:
        """Return the node, or its parts if it is too large."""
        starts, size = node.starts, len(node.starts)
        self._view.work.spend(_NODE_US + size // 8 + len(starts[-1]) * min(size, CHILDREN_MAX) // _BYTES_PER_US)
        if size <= CHILDREN_MAX and (
            size < 2 * _CHILDREN_MIN or sum(map(len, _shortened(node).starts[1:])) <= _NODE_BYTES_MAX
        ):
            return [node]
        halves = slice(size // 2), slice(size // 2, size)
        return [part for one in halves for part in self._parts(Node(starts[one], node.counts[one], node.children[one]))]

    def _adopt(self, parent: Node, at: int, nodes: Sequence[Node]) -> None:
        """Give numbers to new nodes, and insert them as children."""
        numbers = range(self._last_number + 1, self._last_number + 1 + len(nodes))
        self._last_number += len(nodes)
        for number, node in zip(numbers, nodes, strict=True):
            self._nodes[number] = self._changed[number] = node
        parent.starts[at:at] = [node.starts[0] for node in nodes]
        parent.counts[at:at] = [sum(node.counts) for node in nodes]
        parent.children[at:at] = numbers


def _count(records: Iterator[tuple[bytes, bytes]], most: int) -> int:
    """Count records. After the last name of a bucket, do not search on: many deleted records may follow."""
    return sum(1 for _ in islice(records, most))


def _common_bytes(left: bytes, right: bytes) -> int:
    """Return the length of the beginning that two names have in common."""
    size = min(len(left), len(right))
    return size - ((int.from_bytes(left[:size]) ^ int.from_bytes(right[:size])).bit_length() + 7) // 8


def _shortened(node: Node) -> Node:
    """Return the node as it is stored."""
    starts = node.starts
    if node.common or len(starts) < 3 or len(starts[1]) < _COMMON_BYTES_MIN:
        return node
    size = _common_bytes(starts[1], starts[-1])
    if size < _COMMON_BYTES_MIN:
        return node
    return Node([starts[0], *[start[size:] for start in starts[1:]]], node.counts, node.children, starts[1][:size])


def _too_high() -> ValueError:
    return ValueError("the index of counts is damaged: it has too many levels")
