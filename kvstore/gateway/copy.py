"""A copy of records, on which scripts run before their changes go to the store.

The copy gets its records when a command asks for them. It notes the revision of each key that was read. The changes
take effect only if all these keys are unchanged by then, so a script that saw old records runs again.

It is a `View` (`kvstore/redis/view.py`), and is used in a sandbox.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import merge
from itertools import count
from operator import itemgetter
from typing import Any

from kvstore.gateway.requests import Command
from kvstore.protocol.model import SCANNED_BYTES_MAX, SCANNED_MAX, WatchedKey, prefix_end
from kvstore.redis.database import table_id_of
from kvstore.redis.errors import RequestRefused
from kvstore.work import WORK_US_MAX, TooMuchWork, Work

# The first pages are small, because most commands stop early.
_PAGE_MIN, _PAGE_MAX = 64, 4096
# Four times the budget of a node. More work would not end before the client gives up.
_STEPS_MAX, _SPENT_BYTES_MAX = 4 * SCANNED_MAX, 4 * SCANNED_BYTES_MAX
# The gateway also runs reads whose replies are too large for a node, such as HGETALL of a million fields.
_WORK_US_MAX = 10 * WORK_US_MAX

Ask = Callable[[int, Command], Any]
"""Runs a command that reads on a database of the store, and returns its reply as hiredis reads it."""


class Changed(Exception):  # it says what has happened
    """A key has changed since the copy has met it. Begin again with a new copy."""


class TooLarge(Exception):  # it says what has happened
    """The reply to `Ask` does not fit into a result. Ask for less."""


class Copy:
    def __init__(self, ask: Ask, root: bytes) -> None:
        self._ask = ask
        self.work = Work()
        self.work.allow(_WORK_US_MAX)
        self._root = root
        self._records: dict[bytes, bytes | None] = {}
        self._changes: dict[bytes, bytes | None] = {}
        self._tables: dict[bytes, WatchedKey] = {}  # id -> the key that it belongs to
        self._listed: dict[bytes, tuple[bytes, int]] = {}  # record key -> record and revision, of keys that were listed
        self._ids = count(1)
        self._steps = self._spent_bytes = 0
        self.watched: dict[tuple[int, bytes], WatchedKey] = {}
        """The keys that were read, with their revisions."""
        self.requests = 0
        """How often the store was asked. After a single time, everything that was read is of one moment."""
        self.now_ms = 0
        """The time of the store when it was asked first."""

    def load(self, database: int, names: Sequence[bytes]) -> None:
        """Copy some keys of a database."""
        self.requests += 1
        try:
            now_ms, *found = self._ask(database, [b"_RECORDS", *names])
        except TooLarge:  # a single one always fits
            self.load(database, names[: len(names) // 2])
            self.load(database, names[len(names) // 2 :])
            return
        self.now_ms = self.now_ms or now_ms
        for name, record, revision in zip(names, found[::2], found[1::2], strict=True):
            if (database, name) not in self.watched:
                self._add(database, name, record, revision)

    def _add(self, database: int, name: bytes, record: bytes | None, revision: int) -> None:
        watched = self.watched[database, name] = WatchedKey(database, name, revision)
        self._records[self._root + b"%d/%b" % (database, name)] = record
        table_id = table_id_of(record) if record is not None else b""
        if table_id:
            self._tables[table_id] = watched

    # --- View ---------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        if key in self._changes:
            return self._changes[key]
        if key not in self._records:
            self._fetch(key)
        return self._records[key]

    def revision(self, key: bytes) -> int:
        database, name = self._place(key)
        return self.watched[database, name].revision

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        changes = self._changes
        changed = [(key, value) for key, value in changes.items() if key >= start and (not end or key < end)]
        changed.sort(reverse=reverse)
        stored = ((key, value) for key, value in self._stored(start, end, reverse) if key not in changes)
        for key, value in merge(stored, changed, key=itemgetter(0), reverse=reverse):
            if value is not None:
                yield key, value

    def put(self, key: bytes, value: bytes) -> None:
        self._changes[key] = value

    def delete(self, key: bytes) -> None:
        self._changes[key] = None

    def new_id(self) -> bytes:
        # The store chooses another one. Here it only has to differ from all others.
        return b"\xff" * 8 + next(self._ids).to_bytes(4, "big")

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        self._steps += steps
        self._spent_bytes += size_bytes
        if self._steps > _STEPS_MAX or self._spent_bytes > _SPENT_BYTES_MAX:
            raise RequestRefused(TooMuchWork.text)

    # --- reading the store --------------------------------------------------------------------------------------------

    def _place(self, key: bytes) -> tuple[int, bytes]:
        """Return the database and the name of a key's record."""
        number, _, name = key.removeprefix(self._root).partition(b"/")
        return int(number), name

    def _fetch(self, key: bytes) -> None:
        """Copy one record."""
        end = key.removeprefix(self._root)
        if end.startswith(b"*members/"):
            for _ in self._members(key, key + b"\0", False):
                return
            self._records[key] = None
        elif end.startswith(b"*"):
            self._records[key] = None  # the settings, which change nothing here
        else:
            database, name = self._place(key)
            if key in self._listed:
                self._add(database, name, *self._listed[key])
            else:
                self.load(database, [name])

    def _stored(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield records of the store: members of a table, or keys of a database."""
        place = start.removeprefix(self._root)
        if place.startswith(b"*members/"):
            return self._members(start, end, reverse)
        if place.startswith(b"*"):
            raise RequestRefused("ERR this command is not allowed in a script")
        return self._keys(start)

    def _members(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        id_at = len(self._root + b"*members/")
        prefix = start[: id_at + 12]
        key = self._tables.get(prefix[id_at:])
        if key is None:
            return  # the table was made here, so the store has nothing of it
        low = start[len(prefix) :]
        high = b"" if not end or end == prefix_end(prefix) else end[len(prefix) :]
        order = b"1" if reverse else b"0"
        size = 1 if end == start + b"\0" else _PAGE_MIN
        while True:
            command = [b"_MEMBERS", key.key, b"%d" % key.revision, low, high, order]
            found, size = self._page(key.database, command, size)
            if found is None:
                raise Changed
            names = found[::2]
            for name, value in zip(names, found[1::2], strict=True):
                self._records[prefix + name] = value
                yield prefix + name, value
            if len(names) < size:
                return
            if reverse:
                high = names[-1]
                if not high:
                    return
            else:
                low = names[-1] + b"\0"
            size = min(4 * size, _PAGE_MAX)

    def _keys(self, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys of a database, to its end."""
        database, low = self._place(start)
        prefix, size = self._root + b"%d/" % database, _PAGE_MIN
        while True:
            found, size = self._page(database, [b"_KEYS", low], size)
            names = found[::3]
            for name, record, revision in zip(names, found[1::3], found[2::3], strict=True):
                self._listed[prefix + name] = record, revision
                yield prefix + name, record
            if len(names) < size:
                return
            low = names[-1] + b"\0"
            size = min(4 * size, _PAGE_MAX)

    def _page(self, database: int, command: Command, size: int) -> tuple[Any, int]:
        """Ask for a page of this size, or a smaller one if that is too large. Returns the reply, and the size."""
        while True:
            self.requests += 1
            try:
                return self._ask(database, [*command, b"%d" % size]), size
            except TooLarge:
                size //= 2
