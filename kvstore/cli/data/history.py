"""The `watch` and `compact` commands."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from kvstore.cli.data.records import parse_range
from kvstore.cli.shared.options import (
    Connection,
    DataCommand,
    Integer,
    connection_options,
    encoding_option,
    output_option,
)
from kvstore.cli.shared.output import echo, is_output_lost, print_json, print_result, progress
from kvstore.cli.shared.text import as_json, format_bytes, format_key
from kvstore.protocol import model
from kvstore.protocol.errors import Refused

if TYPE_CHECKING:
    from kvstore.client.client import Client


@click.command(cls=DataCommand)
@click.argument("key", required=False)
@click.argument("end", required=False)
@click.option("--prefix", is_flag=True, help="Watch every key that starts with KEY.")
@click.option(
    "--from-revision",
    type=Integer(0, model.INT64_MAX),
    default=0,
    help="Start at this revision. By default, show only new changes.",
)
@click.option("--future", is_flag=True, help="Wait if the store has not reached --from-revision yet.")
@click.option("--prev", is_flag=True, help="Also show the old value.")
@click.option("--no-puts", is_flag=True, help="Show only deletions.")
@click.option("--no-deletes", is_flag=True, help="Show only puts.")
@click.option(
    "--count", type=Integer(0), default=0, help="Exit after this many changes. By default, run until interrupted."
)
@encoding_option
@output_option
@connection_options
def watch(
    key: str | None,
    end: str | None,
    prefix: bool,
    from_revision: int,
    future: bool,
    prev: bool,
    no_puts: bool,
    no_deletes: bool,
    count: int,
    encoding: str,
    output: str,
    connection: Connection,
) -> None:
    """Show every change to a key, a range or a prefix.

    \b
      kvstore watch                          all keys
      kvstore watch user/1                   one key
      kvstore watch order/ --prefix          all keys that start with order/
      kvstore watch order/1 order/5          from order/1 up to, not including, order/5

    The command runs until you press Ctrl-C. If a node fails, it continues with another one. If no node can be reached
    for --timeout seconds, it exits with code 3. With --output json, each change is one line of JSON.
    """
    if no_puts and no_deletes:
        raise click.UsageError("--no-puts and --no-deletes are mutually exclusive")
    start, stop = parse_range(key, end, prefix, encoding)

    async def follow(client: Client) -> None:
        event_count = 0
        async with client.watch(
            start, stop, from_revision=from_revision, future=future, prev=prev, puts=not no_puts, deletes=not no_deletes
        ) as events:
            if sys.stderr.isatty():
                echo(f"watching from revision {events.next_revision}; press Ctrl-C to stop", err=True)
            async for event in events:
                if output == "table":
                    _print_event(event, encoding)
                else:
                    kind = "delete" if event.deleted else "put"
                    print_json({"type": kind, **as_json(event, encoding)}, compact=True)
                event_count += 1
                if event_count == count or is_output_lost():
                    return

    connection.call(follow)


@click.command()
@click.argument("revision", type=Integer(1, model.INT64_MAX), required=False)
@output_option
@connection_options
def compact(revision: int | None, output: str, connection: Connection) -> None:
    """Discard the history before REVISION, or all history.

    \b
      kvstore compact 41000
      kvstore compact

    Older revisions can then no longer be read or watched. You rarely need this, because the cluster automatically
    keeps only an hour of history, a million log entries or 1 GiB, whichever is least.

    If a continuous backup has not saved these revisions yet, the command waits for it, for up to a minute.
    """

    async def run(client: Client) -> int:
        return (await client.compact(revision)).revision if revision else await compact_all(client)

    with progress("compacting (waits for any continuous backup to catch up)"):
        compacted_revision = connection.call(run)
    print_result(output, {"compacted_revision": compacted_revision}, f"compacted up to revision {compacted_revision}")


async def compact_all(client: Client) -> int:
    """Discard all history, and return the compacted revision."""
    revision = 0
    # History is stored in epochs (runs of revisions), and only whole epochs are deleted. With concurrent writers, the
    # first request only closes the current epoch, and the second deletes it.
    for _ in range(2):
        revision = (await client.range(prefix=b"", limit=1, keys_only=True)).revision
        try:
            await client.compact(revision)
        except Refused as error:
            if error.code != "revision_compacted":  # means that nothing was written since the last compaction
                raise
    return revision


def _print_event(event: model.Event, encoding: str) -> None:
    kind, colour = ("del", "red") if event.record is None else ("put", "green")
    text = format_key(event.key, encoding)
    if event.record is not None:
        text += f" = {format_bytes(event.record.value, encoding)}"
    if event.prev is not None:
        text += f"  (before: {format_bytes(event.prev.value, encoding)})"
    echo(text, prefix=f"{event.revision:>10}  {click.style(kind, fg=colour)}  ")
