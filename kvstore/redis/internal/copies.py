"""Internal commands that fetch raw records, so that the gateway can run scripts on a local copy.

| command | returns |
|---|---|
| `_RECORDS key …` | the time in ms, then each key's record (or null) and revision |
| `_MEMBERS key revision start end reverse count` | members of a large key, or null if its revision differs |
| `_MEMBERS_AT key revision suffix …` | each member's value (or null), or null if the revision differs |
| `_ENDS count key …` | ranges of up to `count` members at the ends of large lists and sorted sets |
| `_KEYS start count` | the name, record and revision of each key in the database |
| `_CHANGES revision key …` | packed `Changes`, or null unless the client may read and write all keys |
| `_REVISIONS key …` | the keys' revisions, for WATCH |

`start`, `end` and `suffix` are record key suffixes. An empty `end` means no upper bound.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import cast

from msgspec import Struct, msgpack

from kvstore.protocol.model import RESULT_BYTES_MAX, prefix_end
from kvstore.redis.arguments.registry import ALL_KEYS, NO_KEYS, Args, KeySpec, command
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import Reply, ReplyTooLarge
from kvstore.redis.storage import elements, scores
from kvstore.redis.storage.database import Database, Key, KeyRecord, Kind, decode_record
from kvstore.redis.storage.decoding import decode_int
from kvstore.redis.storage.table import LargeTable, Table, members_prefix
from kvstore.redis.storage.view import View

# `_ENDS` is a speculative prefetch, so limit it to about a millisecond of work.
_ENDS_BYTES_MAX = 128 * 1024
_MEMBER_OVERHEAD_BYTES = 64
_NAME_BYTES_PER_US = 32


class RawRecords(Struct, array_like=True, gc=False):
    """Records in their stored form, with None for a missing record. `revisions` omits member records."""

    records: dict[bytes, bytes | None]
    revisions: dict[bytes, int]


class Changes(Struct, array_like=True, gc=False):
    """The reply to `_CHANGES`, as of `revision`. `version` is the cluster version.

    - `changed`: a packed `RawRecords` for each log entry after the requested revision, or None if unavailable.
    - `asked`: a packed `RawRecords` with the requested keys and the settings.
    - `now_ms`, `leapt_ms`: as in `SharedState`.
    - `late_ms`: how far real time may be ahead of `now_ms`, or None if the time is uncertain.
    - `checksums`: the history checksums (`Fingerprint`) at the requested revision and at `revision`.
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


decode_raw = msgpack.Decoder(RawRecords).decode
decode_changes = msgpack.Decoder(Changes).decode


@command("_CHANGES", -2, KeySpec(2, -1))
def changes(db: Database, args: Args) -> Reply:
    read = db.shared.read_changes
    return None if read is None else read(parse_int(args[0]), [db.prefix + name for name in args[1:]])


@command("_RECORDS", -1, ALL_KEYS)
def records(db: Database, args: Args) -> Reply:
    reply: list[Reply] = [db.now_ms]
    view = db.shared.view
    prefix = db.prefix
    for name in args:
        record, stored = _load_record(db, name)
        if stored is None or not stored.deadline_ms:  # no expiry check is needed
            reply += (record, view.revision(prefix + name) if record else 0)
            continue
        exists = db.find(name) is not None
        reply += (db.record(name) if exists else None, db.revision(name))
    return reply


def _load_record(db: Database, name: bytes) -> tuple[bytes, KeyRecord] | tuple[None, None]:
    """Return a key's raw and decoded record, even if it has expired. This is faster than `Database.find`."""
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
    key = _key_at(db, name, decode_int(revision))
    # Without an id, the prefix would match the members of every key.
    if key is None or not key.table.stored_id:
        return None
    prefix = members_prefix(db.shared.root, key.table.stored_id)
    member_records = db.shared.view.scan(prefix + start, prefix + end if end else prefix_end(prefix), reverse == b"1")
    page: list[Reply] = []
    for record_key, value in islice(member_records, decode_int(count)):
        page += (record_key[len(prefix) :], value)
    return page


@command("_MEMBERS_AT", -4)
def members_at(db: Database, args: Args) -> Reply:
    key = _key_at(db, args[0], decode_int(args[1]))
    if key is None or not key.table.stored_id:
        return None
    prefix = members_prefix(db.shared.root, key.table.stored_id)
    view = db.shared.view
    values = []
    size_bytes = 0
    for suffix in args[2:]:
        values.append(value := view.get(prefix + suffix))
        size_bytes += len(value or b"")
        if size_bytes > RESULT_BYTES_MAX:
            raise ReplyTooLarge
    return values


@command("_ENDS", -3, KeySpec(2, -1))
def ends(db: Database, args: Args) -> Reply:
    """Return one flat list per range: its start and end, followed by the key and value of each record."""
    count = decode_int(args[0])
    recorder = _RecordingView(db.shared.view)
    for name in args[1:]:
        _, stored = _load_record(db, name)
        if stored is None or not isinstance(stored.body, LargeTable) or stored.kind not in (Kind.LIST, Kind.SORTED_SET):
            continue
        if stored.deadline_ms and db.find(name) is None:
            continue
        key = Key(name, stored.kind, Table(cast(View, recorder), db.shared.root, stored.body))
        key.info = stored.info
        # Only the low end of a sorted set is prefetched, because queues pop from there.
        for reverse in (False, True) if key.kind == Kind.LIST and key.table.count > count else (False,):
            for _ in islice(iter_from_end(key, reverse), count):
                pass
    return recorder.ranges


def iter_from_end(key: Key, reverse: bool) -> Iterator[bytes]:
    """Iterate over a list from either end, or over a sorted set from its low end. Yield nothing otherwise."""
    if key.kind == Kind.LIST:
        return (element for _, element in elements.scan(key, reverse=reverse))
    if key.kind == Kind.SORTED_SET and not reverse:
        return (member for member, _ in scores.scan(key))
    return iter(())


class _RecordingView:
    """A minimal `View` that records what table scans read, and ends them at `_ENDS_BYTES_MAX`."""

    def __init__(self, view: View) -> None:
        self._view = view
        self.work = view.work
        self.get = view.get
        self.spend = view.spend
        self._remaining_bytes = _ENDS_BYTES_MAX
        self.ranges: list[list[bytes]] = []

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self._remaining_bytes -= len(start) + len(end) + 16 * _MEMBER_OVERHEAD_BYTES
        if self._remaining_bytes < 0:
            return
        scanned_range = [end, end] if reverse else [start, start]
        self.ranges.append(scanned_range)
        for key, value in self._view.scan(start, end, reverse):
            self._remaining_bytes -= len(key) + len(value) + _MEMBER_OVERHEAD_BYTES
            if self._remaining_bytes < 0:
                return
            scanned_range += (key, value)
            scanned_range[:2] = (key, end) if reverse else (start, key + b"\0")
            yield key, value
        scanned_range[:2] = start, end


def _key_at(db: Database, name: bytes, revision: int) -> Key | None:
    """Return the key if it is still at `revision`, so that its members are consistent with the gateway's copy."""
    return db.find(name) if db.revision(name) == revision else None


@command("_KEYS", 3, NO_KEYS)
def keys(db: Database, args: Args) -> Reply:
    page: list[Reply] = []
    for key in islice(db.scan(args[0]), decode_int(args[1])):
        page += (key.name, db.record(key.name), db.shared.view.revision(db.prefix + key.name))
    return page


@command("_REVISIONS", -2, ALL_KEYS)
def revisions(db: Database, args: Args) -> Reply:
    return [db.revision(name) for name in args]
