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
from kvstore.redis.storage.counts import Allowance, Counts, Top, new_top
from kvstore.redis.storage.cuts import GARBAGE, LAST, PARTS_FEW, Cuts, Linked, Parts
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
_CUT_BYTES = NAME_BYTES_MAX + 1 - _HASH_BYTES
# Up to this many members or bytes are deleted individually, which takes a few milliseconds. Larger ranges are cut. The
# threshold rises with the number of parts, because each cut in the middle of a table enlarges the key's record.
DELETED_MAX, _DELETED_BYTES_MAX, _DELETED_FACTOR_MAX = 500, 1024 * 1024, 10
ALWAYS_FEW = 16
"""One request can always delete this many members, whatever their size."""
# Up to this size, a random member is chosen uniformly from a full scan, which takes a millisecond. In a larger table,
# the choice is biased towards names that follow a wide gap.
_CHOSEN_FROM_MAX = 1000
_CHOSEN_BYTES = 6  # how many bytes of a name fit in the precision of a double
# Choosing one member of a large table costs about as much as scanning this many.
_READ_PER_CHOICE = 10
# The largest sample that is chosen by rank, because each rank lookup scans part of a bucket.
_RANKED_MAX = 100
# A larger sample cannot fit in a result, because even an empty member takes six bytes.
_REPEATED_MAX = RESULT_BYTES_MAX // 6
# See `View.spend` for steps.
_REPEATED_PER_STEP, _SEARCHED_PER_STEP = 8, 256
# Bytes copied, hashed or parsed, and names compared, per microsecond of counted work (`View.work`).
_BYTES_PER_US, _SEARCHED_PER_US = 128, 8
_SEARCHED_AT_ONCE = 32_768
PASSED_PER_US = 512
"""Iterating over a dict also visits the slots of its deleted entries."""


class Large(Struct, array_like=True, frozen=True, gc=False):
    """What the key's record stores for a table whose members have their own records.

    - `low`: a lower bound on the member records, which lets scans avoid the tombstones at the head of a queue.
    - `counts`: the header of the count index (`counts.py`), if there is one.
    - `parts`: set once the table has been cut (`cuts.py`).
    """

    id: bytes
    count: int
    low: bytes = b""
    counts: Top | None = None
    parts: Parts | None = None


class Table:
    """An ordered map of `count` members. Any put or deletion sets `is_changed`."""

    __slots__ = (
        "_counts",
        "_cuts",
        "_deleted",
        "_id",
        "_low",
        "_members",
        "_prefix",
        "_root",
        "_view",
        "count",
        "is_changed",
    )

    def __init__(self, view: View, root: bytes, stored: dict[bytes, bytes] | Large) -> None:
        """Load a table. If `stored` is a dict, it is modified in place."""
        self._view = view
        self._root = root
        self.is_changed = False
        self._members: dict[bytes, bytes] | None = None
        self._low = b""
        self._deleted = 0  # the number of deletions from `_members`
        self._counts: Counts | None = None
        self._cuts: Cuts | None = None
        if isinstance(stored, Large):
            self._id, self.count, self._low = stored.id, stored.count, stored.low
            self._prefix = members_of(root, stored.id)
            if stored.counts is not None:
                self._counts = Counts(view, self._prefix, stored.counts)
            if stored.parts is not None:
                self._cuts = self._cuts_of(stored.parts)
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
        """Return the value of a member, or None."""
        if self._members is not None:
            value = self._members.get(name)
            self._view.work.spend(1 + (len(name) + len(value or b"")) // _BYTES_PER_US)
            return value
        self._view.work.spend(1 + len(name) // _BYTES_PER_US)
        value = self._view.get(self._key(name))
        return value if value is None or len(name) <= NAME_BYTES_MAX else value[_rest_bytes(value) :]

    def put(self, name: bytes, value: bytes) -> bool:
        """Set a member, and return whether it is new."""
        self._view.work.spend(2 + len(name) // _BYTES_PER_US)
        self.is_changed = True
        members = self._members
        if members is not None:
            members[name] = value
            is_new = len(members) > self.count
        else:
            is_new = self._view.get(self._key(name)) is None
            self._put_record(name, value)
            if is_new and place_of(name) < self._low:
                self._low = place_of(name)
            if is_new and self._counts is not None:
                self._counts.note(place_of(name), 1)
        self.count += is_new
        return is_new

    def delete(self, name: bytes) -> bool:
        """Delete a member, and return whether it existed."""
        self._view.work.spend(2 + len(name) // _BYTES_PER_US)
        if self._members is not None:
            if self._members.pop(name, None) is None:
                return False
            self._deleted += 1
        elif self._view.get(self._key(name)) is None:
            return False
        else:
            self._view.delete(self._key(name))
            if self._counts is not None:
                self._counts.note(place_of(name), -1)
        self.count -= 1
        self.is_changed = True
        return True

    def _key(self, name: bytes) -> bytes:
        place = name if len(name) <= NAME_BYTES_MAX else place_of(name)
        return self._prefix + place if self._cuts is None else self._prefix + self._cuts.tag(place) + place

    # --- many members -------------------------------------------------------------------------------------------------

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all members. Do not modify the table while iterating.

        As in Redis, a small table preserves insertion order.
        """
        return self.scan() if self._members is None else self._counted(iter(self._members.items()))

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
            return self._counted((name, members[name]) for name in names)
        at = self._place_at
        return (member_of(key[at:], value) for key, value in self._records(start, end, reverse))

    def _names(self) -> Iterable[bytes]:
        """Return the names of the in-memory members, charging for a full pass over them."""
        assert self._members is not None
        self._view.work.spend(2 + self.count // _SEARCHED_PER_US + self._deleted // PASSED_PER_US)
        return self._members if self.count <= _SEARCHED_AT_ONCE else paced(self._members, 1)

    def _counted(self, members: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Meter iteration over in-memory members. Above `SMALL_MEMBERS_MAX`, they are charged as records."""
        self._view.work.spend(self._deleted // PASSED_PER_US)
        if self.count <= SMALL_MEMBERS_MAX:
            return map(self._spend_on, members)
        self._view.spend(self.count // _SEARCHED_PER_STEP)
        return map(self._count_one, members)

    def _spend_on(self, member: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        self._view.work.spend(2 + (len(member[0]) + len(member[1])) // _BYTES_PER_US)
        return member

    def _count_one(self, member: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
        self._view.spend(1, len(member[0]) + len(member[1]))
        return member

    def _records(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records of a large table for names in `[start, end)`."""
        return self._placed(place_of(start), place_of(end), reverse)

    def _placed(self, first: bytes, last: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records of a large table for record key suffixes in `[first, last)`."""
        if self._cuts is not None:
            return self._cuts.scan(max(first, self._low), last or LAST, reverse)
        prefix = self._prefix
        return self._view.scan(prefix + max(first, self._low), prefix + last if last else prefix_end(prefix), reverse)

    @property
    def _place_at(self) -> int:
        """The offset of the suffix in the keys that `_scan_suffixes` yields."""
        return len(self._prefix) if self._cuts is None else 0

    def take_first(self, count: int, end: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Remove and return the first `count` members whose names are below `end`."""
        found = list(islice(self.scan(end=end), count + 1))
        taken = found[:count]
        for name, _ in taken:
            self.delete(name)
        if taken:
            self._low = place_of(found[count][0] if len(found) > count else end or taken[-1][0])
        return taken

    def delete_run(self, names: Sequence[bytes]) -> None:
        """Delete consecutive members. If they were the first, advance the lower bound, which costs one extra seek."""
        for name in names:
            self.delete(name)
        if self._members is None and place_of(names[0]) == self._low:
            self._low = place_of(next(self.scan(names[-1]), (names[-1], b""))[0])

    def choose(self, chance: float, start: bytes = b"", end: bytes = b"") -> tuple[bytes, bytes]:
        """Return a random member from the non-empty range `[start, end)`. `fraction` is a random number in [0, 1)."""
        if self.count <= _CHOSEN_FROM_MAX:
            members = list(self.scan(start, end))
            return members[int(chance * len(members))]
        first, last = next(self.scan(start, end)), next(self.scan(start, end, reverse=True))
        self._view.work.spend(min(len(first[0]), len(last[0])) // 4)
        at = 0
        while first[0][at : at + 1] == last[0][at : at + 1] and at < len(first[0]):
            at += 1
            pace(1)
        low, high = (
            int.from_bytes(name[at : at + _CHOSEN_BYTES].ljust(_CHOSEN_BYTES, b"\0"), "big")
            for name in (first[0], last[0])
        )
        middle = first[0][:at] + int(low + chance * (high - low)).to_bytes(_CHOSEN_BYTES, "big")
        return next(self.scan(max(start, middle), end), last)

    def choose_many(
        self, count: int, random: Callable[[], float], start: bytes = b"", end: bytes = b""
    ) -> list[tuple[bytes, bytes]]:
        """Return `count` distinct random members from the non-empty range `[start, end)`, or all if there are fewer.

        A negative `count` returns exactly `-count` members, and allows repeats. If `end` is the upper bound of the
        index, no name may precede `start`.

        `random` returns numbers in [0, 1). Raises `CommandError` if the sample could not fit in a result.
        """
        if count < -_REPEATED_MAX:
            raise CommandError(f"ERR one command returns at most {_REPEATED_MAX} random members")
        if self.count <= max(_CHOSEN_FROM_MAX, abs(count) * _READ_PER_CHOICE):
            members = list(self.scan(start, end))
            if count < 0:
                self._view.spend(-count // _REPEATED_PER_STEP)
                repeated = [members[int(random() * len(members))] for _ in paced(range(-count), 1)]
                self._view.work.spend(sum([len(name) for name, _ in repeated]) // _BYTES_PER_US)  # callers copy them
                return repeated
            for at in paced(range(min(count, len(members))), 1):
                other = at + int(random() * (len(members) - at))
                members[at], members[other] = members[other], members[at]
            return members[:count]
        if self._counts is not None and end == self._counts.end and abs(count) <= _RANKED_MAX:
            size = self.count_between(start, end)
            chosen = [self._near_rank(int(random() * size)) for _ in range(abs(count))]
        else:
            chosen = [self.choose(random(), start, end) for _ in range(abs(count))]
        if count <= 0:
            return chosen
        # Replace duplicates with subsequent members. Drawing again could take long, because the choice is biased.
        different = dict(chosen)
        following = chain(self.scan(chosen[-1][0], end), self.scan(start, end))
        while len(different) < count:
            different.update([next(following)])
        return list(different.items())

    # --- ranks --------------------------------------------------------------------------------------------------------

    @property
    def has_counts(self) -> bool:
        return self._counts is not None

    def begin_counts(self, end: bytes, count: int, known: int, name_at: Callable[[int], bytes]) -> None:
        """Create the count index for a large table with `count` names before `end`.

        `name_at` maps each rank below `known_count` to its record key suffix. The rest is indexed incrementally.
        """
        self._counts = Counts(self._view, self._prefix, new_top(end, count))
        if known:
            self._counts.fill(known, name_at)

    def count_between(self, start: bytes, end: bytes) -> int:
        """Return the number of names in `[start, end)`. This takes linear time unless they are indexed."""
        if self._members is not None:
            return sum([start <= name < end for name in self._names()])
        if self._counts is not None and end <= self._counts.end:
            return self._counts.count_between(place_of(start), place_of(end), self._bucket)
        return sum(1 for _ in self._records(start, end))

    def is_far(self, skipped: int) -> bool:
        """Return whether an index lookup is faster than skipping `offset` members."""
        return self._counts is not None and self._counts.is_faster_than(skipped)

    def ranked(self, start: int, stop: int, size: int) -> Iterator[tuple[bytes, bytes]] | None:
        """Return the members with a rank in `[start, stop)`, out of `size` indexed members.

        Return None if there is no index, or if scanning from the nearer end is faster.
        """
        nearer = min(start, size - stop)
        if self._counts is None or nearer <= counts.BUCKET_NAMES:
            return None
        first, _, skipped = self._counts.seek(start)
        if skipped >= nearer:  # a bucket may be very large while the index is being built
            return None
        _, last, _ = self._counts.seek(stop - 1)  # bound the scan, because scripts fetch the entire scanned range
        found = islice(self._bucket(first, last), skipped, skipped + stop - start)
        return (member_of(place, value) for place, value in found)

    def _near_rank(self, rank: int) -> tuple[bytes, bytes]:
        """Return the member at `rank`, or possibly another in the same bucket while the index is being built."""
        assert self._counts is not None
        first, last, skipped = self._counts.seek(rank)
        skipped %= 2 * counts.BUCKET_NAMES
        return member_of(*next(islice(self._bucket(first, last), skipped, None)))

    def uncount(self, start: int, stop: int) -> None:
        """Remove the ranks `[start, stop)` from the index. Call this before cutting them."""
        if self._counts is not None:
            self._counts.cut(start, stop)

    def _bucket(self, first: bytes, last: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key suffix and value of each record in `[first, last)`."""
        if max(first, self._low) < last:
            at = self._place_at
            for key, value in self._placed(first, last):
                yield key[at:], value

    # --- removing ranges ----------------------------------------------------------------------------------------------

    @property
    def was_cut(self) -> bool:
        """Whether `cut` or `discard` was ever called, in which case stale linked records may exist."""
        return self._cuts is not None

    def are_many(self, count: int) -> bool:
        """Return whether `count` members should be left to the sweep rather than deleted individually."""
        parts = 0 if self._cuts is None else len(self._cuts.parts.starts)
        return self._members is None and count > DELETED_MAX * min(1 + parts // PARTS_FEW, _DELETED_FACTOR_MAX)

    def few(self, members: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]] | None:
        """Return the members as a list, or None as soon as they are too many or too large to delete individually."""
        found, size_bytes = [], 0
        for member in members:
            found.append(member)
            size_bytes += len(member[0]) + len(member[1])
            is_large = size_bytes > _DELETED_BYTES_MAX and len(found) > ALWAYS_FEW and self._members is None
            if is_large or self.are_many(len(found)):
                return None
        return found

    def remove(
        self, start: bytes, end: bytes, count: int, around: tuple[bytes, bytes] | None = None, rank: int = 0
    ) -> None:
        """Remove the `count` members with names in `[start, end)`, either individually or with a cut.

        `outer_range` is passed to `cut`. An indexed table also needs the `rank` of the first member.
        """
        run = None if self.are_many(count) else self.few(islice(self.scan(start, end), count))
        if run is None:
            self.uncount(rank, rank + count)
            self.cut(start, end, count, around or (start, end))
        for name, _ in run or ():
            self.delete(name)

    def cut(
        self,
        start: bytes,
        end: bytes,
        count: int,
        around: tuple[bytes, bytes],
        linked: Linked = Linked.NOTHING,
        links: bytes = b"",
    ) -> None:
        """Remove the members with names in `[start, end)` from a large table in one step.

        `outer_range` is the widest range with the same members, and replaces the parts left by earlier cuts. See
        `discard` for the other arguments.
        """
        self.discard(start, end, count, linked, links)
        assert self._cuts is not None
        first, last = map(place_of, around)
        self._cuts.renew(first, last)
        if first <= self._low < last:
            self._low = last

    def discard(
        self, start: bytes, end: bytes, count: int, linked: Linked = Linked.NOTHING, links: bytes = b""
    ) -> None:
        """Queue the `count` members with names in `[start, end)` of a large table for the sweep.

        They remain visible until then, so use `cut` instead unless the names will never be used again.

        With `linked`, the sweep also deletes each member's counterpart under the prefix `links`, which the caller must
        hide until then. Both are subtracted from the table's count immediately.
        """
        assert self._members is None
        self._cuts = self._cuts or self._cuts_of(None)
        self._cuts.discard(max(place_of(start), self._low), place_of(end), linked, links)
        self.count -= 2 * count if linked else count
        self.is_changed = True

    def drop(self, name: bytes) -> None:
        """Delete a linked member that is awaiting the sweep, if it exists, without changing the count."""
        if self.delete(name):
            self.count += 1

    def tag(self, name: bytes) -> bytes:
        """Return a tag that is constant while the member exists, and changes when it is cut."""
        return b"" if self._cuts is None else self._cuts.tag(place_of(name))

    def _cuts_of(self, parts: Parts | None) -> Cuts:
        return Cuts(self._view, self._prefix, self._root + GARBAGE + self._id, parts)

    # --- saving -------------------------------------------------------------------------------------------------------

    def stored(self, allowance: Allowance, counted_end: bytes = b"", counted: int = 0) -> dict[bytes, bytes] | Large:
        """Return the value to store in the key's record, first converting an oversized small table to a large one.

        With `index_end`, a large table gets a count index over the `index_count` names before it.
        """
        members = self._members
        if members is not None:
            if len(members) <= SMALL_MEMBERS_MAX and _size_bytes(members) <= SMALL_BYTES_MAX:
                return members
            self._view.spend(0, _size_bytes(members))  # in memory, many members may have shared one large value
            self._id = self._view.new_id()
            self._prefix = members_of(self._root, self._id)
            for name, value in members.items():
                self._put_record(name, value)
            self._members = None
            self._low = min(map(place_of, paced(members, 1)))
        if counted_end and self._counts is None:
            places = self._view.work.sorted(place_of(name) for name in paced(members or (), 1) if name < counted_end)
            self.begin_counts(counted_end, counted, len(places), places.__getitem__)
        if self._counts is None and self._cuts is None:  # omit the optional fields
            return cast(Large, (self._id, self.count, self._low))
        top = None if self._counts is None else self._counts.save(allowance, self._bucket)
        return Large(self._id, self.count, self._low, top, None if self._cuts is None else self._cuts.stored())

    def _put_record(self, name: bytes, value: bytes) -> None:
        if len(name) > NAME_BYTES_MAX:
            value = (len(name) - _CUT_BYTES).to_bytes(4, "big") + name[_CUT_BYTES:] + value
        if len(value) > VALUE_BYTES_MAX:
            raise RequestRefused("ERR a member is too long: its name and value may have 1 MiB")
        self._view.put(self._key(name), value)


def members_of(root: bytes, table_id: bytes) -> bytes:
    """Return the common key prefix of a table's member records."""
    return root + b"*members/" + table_id


def place_of(name: bytes) -> bytes:
    """Return the record key suffix for a member name, which is truncated and hashed if it is too long."""
    if len(name) <= NAME_BYTES_MAX:
        return name
    return name[:_CUT_BYTES] + blake2b(name, digest_size=_HASH_BYTES).digest()


def member_of(place: bytes, value: bytes) -> tuple[bytes, bytes]:
    """Return a member's full name and value, given its record key suffix and record value."""
    if len(place) <= NAME_BYTES_MAX:
        return place, value
    end = _rest_bytes(value)
    return place[:_CUT_BYTES] + value[4:end], value[end:]


def _rest_bytes(value: bytes) -> int:
    """Return the offset of the value in the record of a member with a truncated name."""
    return 4 + int.from_bytes(value[:4], "big")


def _size_bytes(members: Mapping[bytes, bytes]) -> int:
    return sum(map(len, members)) + sum(map(len, members.values()))
