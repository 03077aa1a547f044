"""Access to the keys of a Redis database during one request.

Commands obtain a `Key` from `find`, `get_or_create` or `replace`, and modify it or its table. `finish_command` runs
after each command. `save` writes the modified keys only at the end of the request or before keys are listed or counted,
so several changes to a key usually cost a single write.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from itertools import islice
from typing import Annotated, TypeVar, cast

import msgspec
from msgspec import Struct

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import INT64_MAX, VALUE_BYTES_MAX, prefix_end
from kvstore.redis.protocol.errors import CommandError, wrong_type
from kvstore.redis.storage.counts import SplitBudget
from kvstore.redis.storage.cuts import GARBAGE
from kvstore.redis.storage.decoding import build_decoder
from kvstore.redis.storage.table import SMALL_BYTES_MAX, SMALL_MEMBERS_MAX, LargeTable, Table
from kvstore.redis.storage.view import TimeNotCommitted, View
from kvstore.work import paced

T = TypeVar("T")

# Leave room in the record key for the root, the database and the expiry index's timestamp.
KEY_NAME_BYTES_MAX = KEY_BYTES_MAX - 300
# Leave room in the record for the key's type and times.
STRING_BYTES_MAX = VALUE_BYTES_MAX - 64
# Charge for strings of at least this size, because a short command such as SETRANGE can create a large one. Smaller
# strings add up to at most about 50 MiB per log entry.
_CHARGED_BYTES_MIN = 512
# Most commands copy the string that they use, which is charged both in steps (`View.spend`) and in microseconds.
_COPIED_BYTES_PER_STEP = 128 * 1024
_COPIED_BYTES_PER_US = 4096
# A request retains its key names and messages in memory. Charging for them limits that to about 50 MiB.
_RETAINED_BYTES_PER_US = 32
_PACED_KEYS_MIN = 256
# The cost of decoding a small table's members just to list its key. A string is covered by the cost of the scan.
_LISTED_BYTES_PER_US = 512
# The size limit for one deletion batch. It is small enough for one request to delete a batch from every database.
_BATCH_BYTES = 1024 * 1024
# The maximum encoding overhead of a message, excluding its channel and payload.
_MESSAGE_OVERHEAD_BYTES = 16
REDIS_ROOT = b"redis/"
"""The prefix of all records that a gateway uses."""
# Records under the root that do not belong to a database.
EXPIRY = b"*expiry/"
MESSAGES = b"*messages"
SETTINGS = b"*settings"


class Kind(IntEnum):
    """The type of a key. The values are stored and must not change."""

    STRING = 1
    HASH = 2
    LIST = 3
    SET = 4
    SORTED_SET = 5
    STREAM = 6


_STRING = Kind.STRING.value  # enum members are slow to look up and encode in Python 3.11
# Keys of other types are deleted when their last member is removed.
_KINDS_ALLOWED_EMPTY = frozenset({Kind.STRING.value, Kind.STREAM.value})


class KeyRecord(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The stored form of a key.

    - `body`: the string value, or the members.
    - `deadline_ms`: when the key expires, in Redis time (`redis/node/time.py`), or 0 for never.
    - `looked_at_ms`: the time of the key's expiry index entry, or 0 if it has none. Never later than the deadline.
    - `info`: type-specific metadata.
    - `leapt_ms`: `SharedState.leapt_ms` when the deadline was written, so that later leaps can shift it. None if the
      time was certain and the deadline is fixed. Omitted if 0.
    """

    kind: int
    body: bytes | dict[bytes, bytes] | LargeTable
    deadline_ms: int = 0
    looked_at_ms: int = 0
    info: bytes = b""
    leapt_ms: int | None = 0


class _ListedRecord(KeyRecord, frozen=True):
    """Rejects a forged table with more members than can be stored inline, which would cost more than is charged."""

    body: bytes | Annotated[dict[bytes, bytes], msgspec.Meta(max_length=SMALL_MEMBERS_MAX)] | LargeTable


class _RecordHead(Struct, array_like=True, gc=False):
    """The part of a `KeyRecord` that must be valid for its key to be listed or watched, before cluster version 15."""

    kind: int
    body: msgspec.Raw
    deadline_ms: int = 0


_decode_head = build_decoder(_ListedRecord, _RecordHead)
_encode = msgspec.msgpack.Encoder().encode
decode_record = build_decoder(KeyRecord)
_EVENTS_SETTING = "notify-keyspace-events"
_decode_settings = msgspec.msgpack.Decoder(dict[str, str]).decode


_NO_TABLE = Table(cast(View, None), b"", {})  # an empty placeholder for string keys


class Key:
    """A key of any type. Strings use `value`, and all other types use `table`."""

    __slots__ = (
        "charged_bytes",
        "deadline_ms",
        "info",
        "is_changed",
        "is_deadline_fixed",
        "is_new",
        "is_stored",
        "kind",
        "looked_at_ms",
        "name",
        "stored_deadline_ms",
        "table",
        "value",
    )

    def __init__(self, name: bytes, kind: int, body: bytes | Table) -> None:
        self.name = name
        self.kind = kind
        self.value = body if isinstance(body, bytes) else b""
        self.charged_bytes = len(self.value)  # how much of the value has been charged to the request
        self.table: Table = body if isinstance(body, Table) else _NO_TABLE
        self.deadline_ms = 0
        self.stored_deadline_ms = 0  # the deadline when the key was loaded
        self.is_deadline_fixed = False  # time leaps do not shift the stored deadline
        self.looked_at_ms = 0
        self.info = b""
        self.is_stored = False  # the key has a record
        self.is_changed = False
        self.is_new = False  # the key was created, and its `new` event has not been published yet

    def set_value(self, value: bytes) -> None:
        if len(value) > STRING_BYTES_MAX:
            raise value_too_long()
        self.value = value
        self.is_changed = True

    def set_info(self, info: bytes) -> None:
        self.info = info
        self.is_changed = True

    def expire_at(self, deadline_ms: int) -> None:
        """Set the expiry time, or clear it with 0."""
        self.deadline_ms = deadline_ms
        self.is_changed = True


INDEXED_KINDS: dict[int, Callable[[Key], tuple[bytes, int]]] = {}
"""The types whose tables get a count index, registered by their own modules. Each function returns the upper bound and
the number of the names to index. An empty bound means that the key needs no new index."""


class SharedState:
    """The state shared by all databases in a request.

    - `now_ms`: the Redis time (`redis/node/time.py`) for all commands in the request.
    - `ttl_base_ms`: the time from which TTLs count. It can be later than `now_ms`, for example in a slow script.
    - `committed_ms`: the latest time that every node is guaranteed to reach. In `apply`, it equals `now_ms`.
    - `is_time_logged`: whether `now_ms` comes from an entry logged after the request arrived, so TIME may return it.
    - `is_time_certain`: false if real time may be much later than `now_ms`.
    - `leapt_ms`: how far the clock has jumped in total after periods of uncertainty (`redis/node/time.py`).
    - `writes`: false for a read-only request.
    - `seed`: the random seed, which advances after each write command.
    - `messages`: the (channel, payload) pairs published so far.
    - `split_budget`: how much the request may still read to maintain count indexes.
    - `count_keys`: returns the number of keys in a database without a scan. None if counts are unavailable.
    - `read_changes`: implements `_CHANGES`, given a revision and record keys. None if that is not allowed.
    - `relative_deadlines`: the deadlines that were computed from TTLs.
    - `selected`: the database for the next command.
    """

    __slots__ = (
        "_databases",
        "_events",
        "_rng",
        "committed_ms",
        "count_keys",
        "is_time_certain",
        "is_time_logged",
        "leapt_ms",
        "messages",
        "now_ms",
        "read_changes",
        "relative_deadlines",
        "root",
        "seed",
        "selected",
        "split_budget",
        "ttl_base_ms",
        "view",
        "writes",
    )

    def __init__(self, view: View, root: bytes, now_ms: int, committed_ms: int, seed: int, *, writes: bool) -> None:
        self.view = view
        self.root = root
        self.now_ms = self.ttl_base_ms = now_ms
        self.committed_ms = committed_ms
        self.is_time_logged = writes
        self.is_time_certain = False
        self.leapt_ms = 0
        self.writes = writes
        self.seed = seed
        self.count_keys: Callable[[int], int] | None = None
        self.read_changes: Callable[[int, list[bytes]], bytes] | None = None
        self.relative_deadlines: list[int] = []
        self._rng: random.Random | None = None
        self._events: str | None = None
        self.split_budget = SplitBudget()
        self.messages: list[tuple[bytes, bytes]] = []
        self.selected = Database(self, 0)
        self._databases = {0: self.selected}

    def database(self, number: int) -> Database:
        if number not in self._databases:
            self._databases[number] = Database(self, number)
        return self._databases[number]

    def random(self) -> float:
        """Return a random number in [0, 1). The sequence is the same on all replicas and in the gateway."""
        if self._rng is None:
            self._rng = random.Random(self.seed)  # noqa: S311  # not for secrets
        return self._rng.random()

    def advance_seed(self) -> None:
        self.seed += 1
        self._rng = None

    def rewind_random(self) -> None:
        """Rewind the random sequence to its state after the last write command."""
        self._rng = None

    @property
    def events(self) -> str:
        """The `notify-keyspace-events` flags, which select the events to publish."""
        if self._events is None:
            record = self.view.get(self.root + SETTINGS)
            self._events = "" if record is None else _decode_settings(record).get(_EVENTS_SETTING, "")
        return self._events

    def set_events(self, flags: str) -> None:
        self.view.put(self.root + SETTINGS, _encode({_EVENTS_SETTING: flags}))
        self._events = flags

    def take_batch(self, items: Iterable[T], limit: int, size_of: Callable[[T], int]) -> tuple[list[T], bool]:
        """Return the next batch of items to delete, and whether more may remain.

        The batch is limited by size as well as count. Otherwise large items would exceed the budget on every attempt.
        """
        batch = []
        size_bytes = 0
        for item in islice(items, limit):
            batch.append(item)
            if (size_bytes := size_bytes + size_of(item)) > _BATCH_BYTES:
                return batch, True
        return batch, len(batch) == limit

    def publish(self, channel: bytes, payload: bytes) -> None:
        """Queue a message, to be published when the request commits."""
        self.view.work.spend(3 + (len(channel) + len(payload)) // _RETAINED_BYTES_PER_US)
        self.messages.append((channel, payload))

    def extend_ttls(self, time_ms: int) -> None:
        for database in self._databases.values() if self.relative_deadlines and time_ms else ():
            database.extend_ttls(time_ms)

    def close(self) -> None:
        """Break the reference cycles with the databases, so that their keys are freed without garbage collection."""
        self._databases.clear()
        del self.selected

    def save(self) -> None:
        for database in self._databases.values():
            database.save()
        if self.messages:
            for number, part in enumerate(_split_messages(self.messages)):
                self.view.put(self.root + MESSAGES + (b"/%d" % number if number else b""), _encode(part))


def _split_messages(messages: list[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Split messages into groups that each fit in a record, unless a single message is too large."""
    part: list[tuple[bytes, bytes]] = []
    part_bytes = 0
    for message in paced(messages, 1):
        size_bytes = len(message[0]) + len(message[1]) + _MESSAGE_OVERHEAD_BYTES
        if part and part_bytes + size_bytes > VALUE_BYTES_MAX:
            yield part
            part = []
            part_bytes = 0
        part.append(message)
        part_bytes += size_bytes
    yield part


class Database:
    __slots__ = ("_keys", "_used", "_work", "now_ms", "number", "prefix", "shared")

    def __init__(self, shared: SharedState, number: int) -> None:
        self.shared = shared
        self._work = shared.view.work
        self.number = number
        self.now_ms = shared.now_ms
        self.prefix = shared.root + b"%d/" % number
        self._keys: dict[bytes, Key | None] = {}
        self._used: list[Key] = []  # the keys accessed by the current command

    def find(self, name: bytes, kind: int = 0) -> Key | None:
        """Return the key, or None. Raises `CommandError(WRONGTYPE)` if `kind` is given and does not match."""
        self._work.spend(2 + len(name) // _RETAINED_BYTES_PER_US)
        if name in self._keys:
            key = self._keys[name]
        else:
            record = self.shared.view.get(self.prefix + name)
            key = self._keys[name] = None if record is None else self._decode_key(name, record)
        if key is None:
            return None
        if key.deadline_ms and key.deadline_ms <= self.now_ms:
            if key.deadline_ms > self.shared.committed_ms:
                raise TimeNotCommitted
            if self.shared.writes:
                self.remove(key)
                self.notify("x", "expired", name)
            return None
        if kind and key.kind != kind:
            raise wrong_type()
        self._used.append(key)
        return key

    def revision(self, name: bytes) -> int:
        """Return the revision at which the key was last changed before this request, or 0 if there is no such key."""
        return 0 if self.find(name) is None else self.shared.view.revision(self.prefix + name)

    def get_or_create(self, name: bytes, kind: int) -> Key:
        """Return the key, creating it if necessary. A new key is stored only once it has a value or member."""
        return self.find(name, kind) or self._create_key(name, kind, None)

    def replace(self, name: bytes, kind: int) -> Key:
        old = self.find(name)
        if old is not None:
            self.remove(old)
        return self._create_key(name, kind, old)

    def set_string(self, name: bytes, value: bytes, deadline_ms: int = 0) -> None:
        """Set the key to a string, whatever its previous type."""
        key = self.find(name)
        if key is None or key.kind != _STRING:
            if len(value) > STRING_BYTES_MAX:  # check before deleting the old key
                raise value_too_long()
            if key is not None:
                self.remove(key)
            key = self._create_key(name, _STRING, key)
        key.set_value(value)
        key.deadline_ms = deadline_ms

    @contextmanager
    def hide_keys(self, keys: Sequence[Key]) -> Iterator[None]:
        self._keys.update(dict.fromkeys([key.name for key in keys]))
        try:
            yield
        finally:
            self._keys.update({key.name: key for key in keys})

    def remove(self, key: Key) -> None:
        """Delete a key. A large key's member records are swept later by `expiry.py`."""
        view = self.shared.view
        table_id = key.table.stored_id if key.kind != _STRING else b""
        if table_id:
            view.put(self.shared.root + GARBAGE + table_id, b"")
        self._unlink(key)

    def rename(self, key: Key, name: bytes) -> None:
        """Rename a key without moving its members. The new name must be unused."""
        assert len(name) <= KEY_NAME_BYTES_MAX, "the new key name is too long; the caller should have checked it"
        self._unlink(key)
        key.name = name
        key.is_changed = key.is_new = True
        self._keys[name] = key
        self._notify_if_new(name)

    def _create_key(self, name: bytes, kind: int, old: Key | None) -> Key:
        """Create a key. `old` is the deleted key that it replaces, if any."""
        if len(name) > KEY_NAME_BYTES_MAX:
            raise key_too_long()
        body = b"" if kind == _STRING else Table(self.shared.view, self.shared.root, {})
        key = self._keys[name] = Key(name, kind, body)
        key.is_new = old is None
        self._used.append(key)
        return key

    def _decode_key(self, name: bytes, record: bytes) -> Key:
        stored = decode_record(record)
        body = stored.body
        self._work.spend(3 + len(body) // 4 if isinstance(body, dict) else 3)
        key = Key(name, stored.kind, body if isinstance(body, bytes) else self._load_table(body))
        key.deadline_ms, key.looked_at_ms, key.info = stored.deadline_ms, stored.looked_at_ms, stored.info
        if stored.deadline_ms:
            key.deadline_ms = key.stored_deadline_ms = effective_deadline(stored, self.shared.leapt_ms)
            key.is_deadline_fixed = stored.leapt_ms is None
        key.is_stored = True
        return key

    def _load_table(self, stored: dict[bytes, bytes] | LargeTable) -> Table:
        return Table(self.shared.view, self.shared.root, stored)

    def _unlink(self, key: Key) -> None:
        """Delete a key's own record and expiry index entry, but not its members."""
        if key.is_stored:
            self.shared.view.delete(self.prefix + key.name)
            key.is_stored = False
        self._schedule_expiry_check(key, 0)
        self._keys[key.name] = None

    def check_expiry(self, name: bytes) -> None:
        """Delete the key if it has expired, or schedule its next expiry check."""
        key = self.find(name)
        if key is not None:
            self._schedule_expiry_check(key, key.deadline_ms)
            key.is_changed = True

    def record(self, name: bytes) -> bytes | None:
        """Return a key's stored record, with any time leaps already applied to its deadline."""
        record = self.shared.view.get(self.prefix + name)
        if record is None or not self.shared.leapt_ms:
            return record
        stored = decode_record(record)  # not charged: `find` paid for one decode, and the reply is charged by size
        deadline_ms = effective_deadline(stored, self.shared.leapt_ms)
        if deadline_ms == stored.deadline_ms:
            return record
        return _encode(msgspec.structs.replace(stored, deadline_ms=deadline_ms, leapt_ms=None))

    def scan(self, start: bytes = b"") -> Iterator[Key]:
        """Yield the unexpired keys from `start` onwards, in order. Do not modify the database while iterating."""
        self.save()
        prefix = self.prefix
        now_ms = self.now_ms
        for record_key, record in self.shared.view.scan(prefix + start, prefix_end(prefix)):
            key = self._decode_key(record_key[len(prefix) :], record)
            if not key.deadline_ms or key.deadline_ms > now_ms:
                yield key
            elif key.deadline_ms > self.shared.committed_ms:
                raise TimeNotCommitted

    def names(self, start: bytes) -> Iterator[bytes]:
        """Yield only the names of the keys that `scan` would yield, which is faster."""
        self.save()
        prefix = self.prefix
        now_ms = self.now_ms
        spend = self._work.spend
        for record_key, record in self.shared.view.scan(prefix + start, prefix_end(prefix)):
            spend(1 + min(len(record), SMALL_BYTES_MAX) // _LISTED_BYTES_PER_US)
            name = record_key[len(prefix) :]
            if 0 < _decode_head(record).deadline_ms <= now_ms:
                deadline_ms = self._decode_key(name, record).deadline_ms  # a time leap may have postponed it
                if self.shared.committed_ms < deadline_ms <= now_ms:
                    raise TimeNotCommitted
                if deadline_ms <= now_ms:
                    continue
            yield name

    def finish_command(self) -> None:
        """Delete the keys that the command left empty, and charge for the large strings that it used."""
        for key in self._used if len(self._used) < _PACED_KEYS_MIN else paced(self._used, 1):
            if (size_bytes := len(key.value)) >= _CHARGED_BYTES_MIN:
                self._work.spend(size_bytes // _COPIED_BYTES_PER_US)
                self.shared.view.spend(size_bytes // _COPIED_BYTES_PER_STEP, max(0, size_bytes - key.charged_bytes))
                key.charged_bytes = size_bytes
            if not key.table.count and key.kind not in _KINDS_ALLOWED_EMPTY and self._keys.get(key.name) is key:
                existed = key.is_stored or key.table.is_changed
                self.remove(key)
                if existed:
                    self.notify("g", "del", key.name)
        self._used.clear()

    def extend_ttls(self, time_ms: int) -> None:
        """Extend the TTLs that this request has set in this database by `time_ms`."""
        relative_ids = set(map(id, self.shared.relative_deadlines))  # by identity, since an older deadline may be equal
        for key in self._keys.values():
            if key is not None and id(key.deadline_ms) in relative_ids:
                key.expire_at(min(INT64_MAX, key.deadline_ms + time_ms))

    def save(self) -> None:
        for key in self._keys.values():
            if key is None or not (key.is_changed or key.table.is_changed):
                self._work.spend(1)
                continue
            self._work.spend(4)
            # An expiry check may be early but never late. Extending a TTL, as sessions do constantly, therefore needs
            # no new expiry index entry.
            if not key.deadline_ms:
                if key.looked_at_ms:
                    self._schedule_expiry_check(key, 0)
            elif not key.looked_at_ms or key.deadline_ms < key.looked_at_ms:
                self._schedule_expiry_check(key, key.deadline_ms)
            body = key.value if key.kind == _STRING else self._save_table(key)
            stored: tuple[object, ...] = (key.kind, body, key.deadline_ms, key.looked_at_ms, key.info)  # a `KeyRecord`
            if key.deadline_ms:
                if key.is_deadline_fixed if key.deadline_ms == key.stored_deadline_ms else self.shared.is_time_certain:
                    stored += (None,)
                elif self.shared.leapt_ms:
                    stored += (self.shared.leapt_ms,)
            self.shared.view.put(self.prefix + key.name, _encode(stored))
            key.is_stored = True
            key.is_changed = key.table.is_changed = False

    def _save_table(self, key: Key) -> dict[bytes, bytes] | LargeTable:
        table = key.table
        shared = self.shared
        if key.kind in INDEXED_KINDS:
            return table.to_stored(shared.split_budget, *INDEXED_KINDS[key.kind](key))
        return table.to_stored(shared.split_budget)

    def _schedule_expiry_check(self, key: Key, time_ms: int) -> None:
        """Move the key's expiry index entry to `time_ms`, or remove it if that is 0."""
        view = self.shared.view
        if key.looked_at_ms and key.looked_at_ms != time_ms:
            view.delete(self._expiry_index_key(key))
        if time_ms and key.looked_at_ms != time_ms:
            key.looked_at_ms = time_ms
            view.put(self._expiry_index_key(key), b"")
        key.looked_at_ms = time_ms

    def _expiry_index_key(self, key: Key) -> bytes:
        return self.shared.root + EXPIRY + b"%b%d/%b" % (key.looked_at_ms.to_bytes(8, "big"), self.number, key.name)

    def notify(self, event_class: str, event: str, name: bytes) -> None:
        """Publish a keyspace event, if its class is enabled.

        The classes are the same as in Redis: `g` generic, `$` string, `l` list, `s` set, `h` hash, `z` sorted set, `t`
        stream, `x` expired, `n` new.
        """
        events = self.shared.events
        if not events or self.number < 0:  # the upload database is hidden from clients
            return
        self._notify_if_new(name)
        if event_class in events or ("A" in events and event_class not in "mn"):
            if "K" in events:
                self.shared.publish(b"__keyspace@%d__:%b" % (self.number, name), event.encode())
            if "E" in events:
                self.shared.publish(b"__keyevent@%d__:%b" % (self.number, event.encode()), name)

    def _notify_if_new(self, name: bytes) -> None:
        """Publish the `new` event for a newly created key, which must precede its other events."""
        key = self._keys.get(name) if "n" in self.shared.events else None
        if key is not None and key.is_new:
            key.is_new = False
            self.notify("n", "new", name)


def effective_deadline(stored: KeyRecord, leapt_ms: int) -> int:
    """Return a record's deadline in ms, shifted by the leaps since it was written. `leapt_ms` is the current total."""
    if not stored.deadline_ms or stored.leapt_ms is None or leapt_ms <= stored.leapt_ms:
        return stored.deadline_ms
    return min(INT64_MAX, stored.deadline_ms + leapt_ms - stored.leapt_ms)


def earliest_deadline(record: bytes) -> int:
    """Return the deadline of an encoded record in ms, ignoring leaps, or 0 if it never expires."""
    return _decode_head(record).deadline_ms


def key_too_long() -> CommandError:
    return CommandError(f"ERR a key may have {KEY_NAME_BYTES_MAX} bytes")


def value_too_long() -> CommandError:
    return CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
