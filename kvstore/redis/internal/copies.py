"""Commands with which the gateway copies records, to run scripts on them. Clients cannot send them.

| command | returns |
|---|---|
| `_RECORDS key …` | the time in ms, then for each key its record (or null) and its revision |
| `_MEMBERS key revision start end reverse count` | members of a large key, or null if it has another revision |
| `_MEMBERS_AT key revision place …` | the value (or null) of each of these members, or null as above |
| `_ENDS count key …` | ranges with up to `count` members at the ends of large lists and sorted sets |
| `_KEYS start count` | for each key of the database: its name, record and revision |
| `_CHANGES revision key …` | packed `Changes`, or null if the client may not read and write all keys |
| `_REVISIONS key …` | the revisions of the keys, for WATCH |

`start`, `end` and `place` are the ends of record keys. An empty `end` means: no upper bound.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import cast

from msgspec import Struct, msgpack

from kvstore.protocol.model import RESULT_BYTES_MAX, prefix_end
from kvstore.redis.arguments.registry import ALL_KEYS, NO_KEYS, Args, KeySpec, command
from kvstore.redis.protocol.numbers import integer
from kvstore.redis.protocol.reply import Reply, ReplyTooLarge
from kvstore.redis.storage import elements, scores
from kvstore.redis.storage.database import Database, Key, Kind, Stored, decode_record
from kvstore.redis.storage.table import Large, Table, members_of
from kvstore.redis.storage.view import View

# Nobody knows whether a script will need the members of `_ENDS`. So they may take only about a millisecond.
_ENDS_BYTES_MAX = 128 * 1024
_END_OVERHEAD_BYTES = 64  # of a member
_NAME_BYTES_PER_US = 32


class Raw(Struct, array_like=True, gc=False):
    """Records as they are stored. None: there is no such record. `revisions` leaves out those of members."""

    records: dict[bytes, bytes | None]
    revisions: dict[bytes, int]


class Changes(Struct, array_like=True, gc=False):
    """The records at `revision`. `cluster_id` and `version` are those of the cluster.

    - `checksums`: those of history (`Fingerprint`) at the revision that was named, and at `revision`.
    - `changed`: a packed `Raw` for each log entry after the revision that was named. None: the node cannot tell.
    - `asked`: a packed `Raw` with the keys that were named, and the settings.
    - `now_ms`, `leapt_ms`: those of `Shared`.
    - `late_ms`: how much later the real time may be. None: the time is not sure.
    """

    revision: int
    cluster_id: str
    version: int
    changed: list[bytes] | None
    asked: bytes
    now_ms: int
    leapt_ms: int
    late_ms: int | None
    checksums: tuple[int, int]


decode_raw = msgpack.Decoder(Raw).decode
decode_changes = msgpack.Decoder(Changes).decode


@command("_CHANGES", -2, KeySpec(2, -1))
def changes(db: Database, args: Args) -> Reply:
    read = db.shared.read_changes
    return None if read is None else read(integer(args[0]), [db.prefix + name for name in args[1:]])


@command("_RECORDS", -1, ALL_KEYS)
def records(db: Database, args: Args) -> Reply:
    found: list[Reply] = [db.now_ms]
    view, prefix = db.shared.view, db.prefix
    for name in args:
        record, stored = _stored(db, name)
        if stored is None or not stored.deadline_ms:  # a key without a deadline is as its record says
            found += (record, view.revision(prefix + name) if record else 0)
            continue
        is_there = db.find(name) is not None
        found += (db.record(name) if is_there else None, db.revision(name))
    return found


def _stored(db: Database, name: bytes) -> tuple[bytes, Stored] | tuple[None, None]:
    """Return the record of a key and its content, even if it has expired. This is faster than `Database.find`."""
    view = db.shared.view
    record = view.get(db.prefix + name)
    if record is None:
        view.work.spend(2 + len(name) // _NAME_BYTES_PER_US)
        return None, None
    stored = decode_record(record)
    view.work.spend(4 + len(name) // _NAME_BYTES_PER_US + (len(stored.body) // 4 if type(stored.body) is dict else 0))
    return record, stored


@command("_MEMBERS", 7)
def members(db: Database, args: Args) -> Reply:
    name, revision, start, end, reverse, count = args
    key = _key_at(db, name, int(revision))
    # Without an id, the prefix would be that of the members of all keys.
    if key is None or not key.table.stored_id:
        return None
    prefix = members_of(db.shared.root, key.table.stored_id)
    found = db.shared.view.scan(prefix + start, prefix + end if end else prefix_end(prefix), reverse == b"1")
    page: list[Reply] = []
    for record_key, value in islice(found, int(count)):
        page += (record_key[len(prefix) :], value)
    return page


@command("_MEMBERS_AT", -4)
def members_at(db: Database, args: Args) -> Reply:
    key = _key_at(db, args[0], int(args[1]))
    if key is None or not key.table.stored_id:
        return None
    prefix, view = members_of(db.shared.root, key.table.stored_id), db.shared.view
    values, size_bytes = [], 0
    for place in args[2:]:
        values.append(value := view.get(prefix + place))
        size_bytes += len(value or b"")
        if size_bytes > RESULT_BYTES_MAX:
            raise ReplyTooLarge
    return values


@command("_ENDS", -3, KeySpec(2, -1))
def ends(db: Database, args: Args) -> Reply:
    """Return a list for each range: its start and its end, then the key and the value of each record in it."""
    count, noted = int(args[0]), _NotedScans(db.shared.view)
    for name in args[1:]:
        _, stored = _stored(db, name)
        if stored is None or not isinstance(stored.body, Large) or stored.kind not in (Kind.LIST, Kind.SORTED_SET):
            continue
        if stored.deadline_ms and db.find(name) is None:
            continue
        key = Key(name, stored.kind, Table(cast(View, noted), db.shared.root, stored.body))
        key.info = stored.info
        # Queues take the lowest scores.
        for reverse in (False, True) if key.kind == Kind.LIST and key.table.count > count else (False,):
            for _ in islice(outermost(key, reverse), count):
                pass
    return noted.ranges


def outermost(key: Key, reverse: bool) -> Iterator[bytes]:
    """Yield the elements of a list, or the members of a sorted set, from one end on. Other types have none."""
    if key.kind == Kind.LIST:
        return (element for _, element in elements.scan(key, reverse=reverse))
    if key.kind == Kind.SORTED_SET and not reverse:
        return (member for member, _ in scores.scan(key))
    return iter(())


class _NotedScans:
    """The part of a `View` that the scan of a table needs. It notes the records, and finds no more if it has enough."""

    def __init__(self, view: View) -> None:
        self._view = view
        self.work, self.get, self.spend = view.work, view.get, view.spend
        self._room_bytes = _ENDS_BYTES_MAX
        self.ranges: list[list[bytes]] = []

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self._room_bytes -= len(start) + len(end) + 16 * _END_OVERHEAD_BYTES
        if self._room_bytes < 0:
            return
        noted = [end, end] if reverse else [start, start]
        self.ranges.append(noted)
        for key, value in self._view.scan(start, end, reverse):
            self._room_bytes -= len(key) + len(value) + _END_OVERHEAD_BYTES
            if self._room_bytes < 0:
                return
            noted += (key, value)
            noted[:2] = (key, end) if reverse else (start, key + b"\0")
            yield key, value
        noted[:2] = start, end


def _key_at(db: Database, name: bytes, revision: int) -> Key | None:
    """Return the key if it has this revision. Otherwise its members may differ from those that the gateway has."""
    return db.find(name) if db.revision(name) == revision else None


@command("_KEYS", 3, NO_KEYS)
def keys(db: Database, args: Args) -> Reply:
    page: list[Reply] = []
    for key in islice(db.scan(args[0]), int(args[1])):
        page += (key.name, db.record(key.name), db.shared.view.revision(db.prefix + key.name))
    return page


@command("_REVISIONS", -2, ALL_KEYS)
def revisions(db: Database, args: Args) -> Reply:
    return [db.revision(name) for name in args]
