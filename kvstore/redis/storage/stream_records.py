"""Storage for streams.

| member | name | value |
|---|---|---|
| an entry | `e`, id | alternating fields and values |
| a block of entries | `m`, first id | its entry count (`stream_blocks.py`) |
| a group | `g`, name | `GroupState`: its number, its last delivered id, and so on |
| a consumer | `c`, group number, name | `ConsumerState`: its number, and when it was last seen |
| a pending entry | `p`, group number, id | `Pending`: its consumer, delivery time and delivery count |
| the same, by consumer | `o`, consumer number, id | empty |

Ids are 16 bytes long, and numbers 6. `info` is a `StreamState`. Structured values use msgpack. `stream_groups.py`
manages groups, consumers and pending entries.

**Costs.** A queue keeps deleting its oldest entries, which leaves tombstones for scans to skip. To avoid them, each
`IdMap` tracks a lower bound at which its scans start.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec import Struct, field
from msgspec.structs import astuple

from kvstore.protocol.model import RESULT_BYTES_MAX, prefix_end
from kvstore.redis.storage import stream_ids
from kvstore.redis.storage.cuts import LinkKind
from kvstore.redis.storage.database import Database, Key, Kind, decode_record
from kvstore.redis.storage.decoding import build_decoder
from kvstore.redis.storage.stream_ids import HIGHEST, LOWEST
from kvstore.redis.storage.table import Table

ENTRIES = b"e"
_NUMBER_BYTES = 6
# Refresh the lower bound after this many deletions. That costs about as much as skipping a few dozen tombstones.
_TOMBSTONES_MAX = 100
# The size limit for the entries in one reply, which leaves room for the stream names.
ENTRIES_BYTES_MAX = RESULT_BYTES_MAX - 64 * 1024

Entry = tuple[bytes, list[bytes]]
"""An id, and alternating fields and values."""

encode = msgspec.msgpack.Encoder().encode
_decode_fields = msgspec.msgpack.Decoder(list[bytes]).decode


class IdMapState(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The size and lower bound of an `IdMap`.

    - `low`: a lower bound on its ids.
    - `gone`: an estimate of the tombstones between `low` and the first id. If 0, `low` is exactly the first id.
    """

    count: int = 0
    low: bytes = LOWEST
    gone: int = 0


class IdMap:
    """An ordered map of ids to values, stored under a prefix in a table. The caller must persist `state`."""

    __slots__ = ("_prefix", "_table", "state")

    def __init__(self, table: Table, prefix: bytes, state: IdMapState) -> None:
        self._table = table
        self._prefix = prefix
        self.state = state

    def get(self, entry_id: bytes) -> bytes | None:
        return self._table.get(self._prefix + entry_id)

    def put(self, entry_id: bytes, value: bytes) -> None:
        state = self.state
        if self._table.put(self._prefix + entry_id, value):
            if not state.count or entry_id <= state.low:
                state.low = entry_id
                state.gone = 0
            state.count += 1

    def delete(self, entry_id: bytes) -> bool:
        if not self._table.delete(self._prefix + entry_id):
            return False
        state = self.state
        state.count -= 1
        if state.gone or entry_id == state.low:
            state.gone += 1
        return True

    def delete_first(self, entry_ids: list[bytes]) -> None:
        """Delete the first members, given all their ids in order."""
        for entry_id in entry_ids:
            self._table.delete(self._prefix + entry_id)
        if entry_ids:
            self.state.count -= len(entry_ids)
            self.state.low = entry_ids[-1]
            self.state.gone = 1

    def cut_first(self, count: int, last: bytes) -> None:
        """Remove the first `count` members, which may be arbitrarily many. `last` is the highest id among them."""
        state = self.state
        end = self._prefix + last + b"\0"
        self._table.remove(self._prefix + state.low, end, count, (self._prefix, end))
        state.count -= count
        state.low = last
        state.gone = 1

    def discard(self, linked: LinkKind = LinkKind.NOTHING, links: bytes = b"") -> None:
        """Leave all members to the sweep, as `Table.discard` does. The prefix must never be reused."""
        if self.state.count:
            start = self._prefix + self.state.low
            self._table.discard(start, prefix_end(self._prefix), self.state.count, linked, links)

    def first(self) -> bytes:
        state = self.state
        if not state.count:
            return LOWEST
        if state.gone:
            state.low = next(self.scan())[0]
            state.gone = 0
        return state.low

    def refresh_lower_bound(self, scan: Callable[[], Iterator[tuple[bytes, object]]] | None = None) -> None:
        """Advance the lower bound to the first id after many deletions. Call this before storing `state`.

        Pass `scan` if the map contains records that must be skipped.
        """
        if self.state.count and self.state.gone >= _TOMBSTONES_MAX:
            self.state.low = next((scan or self.scan)())[0]
            self.state.gone = 0

    def scan(
        self, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield (id, value) from `first` to `last`, in order. Do not modify the table while iterating."""
        first = max(first, self.state.low)
        if not self.state.count or first > last:
            return iter(())
        prefix = self._prefix
        prefix_length = len(prefix)
        members = self._table.scan(prefix + first, prefix + last + b"\0", reverse)
        return ((name[prefix_length:], value) for name, value in members)


class Block(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A run of `count` entries that starts at the id `first`. See `stream_blocks.py`."""

    first: bytes
    count: int


class StreamState(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The part of a stream that is stored in the key's own record.

    - `last_id`: the last id that XADD generated or XSETID set, which the next entry's id must exceed.
    - `deleted_id`: the highest id that XDEL has deleted.
    - `added`: how many entries were ever added.
    - `numbers`: the counter for group and consumer numbers. Deleting a group also increments it.
    - `block`: the newest block. Omitted from the record if None.
    """

    entries: IdMapState = field(default_factory=IdMapState)
    last_id: bytes = LOWEST
    deleted_id: bytes = LOWEST
    added: int = 0
    numbers: int = 0
    block: Block | None = None


_decode_state = build_decoder(StreamState)


class Stream:
    """A stream loaded for one command. Call `save` after modifying `state` or `entries`."""

    __slots__ = ("_db", "_key", "entries", "now_ms", "state", "table")

    def __init__(self, db: Database, key: Key) -> None:
        db.shared.view.work.spend(4)
        self._db = db
        self._key = key
        self.now_ms = db.now_ms
        self.table = key.table
        self.state = _decode_state(key.info) if key.info else StreamState()
        self.entries = IdMap(key.table, ENTRIES, self.state.entries)

    @classmethod
    def find(cls, db: Database, name: bytes) -> Stream | None:
        key = db.find(name, Kind.STREAM)
        return None if key is None else cls(db, key)

    @classmethod
    def get_or_create(cls, db: Database, name: bytes) -> Stream:
        return cls(db, db.get_or_create(name, Kind.STREAM))

    def save(self) -> None:
        self.entries.refresh_lower_bound()
        self._key.set_info(encode(self.state if self.state.block else astuple(self.state)[:-1]))

    def notify(self, event: str) -> None:
        self._db.notify("t", event, self._key.name)

    def new_number(self) -> bytes:
        """Allocate a group or consumer number, encoded for use in member names."""
        self.state.numbers += 1
        self.save()
        return self.state.numbers.to_bytes(_NUMBER_BYTES, "big")

    def get(self, entry_id: bytes) -> Entry | None:
        value = self.entries.get(entry_id)
        return None if value is None else self._decode_entry(entry_id, value)

    def range(self, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False) -> Iterator[Entry]:
        """Yield the entries from `first` to `last`, in order. Do not modify the stream while iterating."""
        members = self.entries.scan(first, last, reverse=reverse)
        return (self._decode_entry(entry_id, value) for entry_id, value in members)

    def _decode_entry(self, entry_id: bytes, value: bytes) -> Entry:
        fields = _decode_fields(value)
        self._db.shared.view.work.spend(3 + len(fields))
        return entry_id, fields

    def has_gap_after(self, entry_id: bytes) -> bool:
        """Return whether XDEL may have deleted entries at or after this id, which makes their count unknown."""
        deleted_id = self.state.deleted_id
        entries = self.entries
        if deleted_id == LOWEST or entry_id > deleted_id or not entries.state.count:
            return False
        return entries.first() <= deleted_id

    def position(self, entry_id: bytes) -> int:
        """Return how many entries were ever added up to this id, or -1 if this is not known."""
        state = self.state
        count = self.entries.state.count
        if not state.added:
            return 0
        if entry_id == state.last_id or (not count and entry_id < state.last_id):
            return state.added
        if entry_id < state.last_id:
            first_id = self.entries.first()
            if state.deleted_id < first_id and entry_id <= first_id:
                return state.added - count + (entry_id == first_id)
        return -1


def format_entry(entry: Entry) -> list[object]:
    return [stream_ids.to_text(entry[0]), entry[1]]


def reply_bytes(fields: Sequence[bytes]) -> int:
    """Return an upper bound on the size of an entry in a reply."""
    return 64 + sum(map(len, fields)) + 16 * len(fields)


def decode_last_id(info: bytes) -> bytes:
    return _decode_state(info).last_id if info else LOWEST


def is_entry_after(name: bytes, entry_id: bytes) -> bool:
    return name.startswith(ENTRIES) and name[len(ENTRIES) :] > entry_id


def wakeup_token(record: bytes) -> tuple[bytes, int] | None:
    """Return a value that changes when clients blocked on a stream should wake: on a new entry or a deleted group.

    Return None if the key record is not a stream.
    """
    stored = decode_record(record)
    if stored.kind != Kind.STREAM:
        return None
    state = _decode_state(stored.info)
    return state.last_id, state.numbers
