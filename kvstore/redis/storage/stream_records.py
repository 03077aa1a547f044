"""The entries of a stream, and how all of a stream is stored.

| member | its name | its value |
|---|---|---|
| an entry | `e`, id | its fields and values, one after the other |
| a block of entries | `m`, its first id | how many entries it has (`stream_blocks.py`) |
| a group | `g`, name | `GroupState`: its number, the last id that it has delivered, and so on |
| a consumer | `c`, number of the group, name | `ConsumerState`: its number, and when it was last seen |
| a pending entry | `p`, number of the group, id | `Pending`: its consumer, and when and how often it was delivered |
| the same, by consumer | `o`, number of the consumer, id | nothing |

Ids have 16 bytes, and numbers have 6. `info` is a `StreamState`. Values are msgpack. The last three kinds of members
belong to `stream_groups.py`.

**Costs.** A queue deletes its oldest entries again and again. The storage keeps deleted records for a while, and a
search has to skip them. So each row of ids has a `Front`, and a search begins there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec import Struct, field
from msgspec.structs import astuple

from kvstore.protocol.model import RESULT_BYTES_MAX, prefix_end
from kvstore.redis.storage import stream_ids
from kvstore.redis.storage.cuts import Linked
from kvstore.redis.storage.database import Database, Key, Kind, decode_record
from kvstore.redis.storage.stream_ids import HIGHEST, LOWEST
from kvstore.redis.storage.table import Table

ENTRIES = b"e"
_NUMBER_BYTES = 6
# After this many deletions, the first id is looked up. This costs as much as to skip some tens of deleted records.
_GONE_MAX = 100
# The entries of one reply may take this many bytes. The rest of the reply is for the names of streams.
ENTRIES_BYTES_MAX = RESULT_BYTES_MAX - 64 * 1024

Entry = tuple[bytes, list[bytes]]
"""An id, and alternating fields and values."""

encode = msgspec.msgpack.Encoder().encode
_decode_fields = msgspec.msgpack.Decoder(list[bytes]).decode


class Front(Struct, array_like=True, gc=False):
    """How many ids a row has, and where they begin.

    - `low`: there is no id below it.
    - `gone`: how many ids may have been deleted from `low` on. 0: `low` is the first id.
    """

    count: int = 0
    low: bytes = LOWEST
    gone: int = 0


class Row:
    """Members whose names are a prefix and an id. `front` changes with them, and the caller stores it."""

    __slots__ = ("_prefix", "_table", "front")

    def __init__(self, table: Table, prefix: bytes, front: Front) -> None:
        self._table = table
        self._prefix = prefix
        self.front = front

    def get(self, entry_id: bytes) -> bytes | None:
        return self._table.get(self._prefix + entry_id)

    def put(self, entry_id: bytes, value: bytes) -> None:
        front = self.front
        if self._table.put(self._prefix + entry_id, value):
            if not front.count or entry_id <= front.low:
                front.low, front.gone = entry_id, 0
            front.count += 1

    def delete(self, entry_id: bytes) -> bool:
        """Delete a member. Returns False if there is none with this id."""
        if not self._table.delete(self._prefix + entry_id):
            return False
        front = self.front
        front.count -= 1
        if front.gone or entry_id == front.low:
            front.gone += 1
        return True

    def delete_first(self, entry_ids: list[bytes]) -> None:
        """Delete the first members. `entry_ids` are all their ids, in order."""
        for entry_id in entry_ids:
            self._table.delete(self._prefix + entry_id)
        if entry_ids:
            self.front.count -= len(entry_ids)
            self.front.low, self.front.gone = entry_ids[-1], 1

    def cut_first(self, count: int, last: bytes) -> None:
        """Remove the first `count` members, however many they are. `last` is the id of the last of them."""
        front, end = self.front, self._prefix + last + b"\0"
        self._table.remove(self._prefix + front.low, end, count, (self._prefix, end))
        front.count -= count
        front.low, front.gone = last, 1

    def discard(self, linked: Linked = Linked.NOTHING, links: bytes = b"") -> None:
        """Leave all members to the sweep, as `Table.discard` does. Nobody may use this prefix again."""
        if self.front.count:
            start = self._prefix + self.front.low
            self._table.discard(start, prefix_end(self._prefix), self.front.count, linked, links)

    def first(self) -> bytes:
        """Return the first id, or the lowest possible one if there is none."""
        front = self.front
        if not front.count:
            return LOWEST
        if front.gone:
            front.low, front.gone = next(self.scan())[0], 0
        return front.low

    def tidy(self, scan: Callable[[], Iterator[tuple[bytes, object]]] | None = None) -> None:
        """Let searches begin at the first id again, if many ids were deleted. Call this before `front` is stored.
        `scan` is for a row that has records which do not count."""
        if self.front.count and self.front.gone >= _GONE_MAX:
            self.front.low, self.front.gone = next((scan or self.scan)())[0], 0

    def scan(
        self, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the ids from `first` to `last` with their values, in order. Do not change the table meanwhile."""
        first = max(first, self.front.low)
        if not self.front.count or first > last:
            return iter(())
        prefix = self._prefix
        at = len(prefix)
        found = self._table.scan(prefix + first, prefix + last + b"\0", reverse)
        return ((name[at:], value) for name, value in found)


class Block(Struct, array_like=True, gc=False):
    """A run of `count` entries, from the id `first` on. See `stream_blocks.py`."""

    first: bytes
    count: int


class StreamState(Struct, array_like=True, gc=False):
    """The part of a stream that is in the key's own record.

    - `last_id`: the highest id so far. The next entry must have a higher one.
    - `deleted_id`: the highest id that XDEL has deleted.
    - `added`: how many entries were ever added.
    - `numbers`: how many numbers were given to groups and consumers. It also grows when a group is deleted.
    - `block`: the newest one. If there is none, the record ends before it.
    """

    entries: Front = field(default_factory=Front)
    last_id: bytes = LOWEST
    deleted_id: bytes = LOWEST
    added: int = 0
    numbers: int = 0
    block: Block | None = None


_decode_state = msgspec.msgpack.Decoder(StreamState).decode


class Stream:
    """A stream, while a command uses it. Call `save` after a change of `state` or of `entries`."""

    __slots__ = ("_db", "_key", "entries", "now_ms", "state", "table")

    def __init__(self, db: Database, key: Key) -> None:
        db.shared.view.work.spend(4)
        self._db = db
        self._key = key
        self.now_ms = db.now_ms
        self.table = key.table
        self.state = _decode_state(key.info) if key.info else StreamState()
        self.entries = Row(key.table, ENTRIES, self.state.entries)

    @classmethod
    def find(cls, db: Database, name: bytes) -> Stream | None:
        """Return the stream, or None. Raises `CommandError(WRONGTYPE)`."""
        key = db.find(name, Kind.STREAM)
        return None if key is None else cls(db, key)

    @classmethod
    def make(cls, db: Database, name: bytes) -> Stream:
        """Return the stream. If there is none, make an empty one. Raises `CommandError(WRONGTYPE)`."""
        return cls(db, db.make(name, Kind.STREAM))

    def save(self) -> None:
        self.entries.tidy()
        self._key.set_info(encode(self.state if self.state.block else astuple(self.state)[:-1]))

    def notify(self, event: str) -> None:
        """Publish what has happened to the stream."""
        self._db.notify("t", event, self._key.name)

    def new_number(self) -> bytes:
        """Return a number for a group or a consumer, as a part of names."""
        self.state.numbers += 1
        self.save()
        return self.state.numbers.to_bytes(_NUMBER_BYTES, "big")

    def get(self, entry_id: bytes) -> Entry | None:
        value = self.entries.get(entry_id)
        return None if value is None else self._entry(entry_id, value)

    def range(self, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False) -> Iterator[Entry]:
        """Yield the entries from the id `first` to `last`, in order. Do not change the stream meanwhile."""
        found = self.entries.scan(first, last, reverse=reverse)
        return (self._entry(entry_id, value) for entry_id, value in found)

    def _entry(self, entry_id: bytes, value: bytes) -> Entry:
        fields = _decode_fields(value)
        self._db.shared.view.work.spend(3 + len(fields))
        return entry_id, fields

    # --- how many entries were added before an id ---------------------------------------------------------------------

    def has_gap_after(self, entry_id: bytes) -> bool:
        """Return whether XDEL may have deleted entries from this id on, so that nobody can count them."""
        deleted_id, entries = self.state.deleted_id, self.entries
        if deleted_id == LOWEST or entry_id > deleted_id or not entries.front.count:
            return False
        return entries.first() <= deleted_id

    def position(self, entry_id: bytes) -> int:
        """Return how many entries were ever added up to this id, or -1 if this is not known."""
        state, count = self.state, self.entries.front.count
        if not state.added:
            return 0
        if entry_id == state.last_id or (not count and entry_id < state.last_id):
            return state.added
        if entry_id < state.last_id:
            first_id = self.entries.first()
            if state.deleted_id < first_id and entry_id <= first_id:
                return state.added - count + (entry_id == first_id)
        return -1


def shown(entry: Entry) -> list[object]:
    """Return an entry as clients see it."""
    return [stream_ids.written(entry[0]), entry[1]]


def reply_bytes(fields: Sequence[bytes]) -> int:
    """Return how many bytes of a reply an entry takes at most."""
    return 64 + sum(map(len, fields)) + 16 * len(fields)


def last_id_in(info: bytes) -> bytes:
    """Return the highest id so far of the stream with this `info`. No entry has a higher one."""
    return _decode_state(info).last_id if info else LOWEST


def is_entry_after(name: bytes, entry_id: bytes) -> bool:
    """Return whether a member of a stream is an entry with a higher id than this one."""
    return name.startswith(ENTRIES) and name[len(ENTRIES) :] > entry_id


def news_of(record: bytes) -> tuple[bytes, int] | None:
    """Return what differs if there is something new for clients that wait for a stream: an entry, or a group that is
    gone. `record` is that of a key. Returns None if the key is not a stream."""
    stored = decode_record(record)
    if stored.kind != Kind.STREAM:
        return None
    state = _decode_state(stored.info)
    return state.last_id, state.numbers
