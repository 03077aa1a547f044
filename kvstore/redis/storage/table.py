"""The members of a key: an ordered map of names to values, used by every type except strings.

A small table is stored inline in the key's record, and is read and written as a whole. A large table has one record per
member, so the cost of changing a member is independent of the table's size. Once large, a table stays large until its
key is deleted. Ranges of any size can be removed in one step (`cuts.py`).

Each type defines its own names and values. See the docstrings of `hashes.py`, `elements.py` and so on.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import chain, islice
from typing import cast

from msgspec import Struct

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import RESULT_BYTES_MAX, VALUE_BYTES_MAX, prefix_end
from kvstore.redis.protocol.errors import CommandError, RequestRefused
from kvstore.redis.storage import counts
from kvstore.redis.storage.counts import CountIndex, IndexHeader, SplitBudget, new_index_header
from kvstore.redis.storage.cuts import GARBAGE, LAST, PARTS_SOFT_MAX, Cuts, LinkKind, Parts
from kvstore.redis.storage.view import View
from kvstore.work import pace, paced

# The break-even size. Changing a small table copies all of it, including into the change log, whereas a large table
# costs one record per member and a RocksDB seek to list them.
SMALL_BYTES_MAX = 2048
SMALL_MEMBERS_MAX = 128
# A member's name is part of its record key, after the root and the table id. A longer name is truncated and followed by
# its hash, and the rest of the name is stored at the start of the value.
NAME_BYTES_MAX = KEY_BYTES_MAX - 300
_HASH_BYTES = 16
_TRUNCATED_BYTES = NAME_BYTES_MAX + 1 - _HASH_BYTES
# Up to this many members or bytes are deleted individually, which takes a few milliseconds. Larger ranges are cut. The
# threshold rises with the number of parts, because each cut in the middle of a table enlarges the key's record.
EAGER_DELETE_MAX = 500
_EAGER_DELETE_BYTES_MAX = 1024 * 1024
_EAGER_DELETE_FACTOR_MAX = 10
SAFE_DELETE_COUNT = 16
"""One request can always delete this many members, whatever their size."""
# Up to this size, a random member is chosen uniformly from a full scan, which takes a millisecond. In a larger table,
# the choice is biased towards names that follow a wide gap.
_UNIFORM_CHOICE_MAX = 1000
_INTERPOLATED_BYTES = 6  # how many bytes of a name fit in the precision of a double
# Choosing one member of a large table costs about as much as scanning this many.
_READS_PER_CHOICE = 10
# The largest sample that is chosen by rank, because each rank lookup scans part of a bucket.
_RANK_SAMPLES_MAX = 100
# A larger sample cannot fit in a result, because even an empty member takes six bytes.
_SAMPLES_MAX = RESULT_BYTES_MAX // 6
# How many random samples or in-memory names cost one step (`View.spend`).
_SAMPLES_PER_STEP = 8
_NAMES_PER_STEP = 256
# Bytes copied, hashed or parsed, and names compared, per microsecond of counted work (`View.work`).
_BYTES_PER_US = 128
_NAMES_PER_US = 8
_UNPACED_NAMES_MAX = 32_768
DICT_SLOTS_PER_US = 512
"""Iterating over a dict also visits the slots of its deleted entries."""


class LargeTable(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """What the key's record stores for a table whose members have their own records.

    - `low`: a lower bound on the member records, which lets scans avoid the tombstones at the head of a queue.
    - `counts`: the header of the count index (`counts.py`), if there is one.
    - `parts`: set once the table has been cut (`cuts.py`).
    """

    id: bytes
    count: int
    low: bytes = b""
    counts: IndexHeader | None = None
    parts: Parts | None = None


class Table:
    """An ordered map of `count` members. Any put or deletion sets `is_changed`."""

    __slots__ = (
        "_cuts",
        "_deleted",
        "_id",
        "_index",
        "_low",
        "_members",
        "_prefix",
        "_root",
        "_view",
        "count",
        "is_changed",
    )

    def __init__(self, view: View, root: bytes, stored: dict[bytes, bytes] | LargeTable) -> None:
        """Load a table. If `stored` is a dict, it is modified in place."""
        self._view = view
        self._root = root
        self.is_changed = False
        self._members: dict[bytes, bytes] | None = None
        self._low = b""
        self._deleted = 0  # the number of deletions from `_members`
        self._index: CountIndex | None = None
        self._cuts: Cuts | None = None
        if isinstance(stored, LargeTable):
            self._id, self.count, self._low = stored.id, stored.count, stored.low
            self._prefix = members_prefix(root, stored.id)
            if stored.counts is not None:
                self._index = CountIndex(view, self._prefix, stored.counts)
            if stored.parts is not None:
                self._cuts = self._load_cuts(stored.parts)
        else:
            self._id = self._prefix = b""
            self._members = stored
            self.count = len(stored)

    @property
    def is_small(self) -> bool:
        """Whether the members are in the key's own record."""
        return self._members is not None

    @property
    def stored_id(self) -> bytes:
        """The id of the member records, or empty if there are none."""
        return self._id

    # --- single members -----------------------------------------------------------------------------------------------

    def get(self, name: bytes) -> bytes | None:
        if self._members is not None:
            value = self._members.get(name)
            self._view.work.spend(1 + (len(name) + len(value or b"")) // _BYTES_PER_US)
            return value
        self._view.work.spend(1 + len(name) // _BYTES_PER_US)
        value = self._view.get(self._record_key(name))
        return value if value is None or len(name) <= NAME_BYTES_MAX else value[_value_offset(value) :]

    def put(self, name: bytes, value: bytes) -> bool:
        """Set a member, and return whether it is new."""
        self._view.work.spend(2 + len(name) // _BYTES_PER_US)
        self.is_changed = True
        members = self._members
        if members is not None:
            members[name] = value
            is_new = len(members) > self.count
        else:
            is_new = self._view.get(self._record_key(name)) is None
            self._put_record(name, value)
            if is_new and record_suffix(name) < self._low:
                self._low = record_suffix(name)
            if is_new and self._index is not None:
                self._index.record_change(record_suffix(name), 1)
        self.count += is_new
        return is_new

    def delete(self, name: bytes) -> bool:
        self._view.work.spend(2 + len(name) // _BYTES_PER_US)
        if self._members is not None:
            if self._members.pop(name, None) is None:
                return False
            self._deleted += 1
        elif self._view.get(self._record_key(name)) is None:
            return False
        else:
            self._view.delete(self._record_key(name))
            if self._index is not None:
                self._index.record_change(record_suffix(name), -1)
        self.count -= 1
        self.is_changed = True
        return True

    def _record_key(self, name: bytes) -> bytes:
        suffix = name if len(name) <= NAME_BYTES_MAX else record_suffix(name)
        return self._prefix + suffix if self._cuts is None else self._prefix + self._cuts.tag(suffix) + suffix

    # --- many members -------------------------------------------------------------------------------------------------

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all members, in insertion order if the table is small. Do not modify the table while iterating."""
        return self.scan() if self._members is None else self._meter(iter(self._members.items()))

    def scan(self, start: bytes = b"", end: bytes = b"", reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the members with names in `[start, end)`, in order. Do not modify the table while iterating.

        An empty `end` means no upper bound.
        """
        if self._members is not None:
            members = self._members
            work = self._view.work
            if self.count <= SMALL_MEMBERS_MAX:  # twice as fast, with the same result and counted work
                names = sorted(self._names())
                names = names[bisect_left(names, start) : bisect_left(names, end) if end else None]
                work.spend(len(names) // 2)
                if reverse:
                    names.reverse()
            else:
                names = [name for name in self._names() if name >= start and (not end or name < end)]
                names = work.sorted(names, reverse=reverse)
            return self._meter((name, members[name]) for name in names)
        offset = self._suffix_offset
        return (decode_member(key[offset:], value) for key, value in self._scan_records(start, end, reverse))

    def _names(self) -> Iterable[bytes]:
        """Return the names of the in-memory members, charging for a full pass over them."""
        assert self._members is not None
        self._view.work.spend(2 + self.count // _NAMES_PER_US + self._deleted // DICT_SLOTS_PER_US)
        return self._members if self.count <= _UNPACED_NAMES_MAX else paced(self._members, 1)

    def _meter(self, members: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Meter iteration over in-memory members. Above `SMALL_MEMBERS_MAX`, they are charged as records."""
        self._view.work.spend(self._deleted // DICT_SLOTS_PER_US)
        if self.count <= SMALL_MEMBERS_MAX:
            return map(self._charge_inline, members)
        self._view.spend(self.count // _NAMES_PER_STEP)
        return map(self._charge_as_record, members)

    def _charge_inline(self, member: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        self._view.work.spend(2 + (len(member[0]) + len(member[1])) // _BYTES_PER_US)
        return member

    def _charge_as_record(self, member: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        self._view.spend(1, len(member[0]) + len(member[1]))
        return member

    def _scan_records(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._scan_suffixes(record_suffix(start), record_suffix(end), reverse)

    def _scan_suffixes(self, first: bytes, last: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        if self._cuts is not None:
            return self._cuts.scan(max(first, self._low), last or LAST, reverse)
        prefix = self._prefix
        return self._view.scan(prefix + max(first, self._low), prefix + last if last else prefix_end(prefix), reverse)

    @property
    def _suffix_offset(self) -> int:
        """The offset of the suffix in the keys that `_scan_suffixes` yields."""
        return len(self._prefix) if self._cuts is None else 0

    def pop_first(self, count: int, end: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Remove and return the first `count` members whose names are below `end`."""
        members = list(islice(self.scan(end=end), count + 1))
        popped = members[:count]
        for name, _ in popped:
            self.delete(name)
        if popped:
            self._low = record_suffix(members[count][0] if len(members) > count else end or popped[-1][0])
        return popped

    def delete_consecutive(self, names: Sequence[bytes]) -> None:
        """Delete consecutive members. If they were the first, advance the lower bound, which costs one extra seek."""
        for name in names:
            self.delete(name)
        if self._members is None and record_suffix(names[0]) == self._low:
            self._low = record_suffix(next(self.scan(names[-1]), (names[-1], b""))[0])

    def choose(self, fraction: float, start: bytes = b"", end: bytes = b"") -> tuple[bytes, bytes]:
        """Return a random member from the non-empty range `[start, end)`. `fraction` is a random number in [0, 1)."""
        if self.count <= _UNIFORM_CHOICE_MAX:
            members = list(self.scan(start, end))
            return members[int(fraction * len(members))]
        first = next(self.scan(start, end))
        last = next(self.scan(start, end, reverse=True))
        self._view.work.spend(min(len(first[0]), len(last[0])) // 4)
        pos = 0
        while first[0][pos : pos + 1] == last[0][pos : pos + 1] and pos < len(first[0]):
            pos += 1
            pace(1)
        low, high = (
            int.from_bytes(name[pos : pos + _INTERPOLATED_BYTES].ljust(_INTERPOLATED_BYTES, b"\0"), "big")
            for name in (first[0], last[0])
        )
        pivot = first[0][:pos] + int(low + fraction * (high - low)).to_bytes(_INTERPOLATED_BYTES, "big")
        return next(self.scan(max(start, pivot), end), last)

    def choose_many(
        self, count: int, random: Callable[[], float], start: bytes = b"", end: bytes = b""
    ) -> list[tuple[bytes, bytes]]:
        """Return `count` distinct random members from the non-empty range `[start, end)`, or all if there are fewer.

        A negative `count` returns exactly `-count` members, and allows repeats. If `end` is the upper bound of the
        index, no name may precede `start`.

        `random` returns numbers in [0, 1). Raises `CommandError` if the sample could not fit in a result.
        """
        if count < -_SAMPLES_MAX:
            raise CommandError(f"ERR one command returns at most {_SAMPLES_MAX} random members")
        if self.count <= max(_UNIFORM_CHOICE_MAX, abs(count) * _READS_PER_CHOICE):
            members = list(self.scan(start, end))
            if count < 0:
                self._view.spend(-count // _SAMPLES_PER_STEP)
                sample = [members[int(random() * len(members))] for _ in paced(range(-count), 1)]
                self._view.work.spend(sum([len(name) for name, _ in sample]) // _BYTES_PER_US)  # callers copy them
                return sample
            for index in paced(range(min(count, len(members))), 1):
                other = index + int(random() * (len(members) - index))
                members[index], members[other] = members[other], members[index]
            return members[:count]
        if self._index is not None and end == self._index.end and abs(count) <= _RANK_SAMPLES_MAX:
            size = self.count_between(start, end)
            samples = [self._member_near_rank(int(random() * size)) for _ in range(abs(count))]
        else:
            samples = [self.choose(random(), start, end) for _ in range(abs(count))]
        if count <= 0:
            return samples
        # Replace duplicates with subsequent members. Drawing again could take long, because the choice is biased.
        distinct = dict(samples)
        successors = chain(self.scan(samples[-1][0], end), self.scan(start, end))
        while len(distinct) < count:
            distinct.update([next(successors)])
        return list(distinct.items())

    # --- ranks --------------------------------------------------------------------------------------------------------

    @property
    def has_index(self) -> bool:
        return self._index is not None

    def create_index(self, end: bytes, count: int, known_count: int, name_at: Callable[[int], bytes]) -> None:
        """Create the count index for a large table with `count` names before `end`.

        `name_at` maps each rank below `known_count` to its record key suffix. The rest is indexed incrementally.
        """
        self._index = CountIndex(self._view, self._prefix, new_index_header(end, count))
        if known_count:
            self._index.fill(known_count, name_at)

    def count_between(self, start: bytes, end: bytes) -> int:
        """Return the number of names in `[start, end)`. This takes linear time unless they are indexed."""
        if self._members is not None:
            return sum([start <= name < end for name in self._names()])
        if self._index is not None and end <= self._index.end:
            return self._index.count_between(record_suffix(start), record_suffix(end), self._scan_bucket)
        return sum(1 for _ in self._scan_records(start, end))

    def should_use_index(self, offset: int) -> bool:
        """Return whether an index lookup is faster than skipping `offset` members."""
        return self._index is not None and self._index.is_faster_than(offset)

    def slice_by_rank(self, start: int, stop: int, size: int) -> Iterator[tuple[bytes, bytes]] | None:
        """Return the members with a rank in `[start, stop)`, out of `size` indexed members.

        Return None if there is no index, or if scanning from the nearer end is faster.
        """
        distance_to_end = min(start, size - stop)
        if self._index is None or distance_to_end <= counts.BUCKET_SIZE:
            return None
        first, _, offset = self._index.seek(start)
        if offset >= distance_to_end:  # a bucket may be very large while the index is being built
            return None
        _, last, _ = self._index.seek(stop - 1)  # bound the scan, because scripts fetch the entire scanned range
        records = islice(self._scan_bucket(first, last), offset, offset + stop - start)
        return (decode_member(suffix, value) for suffix, value in records)

    def _member_near_rank(self, rank: int) -> tuple[bytes, bytes]:
        """Return the member at `rank`, or possibly another in the same bucket while the index is being built."""
        assert self._index is not None
        first, last, offset = self._index.seek(rank)
        offset %= 2 * counts.BUCKET_SIZE
        return decode_member(*next(islice(self._scan_bucket(first, last), offset, None)))

    def remove_from_index(self, start: int, stop: int) -> None:
        """Remove the ranks `[start, stop)` from the index. Call this before cutting them."""
        if self._index is not None:
            self._index.cut(start, stop)

    def _scan_bucket(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key suffix and value of each record in `[first, last)`."""
        if max(first, self._low) < last:
            offset = self._suffix_offset
            for key, value in self._scan_suffixes(first, last):
                yield key[offset:], value

    # --- removing ranges ----------------------------------------------------------------------------------------------

    @property
    def was_cut(self) -> bool:
        """Whether `cut` or `discard` was ever called, in which case stale linked records may exist."""
        return self._cuts is not None

    def should_cut(self, count: int) -> bool:
        """Return whether `count` members should be left to the sweep rather than deleted individually."""
        part_count = 0 if self._cuts is None else len(self._cuts.parts.starts)
        factor = min(1 + part_count // PARTS_SOFT_MAX, _EAGER_DELETE_FACTOR_MAX)
        return self._members is None and count > EAGER_DELETE_MAX * factor

    def collect_if_few(self, members: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]] | None:
        """Return the members as a list, or None as soon as they are too many or too large to delete individually."""
        batch = []
        size_bytes = 0
        for member in members:
            batch.append(member)
            size_bytes += len(member[0]) + len(member[1])
            is_large = size_bytes > _EAGER_DELETE_BYTES_MAX and len(batch) > SAFE_DELETE_COUNT and self._members is None
            if is_large or self.should_cut(len(batch)):
                return None
        return batch

    def remove(
        self, start: bytes, end: bytes, count: int, outer_range: tuple[bytes, bytes] | None = None, rank: int = 0
    ) -> None:
        """Remove the `count` members with names in `[start, end)`, either individually or with a cut.

        `outer_range` is passed to `cut`. An indexed table also needs the `rank` of the first member.
        """
        batch = None if self.should_cut(count) else self.collect_if_few(islice(self.scan(start, end), count))
        if batch is None:
            self.remove_from_index(rank, rank + count)
            self.cut(start, end, count, outer_range or (start, end))
        for name, _ in batch or ():
            self.delete(name)

    def cut(
        self,
        start: bytes,
        end: bytes,
        count: int,
        outer_range: tuple[bytes, bytes],
        linked: LinkKind = LinkKind.NOTHING,
        links: bytes = b"",
    ) -> None:
        """Remove the members with names in `[start, end)` from a large table in one step.

        `outer_range` is the widest range with the same members, and replaces the parts left by earlier cuts. See
        `discard` for the other arguments.
        """
        self.discard(start, end, count, linked, links)
        assert self._cuts is not None
        first, last = map(record_suffix, outer_range)
        self._cuts.retag(first, last)
        if first <= self._low < last:
            self._low = last

    def discard(
        self, start: bytes, end: bytes, count: int, linked: LinkKind = LinkKind.NOTHING, links: bytes = b""
    ) -> None:
        """Queue the `count` members with names in `[start, end)` of a large table for the sweep.

        They remain visible until then, so use `cut` instead unless the names will never be used again.

        With `linked`, the sweep also deletes each member's counterpart under the prefix `links`, which the caller must
        hide until then. Both are subtracted from the table's count immediately.
        """
        assert self._members is None
        self._cuts = self._cuts or self._load_cuts(None)
        self._cuts.discard(max(record_suffix(start), self._low), record_suffix(end), linked, links)
        self.count -= 2 * count if linked else count
        self.is_changed = True

    def delete_stale(self, name: bytes) -> None:
        """Delete a linked member that is awaiting the sweep, if it exists, without changing the count."""
        if self.delete(name):
            self.count += 1

    def tag(self, name: bytes) -> bytes:
        """Return a tag that is constant while the member exists, and changes when it is cut."""
        return b"" if self._cuts is None else self._cuts.tag(record_suffix(name))

    def _load_cuts(self, parts: Parts | None) -> Cuts:
        return Cuts(self._view, self._prefix, self._root + GARBAGE + self._id, parts)

    # --- saving -------------------------------------------------------------------------------------------------------

    def to_stored(
        self, split_budget: SplitBudget, index_end: bytes = b"", index_count: int = 0
    ) -> dict[bytes, bytes] | LargeTable:
        """Return the value to store in the key's record, first converting an oversized small table to a large one.

        With `index_end`, a large table gets a count index over the `index_count` names before it.
        """
        members = self._members
        if members is not None:
            if len(members) <= SMALL_MEMBERS_MAX and _size_bytes(members) <= SMALL_BYTES_MAX:
                return members
            self._view.spend(0, _size_bytes(members))  # in memory, many members may have shared one large value
            self._id = self._view.new_id()
            self._prefix = members_prefix(self._root, self._id)
            for name, value in members.items():
                self._put_record(name, value)
            self._members = None
            self._low = min(map(record_suffix, paced(members, 1)))
        if index_end and self._index is None:
            suffixes = self._view.work.sorted(
                record_suffix(name) for name in paced(members or (), 1) if name < index_end
            )
            self.create_index(index_end, index_count, len(suffixes), suffixes.__getitem__)
        if self._index is None and self._cuts is None:  # omit the optional fields
            return cast(LargeTable, (self._id, self.count, self._low))
        header = None if self._index is None else self._index.save(split_budget, self._scan_bucket)
        return LargeTable(
            self._id, self.count, self._low, header, None if self._cuts is None else self._cuts.to_stored()
        )

    def _put_record(self, name: bytes, value: bytes) -> None:
        if len(name) > NAME_BYTES_MAX:
            value = (len(name) - _TRUNCATED_BYTES).to_bytes(4, "big") + name[_TRUNCATED_BYTES:] + value
        if len(value) > VALUE_BYTES_MAX:
            raise RequestRefused("ERR a member is too long: its name and value may have 1 MiB")
        self._view.put(self._record_key(name), value)


def members_prefix(root: bytes, table_id: bytes) -> bytes:
    return root + b"*members/" + table_id


def record_suffix(name: bytes) -> bytes:
    """Return the record key suffix for a member name, which is truncated and hashed if it is too long."""
    if len(name) <= NAME_BYTES_MAX:
        return name
    return name[:_TRUNCATED_BYTES] + blake2b(name, digest_size=_HASH_BYTES).digest()


def decode_member(suffix: bytes, value: bytes) -> tuple[bytes, bytes]:
    """Return a member's full name and value, given its record key suffix and record value."""
    if len(suffix) <= NAME_BYTES_MAX:
        return suffix, value
    end = _value_offset(value)
    return suffix[:_TRUNCATED_BYTES] + value[4:end], value[end:]


def _value_offset(value: bytes) -> int:
    """Return the offset of the value in the record of a member with a truncated name."""
    return 4 + int.from_bytes(value[:4], "big")


def _size_bytes(members: Mapping[bytes, bytes]) -> int:
    return sum(map(len, members)) + sum(map(len, members.values()))
