"""The `import` command. It checks the whole file, then compares it with the store, and only then writes."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import chain, islice
from typing import BinaryIO

import click

from kvstore.cli.data.import_indexes import prepare_indexes
from kvstore.cli.data.json_lines import Entry, bad_line
from kvstore.cli.data.staging import Staging, time_left_ms
from kvstore.cli.shared.options import Connection, connection_options, output_option
from kvstore.cli.shared.output import OUTCOME_UNKNOWN, echo, print_result, progress
from kvstore.cli.shared.stores import data_dir_option, is_store, open_store
from kvstore.client.bulk import BATCH_RECORDS_MAX, BulkLoad
from kvstore.client.sync import SyncClient
from kvstore.protocol.errors import KvError, NotUnique, RecordExists, Refused
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import LEASE_TTL_MS_MAX, LEASE_TTL_MS_MIN, Put, absent

# The store's records may have 1 MiB each, whatever their size in the file.
_COMPARED_RECORDS_MAX = 64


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
        with closing(Staging(skip_duplicates)) as staging:
            staging.fill(file)
            with store as kv:
                if is_new:
                    echo(f"created a new store in {data_dir}", err=True)
                if not no_appends:
                    _check_positions(kv, staging)
                if not replace:
                    _skip_existing(kv, staging, may_differ=skip_existing)
                moved = prepare_indexes(kv, staging, replace=replace)
                imported = _write(kv, staging, moved, replace=replace)
    except sqlite3.OperationalError as error:
        raise click.ClickException(f"cannot stage the records: {error}. Set TMPDIR to a disk with more space") from None
    counts = {"imported": imported, "identical": 0, "kept": 0, "expired": 0, **staging.skipped}
    summary = ", ".join(f"{count:,} {name}" for name, count in counts.items() if count or name == "imported")
    print_result(output, counts, f"records: {summary}")


def _check_positions(kv: SyncClient, staging: Staging) -> None:
    """Raise `Refused` if the store's next appends would sort before an imported one, or collide with it."""
    revision, line = staging.last_appended
    if revision and revision > kv.status().revision:
        raise bad_line(
            line,
            "`append` created this key at a revision that this store has not reached, so new appends would sort before "
            "it. Move the records with `kvstore backup`, or pass --no-appends if nothing will append there",
        )


def _skip_existing(kv: SyncClient, staging: Staging, *, may_differ: bool) -> None:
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


def _write(kv: SyncClient, staging: Staging, moved: set[bytes], *, replace: bool) -> int:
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
    kv: SyncClient, staging: Staging, load: BulkLoad, batch: list[Put], *, replace: bool, is_atomic: bool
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
    remaining_ms = time_left_ms(entry)
    ttl_ms = 0 if remaining_ms is None else min(max(remaining_ms, LEASE_TTL_MS_MIN), LEASE_TTL_MS_MAX)
    return Put(entry.key, entry.value, -ttl_ms)
