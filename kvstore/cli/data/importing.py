"""The `import` command. It checks the whole file, then compares it with the store, and only then writes."""

from __future__ import annotations

import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from typing import BinaryIO

import click

from kvstore.cli.data.json_lines import Entry, bad_line, read_entries
from kvstore.cli.shared.options import Connection, connection_options, output_option
from kvstore.cli.shared.output import echo, print_result, progress
from kvstore.cli.shared.stores import data_dir_option, is_store, open_store
from kvstore.client.bulk import BATCH_RECORDS_MAX, BulkLoad
from kvstore.client.sync import SyncClient
from kvstore.protocol.errors import KvError, OutcomeUnknown, RecordExists, Refused
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN, Put, absent, append_position, has_append_suffix

# The store's records may have 1 MiB each, whatever their size in the file.
_COMPARED_RECORDS_MAX = 64
# The store rounds a deadline up, so the export of the longest TTL is slightly longer still.
_EXPIRY_MS_MAX = LEASE_TTL_MS_MAX * 1.01
_PROGRESS_RECORDS = 100


@click.command("import")
@click.argument("file", type=click.File("rb"))
@click.option("--replace", is_flag=True, help="Replace records that already exist in the store.")
@click.option("--skip-existing", is_flag=True, help="Keep records that already exist, and import the others.")
@click.option("--no-appends", is_flag=True, help="Confirm that nothing will append to the logs in FILE.")
@data_dir_option
@output_option
@connection_options
def import_(
    file: BinaryIO,
    replace: bool,
    skip_existing: bool,
    no_appends: bool,
    data_dir: str | None,
    output: str,
    connection: Connection,
) -> None:
    """Load records from a JSON Lines file, such as an export.

    \b
      kvstore import users.jsonl
      kvstore import users.jsonl --data-dir shop.data    an embedded store, created if missing
      echo '{"key": "user/1", "value": "Ada"}' | kvstore import -

    Nothing changes if a line is invalid, if the export is truncated, or if a key already has a different record.
    Identical and expired records are skipped. The records are staged in a temporary file in TMPDIR.

    An import is not atomic. If it stops after writing some records, it says how many, and the exit code is 4. Run the
    same command again to finish it.
    """
    if replace and skip_existing:
        raise click.UsageError("--replace and --skip-existing are mutually exclusive")
    store = open_store(connection, data_dir)
    is_new = data_dir is not None and not is_store(data_dir)
    try:
        with closing(_Staging()) as staging:
            staging.fill(file)
            with store as kv:
                if is_new:
                    echo(f"created a new store in {data_dir}", err=True)
                if not no_appends:
                    _check_positions(kv, staging)
                if not replace:
                    _skip_existing(kv, staging, may_differ=skip_existing)
                imported = _write(kv, staging, replace=replace)
    except sqlite3.OperationalError as error:
        raise click.ClickException(f"cannot stage the records: {error}. Set TMPDIR to a disk with more space") from None
    counts = {"imported": imported, **{reason: staging.skipped[reason] for reason in ("identical", "kept", "expired")}}
    summary = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count or name == "imported")
    print_result(output, counts, f"records: {summary}")


class _Staging:
    """The records to import, in a private temporary database, because they and even their keys may exceed memory."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute("PRAGMA journal_mode = OFF")
        self._database.execute("CREATE TABLE entries (line INTEGER PRIMARY KEY, key UNIQUE, value, expires_ms)")
        self.count = 0
        self.last_appended = (0, 0)  # the highest revision in a key that `append` created, and its line
        self.skipped = Counter[str]()

    def close(self) -> None:
        self._database.close()

    def fill(self, file: BinaryIO) -> None:
        """Read a whole file. Raises `Refused` if any part of it is invalid."""
        with progress("records checked") as report:
            for entry in read_entries(file):
                if (_remaining_ms(entry) or 0) > _EXPIRY_MS_MAX:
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
            if (remaining_ms := _remaining_ms(entry)) is not None and remaining_ms <= 0:
                self.skip(entry, "expired")
            else:
                yield entry

    def skip(self, entry: Entry, reason: str) -> None:
        self._database.execute("DELETE FROM entries WHERE line = ?", [entry.line])
        self.count -= 1
        self.skipped[reason] += 1

    def describe(self, index: int) -> str:
        """Return the line and key of the remaining record at `index`."""
        query = "SELECT line, key FROM entries ORDER BY line LIMIT 1 OFFSET ?"
        line, key = self._database.execute(query, [index]).fetchone()
        return f"line {line} (key: {show_key(key)})"


def _remaining_ms(entry: Entry) -> int | None:
    return None if entry.expires_ms is None else entry.expires_ms - time.time_ns() // 1_000_000


def _check_positions(kv: SyncClient, staging: _Staging) -> None:
    """Raise `Refused` if the store's next appends would sort before an imported one, or collide with it."""
    revision, line = staging.last_appended
    if revision and revision > kv.status().revision:
        raise bad_line(
            line,
            "`append` created this key at a revision that this store has not reached, so new appends would sort before "
            "it. Move the records with `kvstore backup`, or pass --no-appends if nothing will append there",
        )


def _skip_existing(kv: SyncClient, staging: _Staging, *, may_differ: bool) -> None:
    """Skip the records whose keys exist. Raises `RecordExists` if one is different, unless `may_differ` is set."""
    entries = staging.entries()
    total = staging.count
    compared = 0
    with progress("records compared") as report:
        while batch := list(islice(entries, _COMPARED_RECORDS_MAX)):
            for entry, record in zip(batch, kv.get_many([entry.key for entry in batch]), strict=True):
                if record is None:
                    continue
                if record.value == entry.value and bool(record.lease) == (entry.expires_ms is not None):
                    staging.skip(entry, "identical")
                elif may_differ:
                    staging.skip(entry, "kept")
                else:
                    raise RecordExists(
                        f"line {entry.line}: the store has a different record for {show_key(entry.key)}. Nothing was "
                        "imported. Pass --replace to overwrite such records, or --skip-existing to keep them"
                    )
            compared += len(batch)
            report(compared, total)


def _write(kv: SyncClient, staging: _Staging, *, replace: bool) -> int:
    """Write the remaining records, and return their number.

    A failure after the first batch raises `OutcomeUnknown`, because other errors would imply that nothing changed.
    """
    load = BulkLoad()
    try:
        with progress("records imported") as report:
            # Leave room for a condition on each key.
            for batch in load.batches(map(_to_put, staging.entries()), BATCH_RECORDS_MAX // 2):
                with load.sending(batch):
                    if not kv.txn([] if replace else [absent(put.key) for put in batch], batch):
                        raise RecordExists("another client has just created one of the file's keys")
                report(load.written, staging.count)
    except BaseException as error:
        summary = f"imported {load.written:,} of {staging.count:,} records"
        if load.uncertain:
            summary += f", and either all or none of the next {load.uncertain:,}"
        condition = ", once the cause is removed" if isinstance(error, Refused) and not error.is_transient else ""
        echo(f"{summary}. Running the same command again resumes the import{condition}.", err=True)
        if not isinstance(error, KvError):
            raise
        if error.operation:
            error.message = f"{staging.describe(error.operation[0])}: {error.message}"
            error.operation = ()
        if load.written:
            raise OutcomeUnknown(f"the import is incomplete. It failed with: [{error.code}] {error.message}") from error
        raise
    return load.written


def _to_put(entry: Entry) -> Put:
    remaining_ms = _remaining_ms(entry)
    ttl_ms = 0 if remaining_ms is None else min(max(remaining_ms, LEASE_TTL_MS_MIN), LEASE_TTL_MS_MAX)
    return Put(entry.key, entry.value, -ttl_ms)
