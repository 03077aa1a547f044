"""The `export` command."""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import BinaryIO

import click

from kvstore.backup.take import atomic_write, sync_parent_directory
from kvstore.cli.data.json_lines import Header, IndexDefinition, Trailer, encode_line, encode_record
from kvstore.cli.shared.options import AbsolutePath, Connection, DataCommand, connection_options
from kvstore.cli.shared.output import binary_output, echo, progress
from kvstore.cli.shared.stores import data_dir_option, is_store, open_store
from kvstore.cli.shared.text import to_key
from kvstore.client.sync import SyncClient
from kvstore.protocol.errors import AccessDenied, LeaseNotFound, RevisionCompacted
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import IndexState
from kvstore.system.files import disk

# Records with a TTL have at most about 21,000 distinct deadlines.
_CACHED_LEASES_MAX = 32_768
_PROGRESS_RECORDS = 100


@click.command(cls=DataCommand)
@click.argument("prefix")
@click.argument("file", type=AbsolutePath(allow_dash=True), default="-")
@click.option("--force", is_flag=True, help="Overwrite FILE if it exists.")
@data_dir_option
@connection_options
def export(prefix: str, file: str, force: bool, data_dir: str | None, connection: Connection) -> None:
    """Write the records under PREFIX as JSON Lines.

    \b
      kvstore export user/ users.jsonl
      kvstore export '("users",)' users.jsonl            the collection "users"
      kvstore export "" all.jsonl --data-dir shop.data   a whole embedded store
      kvstore export user/ | jq 'select(.key) | .value'

    All records come from one revision, with their expiry times and indexes. `kvstore import` rejects a truncated file.
    FILE is readable only by you, and appears when it is complete. The default is standard output.

    To save a whole store with its revisions, leases and access keys, use `kvstore backup`.
    """
    raw_prefix = to_key(prefix, "utf8")
    if data_dir is not None and not is_store(data_dir):
        raise click.UsageError(f"there is no store in {data_dir}; check --data-dir")
    try:
        with (
            nullcontext(binary_output()) if file == "-" else _new_file(file, force) as output,
            open_store(connection, data_dir) as kv,
        ):
            indexes = tuple(  # listed first, so that they are complete at the revision
                IndexDefinition.from_status(index)
                for index in kv.indexes()
                if index.state is IndexState.READY
                and (index.prefix.startswith(raw_prefix) or raw_prefix.startswith(index.prefix))
            )
            revision = kv.range(prefix=raw_prefix, limit=1, keys_only=True).revision
            output.write(encode_line(Header(1, show_key(raw_prefix), revision, indexes)))
            count = _write_records(kv, raw_prefix, revision, output) if revision else 0  # 0 would mean "the latest"
            output.write(encode_line(Trailer(True, count)))
            output.flush()
    except OSError as error:
        raise click.ClickException(f"the export failed: {error}") from None
    except RevisionCompacted:
        raise RevisionCompacted(
            "the export is incomplete, because its revision was compacted while it ran. Export again to a faster "
            "destination or with a narrower prefix, or raise the nodes' --history-age and --history-size"
        ) from None
    echo(f"{count:,} exported, at revision {revision}", err=True)
    if not count and prefix:
        echo(f"""No key starts with {prefix}. The prefix of a collection is a tuple: '("users",)'.""", err=True)


@contextmanager
def _new_file(path: str, force: bool) -> Iterator[BinaryIO]:
    def check_destination() -> None:
        if os.path.islink(path) or (os.path.exists(path) and not os.path.isfile(path)):
            raise click.UsageError(f"{path} is not a regular file; choose another name, or - for standard output")
        if os.path.exists(path) and not force:
            raise click.UsageError(f"{path} already exists; choose another name, or pass --force")

    check_destination()
    with atomic_write(path) as file:
        yield file
        disk.sync(file.fileno())
        check_destination()  # the file may have appeared during the export
    sync_parent_directory(path)


def _write_records(kv: SyncClient, prefix: bytes, revision: int, output: BinaryIO) -> int:
    """Write a line for each record, and return their number."""
    find_expiry = functools.lru_cache(_CACHED_LEASES_MAX)(functools.partial(_find_expiry, kv))
    count = 0
    with nullcontext() if output.isatty() else progress("records") as report:
        for count, record in enumerate(kv.scan(prefix=prefix, revision=revision), 1):
            output.write(encode_record(record, find_expiry(record.lease) if record.lease else None))
            if report and count % _PROGRESS_RECORDS == 0:
                report(count, 0)
    return count


def _find_expiry(kv: SyncClient, lease: int) -> int:
    """Return when a lease ends unless it is renewed, in Unix milliseconds, or the current time if it has ended."""
    try:
        remaining_ms = kv.lease_status(lease).remaining_ms
    except LeaseNotFound:
        remaining_ms = 0
        try:
            next(kv.leases(), None)  # to a key that may not list leases, those of others look as if they had ended
        except AccessDenied:
            raise AccessDenied(
                "the export is incomplete, because some records expire and this access key cannot see when. Use a key "
                "that may read all records"
            ) from None
    return time.time_ns() // 1_000_000 + remaining_ms
