"""The `kvstore index` commands."""

from __future__ import annotations

import sys

import click

from kvstore import Client, IndexState, IndexStatus, KvError, OutcomeUnknown, Refused, key_bytes, show_key
from kvstore.cli.data.records import EXIT_NOT_FOUND
from kvstore.cli.shared.options import Connection, connection_options, output_option
from kvstore.cli.shared.output import echo, print_json, print_result, print_table, progress
from kvstore.cli.shared.text import to_key
from kvstore.client.index_building import steps
from kvstore.protocol.model import SetIndex


@click.group(name="index")
def group() -> None:
    """List and drop the indexes of collections.

    \b
      kvstore index list
      kvstore index drop transfers ref

    Programs create indexes by declaring them in `kv.collection`.
    """


@group.command(name="list")
@output_option
@connection_options
def list_indexes(output: str, connection: Connection) -> None:
    """List the indexes of the collections that you may read.

    \b
      kvstore index list
      kvstore index list --output json

    An index is `building`, `ready` or `dropping`. If its count of records stops growing, the work was interrupted:
    call `build_indexes` in the program, or drop the index.
    """
    indexes = sorted(connection.call(Client.indexes), key=lambda index: (index.prefix, index.name))
    if output == "json":
        print_json([_to_json(index) for index in indexes])
    else:
        print_table(("collection", "name", "fields", "unique", "state"), map(_to_row, indexes))


@group.command()
@click.argument("collection")
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@output_option
@connection_options
def drop(collection: str, name: str, yes: bool, output: str, connection: Connection) -> int:
    """Drop an index, and keep the records.

    \b
      kvstore index drop transfers ref
      kvstore index drop '("loyalty", "rewards")' user --yes

    First remove its declaration from every program, because they would build it again. If the command is interrupted,
    repeat it. If there is no such index, the exit code is 6.
    """
    prefix = to_key(collection, "utf8") if collection.startswith("(") else key_bytes((collection,))
    subject = f"index '{name}' of {show_key(prefix)}"
    index = {(index.prefix, index.name): index for index in connection.call(Client.indexes)}.get((prefix, name))
    if index is None:
        echo(f"there is no {subject}, or you may not read the collection; check with `kvstore index list`", err=True)
        return EXIT_NOT_FOUND
    if not yes:
        effect = "accept duplicates" if index.spec.is_unique else "have to build it again for any lookup"
        echo(f"Without the {subject}, the store will {effect}. To continue, type its name:", err=True)
        if sys.stdin.buffer.readline().strip() != name.encode():
            raise Refused("not confirmed, so nothing was changed; in a script, pass --yes")
    connection.call(lambda client: _run_steps(client, SetIndex(prefix, name, None)))
    print_result(output, {"collection": show_key(prefix), "name": name, "dropped": True}, f"dropped the {subject}")
    return 0


async def _run_steps(client: Client, request: SetIndex) -> None:
    """Raise `OutcomeUnknown` for a failure after the first step, because other errors imply that nothing changed."""
    has_started = False
    try:
        with progress("Removing entries") as report:
            async for status in steps(client._submitter, request, None):
                has_started = True
                report(status.done, 0)
    except KvError as error:
        if not has_started:
            raise
        raise OutcomeUnknown(
            "the index is no longer maintained, but some of its entries may remain. Run the command again to remove "
            f"them. It failed with: [{error.code}] {error.message}"
        ) from error


def _to_json(index: IndexStatus) -> dict[str, object]:
    return {
        "collection": show_key(index.prefix),
        "name": index.name,
        "fields": [field.name for field in index.spec.fields],
        "unique": index.spec.is_unique,
        "state": index.state.name.lower(),
        "done": None if index.state is IndexState.READY else index.done,
    }


def _to_row(index: IndexStatus) -> tuple[str, ...]:
    fields = ", ".join(field.name for field in index.spec.fields)
    state = index.state.name.lower() + (f", {index.done:,} records so far" if index.done else "")
    return show_key(index.prefix), index.name, fields, "yes" if index.spec.is_unique else "no", state
