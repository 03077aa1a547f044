"""One database of a root, while the commands of a request use it.

Commands get a `Key` from `find`, `make` or `replace`, and change it by its methods and those of its table. `settle`
ends each command, and `save` ends the request: it writes the changed keys. So a key that several commands change is
written once.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import IntEnum
from itertools import islice
from typing import TypeVar, cast

import msgspec
from msgspec import Struct

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import INT64_MAX, VALUE_BYTES_MAX, prefix_end
from kvstore.redis.protocol.errors import CommandError, wrong_type
from kvstore.redis.storage.counts import Allowance
from kvstore.redis.storage.cuts import GARBAGE
from kvstore.redis.storage.table import SMALL_BYTES_MAX, Large, Table
from kvstore.redis.storage.view import TimeNotCommitted, View
from kvstore.work import paced

T = TypeVar("T")

# The rest of a record's key is for the root and the database, and for the time in the expiry index.
KEY_NAME_BYTES_MAX = KEY_BYTES_MAX - 300
# The rest of a record is for the type of the key and its times.
STRING_BYTES_MAX = VALUE_BYTES_MAX - 64
# A short command can make a large string, as SETRANGE does. Smaller strings than this take at most some 50 MiB in all
# commands of a log entry.
_COUNTED_BYTES_MIN = 512
# Most commands copy the string that they use. This is one step of work (`View.spend`).
_COPIED_BYTES_PER_STEP = 128 * 1024
_COPIED_BYTES_PER_US = 4096
# A request keeps the names of its keys and its messages. They count as work, so that they take at most about 50 MiB.
_KEPT_BYTES_PER_US = 32
_FEW_KEYS = 256
# To pass the members of a small table in its record. A string is passed at once.
_PASSED_BYTES_PER_US = 512
# One request may delete this much in each of the databases.
_PORTION_BYTES = 1024 * 1024
# The largest size of a message in its record, without channel and payload.
_MESSAGE_OVERHEAD_BYTES = 16
REDIS_ROOT = b"redis/"
"""The keys of all records of a gateway begin with this."""
# Records below the root that belong to no database.
EXPIRY, MESSAGES, SETTINGS = b"*expiry/", b"*messages", b"*settings"


class Kind(IntEnum):
    """The type of a key. The numbers are stored, so they never change."""

    STRING = 1
    HASH = 2
    LIST = 3
    SET = 4
    SORTED_SET = 5
    STREAM = 6


_STRING = Kind.STRING.value  # Python 3.11 is slow to find the member of an enum, and to encode it
# Keys of other types go when they have lost their last member.
_WITHOUT_MEMBERS = frozenset({Kind.STRING.value, Kind.STREAM.value})


class Stored(Struct, array_like=True, frozen=True, gc=False):
    """The record of a key.

    - `body`: a string, or the members.
    - `deadline_ms`: when the key expires, in Redis time (`redis/node/time.py`). 0: never.
    - `looked_at_ms`: the time of the key's record in the expiry index. 0: it has none. It is never after the deadline.
    - `info`: what a type has to know besides the members.
    - `leapt_ms`: `Shared.leapt_ms` when the deadline was written. Later leaps move the deadline. None: the time was
      sure, and nothing moves it. A 0 is not stored.
    """

    kind: int
    body: bytes | dict[bytes, bytes] | Large
    deadline_ms: int = 0
    looked_at_ms: int = 0
    info: bytes = b""
    leapt_ms: int | None = 0


class _Head(Struct, array_like=True, gc=False):
    """The first fields of `Stored`. The body is not decoded."""

    kind: int
    body: msgspec.Raw
    deadline_ms: int = 0


_decode_head = msgspec.msgpack.Decoder(_Head).decode
_encode = msgspec.msgpack.Encoder().encode
decode_record = msgspec.msgpack.Decoder(Stored).decode
_EVENTS = "notify-keyspace-events"
_decode_settings = msgspec.msgpack.Decoder(dict[str, str]).decode


_NO_TABLE = Table(cast(View, None), b"", {})  # of strings; nobody uses it


class Key:
    """A key of any type. A string has `value`, all others have `table`."""

    __slots__ = (
        "counted_bytes",
        "deadline_ms",
        "info",
        "is_changed",
        "is_deadline_sure",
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
        self.counted_bytes = len(self.value)  # of the value, in the budget of the request
        self.table: Table = body if isinstance(body, Table) else _NO_TABLE
        self.deadline_ms = 0
        self.stored_deadline_ms = 0  # as it was loaded
        self.is_deadline_sure = False  # no leap of the time moves that deadline
        self.looked_at_ms = 0
        self.info = b""
        self.is_stored = False  # there is a record for it
        self.is_changed = False
        self.is_new = False  # there was no key with this name, and nobody has been told yet that there is one

    def set_value(self, value: bytes) -> None:
        """Set the value of a string. Raises `CommandError` if it is too long."""
        if len(value) > STRING_BYTES_MAX:
            raise value_too_long()
        self.value = value
        self.is_changed = True

    def set_info(self, info: bytes) -> None:
        self.info = info
        self.is_changed = True

    def expire_at(self, deadline_ms: int) -> None:
        """Set the time at which the key expires. 0: never."""
        self.deadline_ms = deadline_ms
        self.is_changed = True


COUNTED: dict[int, Callable[[Key], tuple[bytes, int]]] = {}
"""The types whose tables get an index of counts, each added by its own module. The function returns the end of the
names that are to be counted, and how many there are. An empty end means that this key needs no index."""


class Shared:
    """The time, the records and the messages that all databases of a request share.

    - `now_ms`: the time for all commands of the request, in Redis time (`redis/node/time.py`).
    - `lives_from_ms`: the time from which times to live count. It is later than `now_ms` if a script began long ago.
    - `committed_ms`: the newest time that every node has or will have. In `apply`, it is `now_ms`.
    - `is_time_logged`: true if the log has `now_ms`, from an entry that came after the request. So TIME may tell it.
    - `is_time_sure`: false if the real time may be much later. `leapt_ms`: the sum of the leaps after such times.
    - `writes`: false if the request may change nothing.
    - `seed`: makes the random numbers of a command that writes. It gets others after each of these commands.
    - `messages`: the channels and payloads that the request publishes, in order.
    - `allowance`: what the request may still read to keep indexes of counts in shape.
    - `count_keys`: returns the number of keys in a database without reading them. None: nobody has counted them.
    - `read_changes`: returns what `_CHANGES` does, for a revision and the records of keys. None: it may not be told.
    - `relative_deadlines`: the deadlines that commands have made from times to live.
    - `selected`: the database that the next command uses.
    """

    __slots__ = (
        "_chance",
        "_databases",
        "_events",
        "allowance",
        "committed_ms",
        "count_keys",
        "is_time_logged",
        "is_time_sure",
        "leapt_ms",
        "lives_from_ms",
        "messages",
        "now_ms",
        "read_changes",
        "relative_deadlines",
        "root",
        "seed",
        "selected",
        "view",
        "writes",
    )

    def __init__(self, view: View, root: bytes, now_ms: int, committed_ms: int, seed: int, *, writes: bool) -> None:
        self.view = view
        self.root = root
        self.now_ms = self.lives_from_ms = now_ms
        self.committed_ms = committed_ms
        self.is_time_logged, self.is_time_sure = writes, False
        self.leapt_ms = 0
        self.writes = writes
        self.seed = seed
        self.count_keys: Callable[[int], int] | None = None
        self.read_changes: Callable[[int, list[bytes]], bytes] | None = None
        self.relative_deadlines: list[int] = []
        self._chance: random.Random | None = None
        self._events: str | None = None
        self.allowance = Allowance()
        self.messages: list[tuple[bytes, bytes]] = []
        self.selected = Database(self, 0)
        self._databases = {0: self.selected}

    def database(self, number: int) -> Database:
        if number not in self._databases:
            self._databases[number] = Database(self, number)
        return self._databases[number]

    def random(self) -> float:
        """Return a number in [0, 1). All replicas get the same ones, and so does a script that is run before them."""
        if self._chance is None:
            self._chance = random.Random(self.seed)  # noqa: S311  # not for secrets
        return self._chance.random()

    def has_written(self) -> None:
        """Begin new random numbers, because a command that writes has ended."""
        self.seed += 1
        self._chance = None

    def rewind_random(self) -> None:
        """Begin the random numbers again, as if no command had taken any since the last one that writes."""
        self._chance = None

    @property
    def events(self) -> str:
        """The letters of the events that are published: Redis's `notify-keyspace-events`."""
        if self._events is None:
            record = self.view.get(self.root + SETTINGS)
            self._events = "" if record is None else _decode_settings(record).get(_EVENTS, "")
        return self._events

    def set_events(self, letters: str) -> None:
        self.view.put(self.root + SETTINGS, _encode({_EVENTS: letters}))
        self._events = letters

    def portion(self, items: Iterable[T], most: int, size_of: Callable[[T], int]) -> tuple[list[T], bool]:
        """Return the first items, for a command that deletes a part of them each time, and whether there may be more.

        The part is small enough for one request even if the items are large. Otherwise it would be refused for ever.
        """
        taken, size_bytes = [], 0
        for item in islice(items, most):
            taken.append(item)
            if (size_bytes := size_bytes + size_of(item)) > _PORTION_BYTES:
                return taken, True
        return taken, len(taken) == most

    def publish(self, channel: bytes, payload: bytes) -> None:
        """Send a message to all subscribers of a channel, when the request takes effect."""
        self.view.work.spend(3 + (len(channel) + len(payload)) // _KEPT_BYTES_PER_US)
        self.messages.append((channel, payload))

    def prolong(self, time_ms: int) -> None:
        """Let the times to live that commands have set so far count from a later moment."""
        for database in self._databases.values() if self.relative_deadlines and time_ms else ():
            database.prolong(time_ms)

    def close(self) -> None:
        """Forget the databases. They refer to this object, so only the garbage collector would free their keys."""
        self._databases.clear()
        del self.selected

    def save(self) -> None:
        """Write the records of all that was changed and published."""
        for database in self._databases.values():
            database.save()
        if self.messages:
            for number, part in enumerate(_parts(self.messages)):
                self.view.put(self.root + MESSAGES + (b"/%d" % number if number else b""), _encode(part))


def _parts(messages: list[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the messages in parts that fit into a record, unless a single message is too large."""
    part: list[tuple[bytes, bytes]] = []
    part_bytes = 0
    for message in paced(messages, 1):
        size_bytes = len(message[0]) + len(message[1]) + _MESSAGE_OVERHEAD_BYTES
        if part and part_bytes + size_bytes > VALUE_BYTES_MAX:
            yield part
            part, part_bytes = [], 0
        part.append(message)
        part_bytes += size_bytes
    yield part


class Database:
    __slots__ = ("_keys", "_used", "_work", "now_ms", "number", "prefix", "shared")

    def __init__(self, shared: Shared, number: int) -> None:
        self.shared = shared
        self._work = shared.view.work
        self.number = number
        self.now_ms = shared.now_ms
        self.prefix = shared.root + b"%d/" % number
        self._keys: dict[bytes, Key | None] = {}
        self._used: list[Key] = []  # by the command that runs now

    # --- keys ---------------------------------------------------------------------------------------------------------

    def find(self, name: bytes, kind: int = 0) -> Key | None:
        """Return the key, or None. With `kind`, it must be of this type. Raises `CommandError(WRONGTYPE)`."""
        self._work.spend(2 + len(name) // _KEPT_BYTES_PER_US)
        if name in self._keys:
            key = self._keys[name]
        else:
            record = self.shared.view.get(self.prefix + name)
            key = self._keys[name] = None if record is None else self._key_of(name, record)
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

    def make(self, name: bytes, kind: int) -> Key:
        """Return the key. If there is none, make an empty one. It is stored as soon as it has a value or a member.

        Raises `CommandError(WRONGTYPE)` if it is of another type.
        """
        return self.find(name, kind) or self._new(name, kind, None)

    def replace(self, name: bytes, kind: int) -> Key:
        """Return a new, empty key in the place of the one that has this name."""
        old = self.find(name)
        if old is not None:
            self.remove(old)
        return self._new(name, kind, old)

    def set_string(self, name: bytes, value: bytes, deadline_ms: int = 0) -> None:
        """Make the key a string, of whatever type it was."""
        key = self.find(name)
        if key is None or key.kind != _STRING:
            if len(value) > STRING_BYTES_MAX:  # before the old key goes
                raise value_too_long()
            if key is not None:
                self.remove(key)
            key = self._new(name, _STRING, key)
        key.set_value(value)
        key.deadline_ms = deadline_ms

    @contextmanager
    def without(self, keys: Sequence[Key]) -> Iterator[None]:
        """Let a command find no keys with these names."""
        self._keys.update(dict.fromkeys([key.name for key in keys]))
        try:
            yield
        finally:
            self._keys.update({key.name: key for key in keys})

    def remove(self, key: Key) -> None:
        """Delete a key. The member records of a large one are deleted later, by `expiry.py`."""
        view, stored = self.shared.view, key.table.stored_id if key.kind != _STRING else b""
        if stored:
            view.put(self.shared.root + GARBAGE + stored, b"")
        self._forget(key)

    def rename(self, key: Key, name: bytes) -> None:
        """Give a key another name, which no key has. Its members stay where they are."""
        assert len(name) <= KEY_NAME_BYTES_MAX, "the caller checks the length before it changes anything"
        self._forget(key)
        key.name = name
        key.is_changed = key.is_new = True
        self._keys[name] = key
        self._announce(name)

    def _new(self, name: bytes, kind: int, old: Key | None) -> Key:
        """Return a new key in the place of `old`, which was removed."""
        if len(name) > KEY_NAME_BYTES_MAX:
            raise key_too_long()
        body = b"" if kind == _STRING else Table(self.shared.view, self.shared.root, {})
        key = self._keys[name] = Key(name, kind, body)
        key.is_new = old is None
        self._used.append(key)
        return key

    def _key_of(self, name: bytes, record: bytes) -> Key:
        stored = decode_record(record)
        body = stored.body
        self._work.spend(3 + len(body) // 4 if isinstance(body, dict) else 3)
        key = Key(name, stored.kind, body if isinstance(body, bytes) else self._table(body))
        key.deadline_ms, key.looked_at_ms, key.info = stored.deadline_ms, stored.looked_at_ms, stored.info
        if stored.deadline_ms:
            key.deadline_ms = key.stored_deadline_ms = deadline_of(stored, self.shared.leapt_ms)
            key.is_deadline_sure = stored.leapt_ms is None
        key.is_stored = True
        return key

    def _table(self, stored: dict[bytes, bytes] | Large) -> Table:
        return Table(self.shared.view, self.shared.root, stored)

    def _forget(self, key: Key) -> None:
        """Delete the records of a key, but not its members."""
        if key.is_stored:
            self.shared.view.delete(self.prefix + key.name)
            key.is_stored = False
        self._look_at(key, 0)
        self._keys[key.name] = None

    def look_again(self, name: bytes) -> None:
        """Delete the key if it has expired. Otherwise note when to look again."""
        key = self.find(name)
        if key is not None:
            self._look_at(key, key.deadline_ms)
            key.is_changed = True

    def record(self, name: bytes) -> bytes | None:
        """Return the record of a key as it was before this request, for a reader that knows nothing of leaps."""
        record = self.shared.view.get(self.prefix + name)
        if record is None or not self.shared.leapt_ms:
            return record
        stored = decode_record(record)  # `find` has counted this work once, and the reply counts by its size
        deadline_ms = deadline_of(stored, self.shared.leapt_ms)
        if deadline_ms == stored.deadline_ms:
            return record
        return _encode(msgspec.structs.replace(stored, deadline_ms=deadline_ms, leapt_ms=None))

    # --- all keys -----------------------------------------------------------------------------------------------------

    def scan(self, start: bytes = b"") -> Iterator[Key]:
        """Yield the keys whose name is not below `start`, in order. Do not change the database meanwhile."""
        self.save()
        prefix, now_ms = self.prefix, self.now_ms
        for record_key, record in self.shared.view.scan(prefix + start, prefix_end(prefix)):
            key = self._key_of(record_key[len(prefix) :], record)
            if not key.deadline_ms or key.deadline_ms > now_ms:
                yield key
            elif key.deadline_ms > self.shared.committed_ms:
                raise TimeNotCommitted

    def names(self, start: bytes) -> Iterator[bytes]:
        """Yield the names of the keys that `scan` yields. This takes half the time."""
        self.save()
        prefix, now_ms, spend = self.prefix, self.now_ms, self._work.spend
        for record_key, record in self.shared.view.scan(prefix + start, prefix_end(prefix)):
            spend(1 + min(len(record), SMALL_BYTES_MAX) // _PASSED_BYTES_PER_US)
            name = record_key[len(prefix) :]
            if 0 < _decode_head(record).deadline_ms <= now_ms:
                deadline_ms = self._key_of(name, record).deadline_ms  # a leap of the time may have moved it
                if self.shared.committed_ms < deadline_ms <= now_ms:
                    raise TimeNotCommitted
                if deadline_ms <= now_ms:
                    continue
            yield name

    # --- the ends of commands and requests ----------------------------------------------------------------------------

    def settle(self) -> None:
        """Remove the keys that the command has left empty. Count the large strings that it has used."""
        for key in self._used if len(self._used) < _FEW_KEYS else paced(self._used, 1):
            if (size_bytes := len(key.value)) >= _COUNTED_BYTES_MIN:
                self._work.spend(size_bytes // _COPIED_BYTES_PER_US)
                self.shared.view.spend(size_bytes // _COPIED_BYTES_PER_STEP, max(0, size_bytes - key.counted_bytes))
                key.counted_bytes = size_bytes
            if not key.table.count and key.kind not in _WITHOUT_MEMBERS and self._keys.get(key.name) is key:
                was_there = key.is_stored or key.table.is_changed
                self.remove(key)
                if was_there:
                    self.notify("g", "del", key.name)
        self._used.clear()

    def prolong(self, time_ms: int) -> None:
        """Do what `Shared.prolong` does, for the keys of this database."""
        relative = set(map(id, self.shared.relative_deadlines))  # an older deadline may be equal to one of them
        for key in self._keys.values():
            if key is not None and id(key.deadline_ms) in relative:
                key.expire_at(min(INT64_MAX, key.deadline_ms + time_ms))

    def save(self) -> None:
        """Write the records of all keys that were changed."""
        for key in self._keys.values():
            if key is None or not (key.is_changed or key.table.is_changed):
                self._work.spend(1)
                continue
            self._work.spend(4)
            # The expiry index may look at a key too early, but not too late. So most keys whose time is moved again
            # and again, as that of a session, need no new record there.
            if not key.deadline_ms:
                if key.looked_at_ms:
                    self._look_at(key, 0)
            elif not key.looked_at_ms or key.deadline_ms < key.looked_at_ms:
                self._look_at(key, key.deadline_ms)
            body = key.value if key.kind == _STRING else self._stored_table(key)
            stored: tuple[object, ...] = (key.kind, body, key.deadline_ms, key.looked_at_ms, key.info)  # a `Stored`
            if key.deadline_ms:
                if key.is_deadline_sure if key.deadline_ms == key.stored_deadline_ms else self.shared.is_time_sure:
                    stored += (None,)
                elif self.shared.leapt_ms:
                    stored += (self.shared.leapt_ms,)
            self.shared.view.put(self.prefix + key.name, _encode(stored))
            key.is_stored = True
            key.is_changed = key.table.is_changed = False

    def _stored_table(self, key: Key) -> dict[bytes, bytes] | Large:
        table, shared = key.table, self.shared
        if key.kind in COUNTED:
            return table.stored(shared.allowance, *COUNTED[key.kind](key))
        return table.stored(shared.allowance)

    def _look_at(self, key: Key, time_ms: int) -> None:
        """Set the time at which `expiry.py` looks whether the key has expired. 0: never."""
        view = self.shared.view
        if key.looked_at_ms and key.looked_at_ms != time_ms:
            view.delete(self._looked_at(key))
        if time_ms and key.looked_at_ms != time_ms:
            key.looked_at_ms = time_ms
            view.put(self._looked_at(key), b"")
        key.looked_at_ms = time_ms

    def _looked_at(self, key: Key) -> bytes:
        return self.shared.root + EXPIRY + b"%b%d/%b" % (key.looked_at_ms.to_bytes(8, "big"), self.number, key.name)

    # --- messages -----------------------------------------------------------------------------------------------------

    def notify(self, event_class: str, event: str, name: bytes) -> None:
        """Publish what has happened to a key, if the settings ask for events of this class.

        The classes are Redis's letters: `g` generic, `$` string, `l` list, `s` set, `h` hash, `z` sorted set, `t`
        stream, `x` expired, `n` new.
        """
        events = self.shared.events
        if not events or self.number < 0:  # an upload is not a key of a client
            return
        self._announce(name)
        if event_class in events or ("A" in events and event_class not in "mn"):
            if "K" in events:
                self.shared.publish(b"__keyspace@%d__:%b" % (self.number, name), event.encode())
            if "E" in events:
                self.shared.publish(b"__keyevent@%d__:%b" % (self.number, event.encode()), name)

    def _announce(self, name: bytes) -> None:
        """Publish that there is a new key, before anything else that happens to it."""
        key = self._keys.get(name) if "n" in self.shared.events else None
        if key is not None and key.is_new:
            key.is_new = False
            self.notify("n", "new", name)


class _Timed(Struct, array_like=True, gc=False):
    """The beginning of `Stored`, with a body that is skipped."""

    kind: int
    body: msgspec.Raw
    deadline_ms: int = 0


_decode_timed = msgspec.msgpack.Decoder(_Timed).decode


def deadline_of(stored: Stored, leapt_ms: int) -> int:
    """Return the deadline of a record in ms, moved by the leaps since it was written. `leapt_ms` is `Shared`'s."""
    if not stored.deadline_ms or stored.leapt_ms is None or leapt_ms <= stored.leapt_ms:
        return stored.deadline_ms
    return min(INT64_MAX, stored.deadline_ms + leapt_ms - stored.leapt_ms)


def deadline_in(record: bytes) -> int:
    """Return the earliest time in ms at which the key with this record may expire. 0: never."""
    return _decode_timed(record).deadline_ms


def key_too_long() -> CommandError:
    return CommandError(f"ERR a key may have {KEY_NAME_BYTES_MAX} bytes")


def value_too_long() -> CommandError:
    return CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
