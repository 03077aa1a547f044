"""The `import` command. It checks the whole file, then compares it with the store, and only then writes."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from itertools import chain, islice
from typing import BinaryIO

import click

from kvstore.cli.data.json_lines import Entry, bad_line, read_entries
from kvstore.cli.shared.options import Connection, connection_options, output_option
from kvstore.cli.shared.output import OUTCOME_UNKNOWN, echo, print_result, progress
from kvstore.cli.shared.stores import data_dir_option, is_store, open_store
from kvstore.client.bridge.wrappers import blocking
from kvstore.client.bulk import BATCH_RECORDS_MAX, BulkLoad
from kvstore.client.client import Client
from kvstore.client.sync import SyncClient
from kvstore.protocol import model
from kvstore.protocol.errors import AccessDenied, KvError, NotUnique, RecordExists, Refused
from kvstore.protocol.indexes import ENTRY_BYTES_MAX, StoredIndex, describe_kind, parse
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN, Put, absent, append_position, has_append_suffix

# The store's records may have 1 MiB each, whatever their size in the file.
_COMPARED_RECORDS_MAX = 64
# The store rounds a deadline up, so the export of the longest TTL is slightly longer still.
_EXPIRY_MS_MAX = LEASE_TTL_MS_MAX * 1.01
_PROGRESS_RECORDS = 100


class _Incomplete(click.ClickException):
    exit_code = OUTCOME_UNKNOWN  # the cause's own exit code would imply that nothing changed


@click.command("import")
@click.argument("file", type=click.File("rb"))
@click.option("--replace", is_flag=True, help="Replace records that already exist in the store.")
@click.option("--skip-existing", is_flag=True, help="Keep records that already exist, and import the others.")
@click.option("--skip-duplicates", is_flag=True, help="Skip records that repeat a value of a unique index.")
@click.option("--no-appends", is_flag=True, help="Confirm that nothing will append to the logs in FILE.")
@data_dir_option
@output_option
@connection_options
def import_(
    file: BinaryIO,
    replace: bool,
    skip_existing: bool,
    skip_duplicates: bool,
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

    Nothing changes if a line is invalid, the export is truncated, a key already has a different record, or an index
    would reject a record. Identical and expired records are skipped. An export's indexes are created in empty
    collections. The records are staged in a temporary file in TMPDIR.

    An import is not atomic. If it stops after writing some records, it says how many, and the exit code is 4. Run the
    same command again to finish it.
    """
    if replace and skip_existing:
        raise click.UsageError("--replace and --skip-existing are mutually exclusive")
    store = open_store(connection, data_dir)
    is_new = data_dir is not None and not is_store(data_dir)
    try:
        with closing(_Staging(skip_duplicates)) as staging:
            staging.fill(file)
            with store as kv:
                if is_new:
                    echo(f"created a new store in {data_dir}", err=True)
                if not no_appends:
                    _check_positions(kv, staging)
                if not replace:
                    _skip_existing(kv, staging, may_differ=skip_existing)
                moved = _prepare_indexes(kv, staging, replace=replace)
                imported = _write(kv, staging, moved, replace=replace)
    except sqlite3.OperationalError as error:
        raise click.ClickException(f"cannot stage the records: {error}. Set TMPDIR to a disk with more space") from None
    counts = {"imported": imported, "identical": 0, "kept": 0, "expired": 0, **staging.skipped}
    summary = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count or name == "imported")
    print_result(output, counts, f"records: {summary}")


class _Staging:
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


def _prepare_indexes(kv: SyncClient, staging: _Staging, *, replace: bool) -> set[bytes]:
    """Check the records against all indexes, then create or name the missing ones. Return the moved keys."""
    states = {StoredIndex(index.prefix, index.name, index.spec): index.state for index in kv.indexes()}
    ready = {index.entries: index for index, state in states.items() if state is model.IndexState.READY}
    missing = [index for index in staging.indexes.values() if index.entries not in ready]
    taken = {(index.prefix, index.name) for index in ready.values()}  # by another definition
    new = [index for index in missing if (index.prefix, index.name) not in taken and _is_empty(kv, index.prefix)]
    for index, state in states.items():
        may_hide_moves = replace and index.spec.is_unique and state is model.IndexState.BUILDING
        if may_hide_moves and any(entry.key.startswith(index.prefix) for entry in staging.entries()):
            raise Refused(f"{_describe(index)} is incomplete: build or drop it, then import", code="index_missing")
    moved = _check_indexes(kv, staging, list(ready.values()), new) if ready or new else set()
    for index in missing:
        if index in new:
            blocking(Client._build_index)(kv, index, None)
            echo(f"created {_describe(index)}", err=True)
        else:
            echo(f"{_describe(index)} is missing: declare it in a program, and call `build_indexes`", err=True)
    return moved


def _is_empty(kv: SyncClient, prefix: bytes) -> bool:
    try:
        return not kv.range(prefix=prefix, limit=1, keys_only=True).records
    except AccessDenied:  # this access key could not create an index there either
        return False


def _describe(index: StoredIndex) -> str:
    return f"the {'unique ' if index.spec.is_unique else ''}index '{index.name}' of {show_key(index.prefix)}"


def _check_indexes(kv: SyncClient, staging: _Staging, ready: list[StoredIndex], new: list[StoredIndex]) -> set[bytes]:
    """Return the keys between which unique values move. Raises `Refused` at a record that an index would reject."""
    moved: set[bytes] = set()
    claims = (claim for entry in staging.entries() for claim in _unique_values(entry, ready + new))
    while batch := list(islice(claims, _COMPARED_RECORDS_MAX)):
        holders = blocking(_find_holders)(kv, [value for _, index, value in batch if index in ready])
        for entry, index, value in (claim for claim in batch if staging.find(claim[0].key)):
            holder = holders.get(value)
            if holder and not staging.find(holder):
                staging.reject_duplicate(entry, index.name, f"the stored record {show_key(holder)}")
            # If the record already has the value, the store rejects the rival instead.
            elif (rival := staging.claim(value, entry.key)) and not (holder == entry.key and staging.skip_duplicates):
                staging.reject_duplicate(entry, index.name, f"{show_key(rival.key)} on line {rival.line}")
            elif holder and holder != entry.key:
                moved |= {holder, entry.key}
    return moved


def _unique_values(entry: Entry, indexes: list[StoredIndex]) -> Iterator[tuple[Entry, StoredIndex, bytes]]:
    for index in (index for index in indexes if entry.key.startswith(index.prefix)):
        try:
            value = index.entry(entry.key, parse(entry.key, entry.value))
        except Refused as error:
            fields = ", ".join(f"{field.name!r} as {describe_kind(field)}" for field in index.spec.fields)
            reason = (
                f"{_describe(index)} needs a JSON object with {fields}, indexed in {ENTRY_BYTES_MAX:,} bytes at most"
            )
            raise bad_line(entry.line, reason, error.code) from None
        if index.spec.is_unique:
            yield entry, index, value


async def _find_holders(client: Client, values: list[bytes]) -> dict[bytes, bytes]:
    """Return the key of the stored record that has each of these entries in a unique index."""
    requests = [model.ReadIndex(value, model.key_after(value), 1) for value in values]
    pages = await asyncio.gather(*(client._page_reader("linearizable", None)(request) for request in requests))
    return {value: page.records[0].key for value, page in zip(values, pages, strict=True) if page.records}


def _write(kv: SyncClient, staging: _Staging, moved: set[bytes], *, replace: bool) -> int:
    """Write the remaining records, starting with all `moved` keys in one transaction, and return their number."""
    load = BulkLoad()
    first_batch = [_to_put(entry) for entry in staging.entries() if entry.key in moved] if moved else []
    puts = (_to_put(entry) for entry in staging.entries() if entry.key not in moved)
    try:
        with progress("records imported") as report:
            # Leave room for a condition on each key.
            for batch in chain([first_batch], load.batches(puts, BATCH_RECORDS_MAX // 2)):
                _send(kv, staging, load, batch, replace=replace, is_atomic=batch is first_batch)
                report(load.written, staging.count)
    except BaseException as error:
        summary = f"imported {load.written:,} of {staging.count:,} records"
        if load.uncertain:
            summary += f", and either all or none of the next {load.uncertain:,}"
        condition = ", once the cause is removed" if isinstance(error, Refused) and not error.is_transient else ""
        echo(f"{summary}. Running the same command again resumes the import{condition}.", err=True)
        if not isinstance(error, KvError):
            raise
        if rejected := staging.find(error.key):
            error.message = f"line {rejected.line} (key: {show_key(rejected.key)}): {error.message}"
            error.operation = ()
        if load.written:
            raise _Incomplete(f"the import is incomplete. It failed with: [{error.code}] {error.message}") from error
        raise
    return load.written


def _send(
    kv: SyncClient, staging: _Staging, load: BulkLoad, batch: list[Put], *, replace: bool, is_atomic: bool
) -> None:
    """Write a batch. The store may find duplicates that the check could not see, such as those of other clients."""
    while batch:
        try:
            with load.sending(batch, may_split=not is_atomic):
                if not kv.txn([] if replace else [absent(put.key) for put in batch], batch):
                    raise RecordExists("another client has just created one of the file's keys")
            return
        except Refused as error:
            if is_atomic and error.code in ("request_too_large", "too_many_operations", "range_too_large"):
                error.message = (
                    f"unique values move between {len(batch):,} records, which is too much for one transaction. Import "
                    "into an empty collection, or drop the unique index first and build it again afterwards"
                )
            if not (isinstance(error, NotUnique) and staging.skip_duplicates and (entry := staging.find(error.key))):
                raise
            staging.reject_duplicate(entry, error.index, show_key(error.other_key or b"another record"))
            batch = [put for put in batch if put.key != entry.key]


def _to_put(entry: Entry) -> Put:
    remaining_ms = _remaining_ms(entry)
    ttl_ms = 0 if remaining_ms is None else min(max(remaining_ms, LEASE_TTL_MS_MIN), LEASE_TTL_MS_MAX)
    return Put(entry.key, entry.value, -ttl_ms)
