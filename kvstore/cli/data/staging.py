"""Holds the records of an import between reading the file and writing them."""

from __future__ import annotations

import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from typing import BinaryIO

from kvstore.cli.data.json_lines import Entry, bad_line, read_entries
from kvstore.cli.shared.output import echo, progress
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import LEASE_TTL_MS_MAX, append_position, has_append_suffix

# The store rounds a deadline up, so the export of the longest TTL is slightly longer still.
_EXPIRY_MS_MAX = LEASE_TTL_MS_MAX * 1.01
_PROGRESS_RECORDS = 100


class Staging:
    """The records to import, in a private temporary database, because they and even their keys may exceed memory."""

    def __init__(self, skip_duplicates: bool) -> None:
        self.skip_duplicates = skip_duplicates
        self._database = sqlite3.connect("")
        self._database.execute("PRAGMA journal_mode = OFF")
        self._database.execute("CREATE TABLE entries (line INTEGER PRIMARY KEY, key UNIQUE, value, expires_ms)")
        self._database.execute("CREATE TABLE claims (index_entry PRIMARY KEY, key) WITHOUT ROWID")
        self.indexes: dict[bytes, StoredIndex] = {}  # by `StoredIndex.entries`
        self.count = 0
        self.last_appended = (0, 0)  # the highest revision in a key that `append` created, and its line
        self.skipped = Counter[str]()

    def close(self) -> None:
        self._database.close()

    def fill(self, file: BinaryIO) -> None:
        """Read a whole file. Raises `Refused` if any part of it is invalid."""
        with progress("records checked") as report:
            for entry in read_entries(file):
                if isinstance(entry, StoredIndex):
                    self.indexes[entry.entries] = entry
                    continue
                if (time_left_ms(entry) or 0) > _EXPIRY_MS_MAX:
                    raise bad_line(entry.line, 'a record must expire within ten years. To keep it, remove "expires"')
                try:
                    self._database.execute("INSERT INTO entries VALUES (?, ?, ?, ?)", entry)
                except sqlite3.IntegrityError:
                    (first,) = self._database.execute("SELECT line FROM entries WHERE key = ?", [entry.key]).fetchone()
                    raise bad_line(entry.line, f"the key {show_key(entry.key)} is also on line {first}") from None
                self.count += 1
                if has_append_suffix(entry.key):
                    self.last_appended = max(self.last_appended, (append_position(entry.key).revision, entry.line))
                if self.count % _PROGRESS_RECORDS == 0:
                    report(self.count, 0)

    def entries(self) -> Iterator[Entry]:
        """Yield the remaining records in the file's order, and skip those that have expired by then."""
        for entry in map(Entry._make, self._database.execute("SELECT * FROM entries ORDER BY line")):
            if (remaining_ms := time_left_ms(entry)) is not None and remaining_ms <= 0:
                self.skip(entry, "expired")
            else:
                yield entry

    def skip(self, entry: Entry, reason: str) -> None:
        self._database.execute("DELETE FROM entries WHERE line = ?", [entry.line])
        self.count -= 1
        self.skipped[reason] += 1

    def find(self, key: bytes | None) -> Entry | None:
        row = self._database.execute("SELECT * FROM entries WHERE key = ?", [key]).fetchone()
        return None if row is None else Entry._make(row)

    def claim(self, index_entry: bytes, key: bytes) -> Entry | None:
        """Reserve a unique value for `key`, or return the remaining record that has reserved it."""
        row = self._database.execute("SELECT key FROM claims WHERE index_entry = ?", [index_entry]).fetchone()
        if (rival := self.find(row[0]) if row else None) is None:
            self._database.execute("REPLACE INTO claims VALUES (?, ?)", [index_entry, key])
        return rival

    def reject_duplicate(self, entry: Entry, index_name: str, other: str) -> None:
        """Skip a duplicate if that is allowed, and otherwise raise `NotUnique`."""
        reason = f"{show_key(entry.key)} has the same value in the unique index '{index_name}' as {other}"
        if not self.skip_duplicates:
            raise bad_line(entry.line, f"{reason}. Pass --skip-duplicates to skip such lines", "not_unique")
        echo(f"skipped line {entry.line}: {reason}", err=True)
        self.skip(entry, "duplicate")


def time_left_ms(entry: Entry) -> int | None:
    return None if entry.expires_ms is None else entry.expires_ms - time.time_ns() // 1_000_000
