"""The `get`, `put`, `add`, `del`, `range` and `txn` commands."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING, BinaryIO

import click

from kvstore.cli.shared.options import (
    BYTES,
    Connection,
    DataCommand,
    Integer,
    connection_options,
    encoding_option,
    output_option,
)
from kvstore.cli.shared.output import echo, print_json, print_result, write_bytes
from kvstore.cli.shared.text import as_json, format_bytes, format_key, print_records, to_bytes, to_key
from kvstore.protocol import model
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused
from kvstore.protocol.model import key_after

if TYPE_CHECKING:
    from kvstore.client.client import Client

EXIT_NOT_FOUND = 6

level_option = click.option(
    "--level",
    type=click.Choice(["linearizable", "local"]),
    default="linearizable",
    show_default=True,
    help="Read consistency: 'linearizable' sees every acknowledged write; 'local' reads from one node and may be "
    "stale.",
)
revision_option = click.option(
    "--revision", type=Integer(0), default=0, help="Read the store as it was at this revision."
)


@click.command(cls=DataCommand)
@click.argument("key")
@click.option("--value-only", is_flag=True, help="Print the value's raw bytes, even to a terminal.")
@level_option
@revision_option
@encoding_option
@click.option(
    "--output",
    "-o",
    type=click.Choice(["value", "table", "json"]),
    default="value",
    show_default=True,
    help="Print the value only, or the whole record.",
)
@connection_options
def get(
    key: str, value_only: bool, level: str, revision: int, encoding: str, output: str, connection: Connection
) -> int:
    """Print the value of KEY.

    \b
      kvstore get user/1
      kvstore get '("user", 1)'              a key that is a tuple
      kvstore get logo > logo.png
      kvstore get user/1 --output json       the whole record

    If there is no such key, the exit code is 6.

    Output to a file or a pipe contains the value's raw bytes. On a terminal, control characters are escaped.
    """
    raw_key = to_key(key, encoding)
    record = connection.call(lambda client: client.get(raw_key, level=level, revision=revision))  # type: ignore[call-overload]
    if record is None:
        if output == "json":
            print_json(None)
        else:
            echo(f"no such key: {key}", err=True)
        return EXIT_NOT_FOUND
    if value_only or (output == "value" and encoding == "utf8" and not sys.stdout.isatty()):
        write_bytes(record.value)
    elif output == "value":
        echo(format_bytes(record.value, encoding), keep="\n\t")
    elif output == "json":
        print_json(as_json(record, encoding))
    else:
        print_records([record], encoding)
    return 0


@click.command(cls=DataCommand, dashes_after=1)
@click.argument("key")
@click.argument("value", required=False)
@click.option("--stdin", is_flag=True, help="Read the value from standard input, and take no VALUE.")
@click.option(
    "--lease",
    type=Integer(0, model.LEASE_ID_MAX),
    default=0,
    help="Delete the key when the lease with this id expires or is revoked.",
)
@click.option(
    "--ttl", type=Integer(1, model.LEASE_TTL_MS_MAX // 1000), metavar="SECONDS", help="Delete the key after this time."
)
@encoding_option
@output_option
@connection_options
def put(
    key: str,
    value: str | None,
    stdin: bool,
    lease: int,
    ttl: int | None,
    encoding: str,
    output: str,
    connection: Connection,
) -> None:
    """Set KEY to VALUE.

    \b
      kvstore put user/1 Ada
      kvstore put code/ada 1234 --ttl 60     deleted after a minute
      kvstore put logo - < logo.png          read the value from standard input
      kvstore put -- "$KEY" "$VALUE"         in a script

    After --, neither argument is taken for an option or for standard input, and the VALUE - is rejected as ambiguous.
    This form stores every value:

    \b
      printf %s "$VALUE" | kvstore put --stdin -- "$KEY"
    """
    if stdin == (value is not None):
        raise click.UsageError("pass either VALUE or --stdin")
    if ttl and lease:
        raise click.UsageError("--ttl and --lease are mutually exclusive")
    raw_key = to_key(key, encoding)
    data = (
        sys.stdin.buffer.read(model.VALUE_BYTES_MAX + 1) if value is None or value == "-" else to_bytes(value, encoding)
    )
    result = connection.call(lambda client: client.put(raw_key, data, ttl=ttl, lease=lease))
    print_result(output, {"revision": result.revision}, f"revision {result.revision}")


_INT64 = Integer(model.INT64_MIN, model.INT64_MAX)


@click.command(cls=DataCommand)
@click.argument("key")
@click.argument("delta", type=_INT64)
@click.option("--min", "lowest", type=_INT64, help="Fail if the result would be less than this value.")
@click.option("--max", "highest", type=_INT64, help="Fail if the result would be greater than this value.")
@encoding_option
@output_option
@connection_options
def add(
    key: str, delta: int, lowest: int | None, highest: int | None, encoding: str, output: str, connection: Connection
) -> None:
    """Add DELTA to the number at KEY, and print the sum.

    \b
      kvstore add visitors 1
      kvstore add stock/42 -1 --min 0        take one from stock, if there is one

    A missing key counts as 0. If the sum is out of bounds, or if the value is not a number, nothing changes and the
    exit code is 1.
    """
    raw_key = to_key(key, encoding)
    result = connection.call(lambda client: client.add(raw_key, delta, min=lowest, max=highest))
    print_result(output, as_json(result), str(result.value))


@click.command(name="del", cls=DataCommand)
@click.argument("key")
@click.argument("other_keys", nargs=-1, metavar="")
@click.option("--end", type=BYTES, metavar="END", help="Delete every key from KEY up to, not including, END.")
@click.option("--prefix", is_flag=True, help="Delete every key that starts with KEY.")
@click.option("--paged", is_flag=True, help="Delete in batches. Not atomic, but has no size limit.")
@encoding_option
@output_option
@connection_options
def delete(
    key: str,
    other_keys: tuple[str, ...],
    end: str | None,
    prefix: bool,
    paged: bool,
    encoding: str,
    output: str,
    connection: Connection,
) -> None:
    """Delete a key, a range of keys, or a prefix.

    \b
      kvstore del user/1                     one key
      kvstore del user/1 --end user/5        from user/1 up to, not including, user/5
      kvstore del user/1 --end 'b""'         from user/1 on
      kvstore del user/ --prefix             all keys that start with user/
      kvstore del 'b""' --prefix             all keys

    At most 25,000 records or 32 MiB are deleted, atomically. For more, add --paged.
    """
    if other_keys:
        first, last = shlex.quote(key), shlex.quote(other_keys[-1] or 'b""')
        raise click.UsageError(
            "`kvstore del` takes one key, so nothing was deleted. Choose a form below, and keep any options.\n"
            f"To delete each key, run it once per key:\n  kvstore del {first}\n  kvstore del {last}\n"
            f"To delete the whole range between them, name its end:\n  kvstore del {first} --end {last}"
        )
    start, stop = parse_range(key, end, prefix, encoding)
    if stop is not None and any(bound in ("", "()") for bound in (key, end)):
        raise click.UsageError(
            "KEY or END is empty, perhaps because a variable is not set, so nothing was deleted. To delete a range "
            "without that bound, write the empty key as 'b\"\"', and omit --encoding. This deletes all keys:\n"
            "  kvstore del 'b\"\"' --prefix"
        )
    try:
        result = connection.call(
            lambda client: delete_paged(client, start, stop) if paged else client.delete(start, end=stop)
        )
    except Refused as error:
        if error.code != "range_too_large":
            raise
        raise Refused(f"{error.message}. To delete page by page, add --paged", code=error.code) from None
    document = {"revision": result.revision, "deleted": result.deleted}
    print_result(output, document, f"deleted {result.deleted}, revision {result.revision}")


async def delete_paged(client: Client, start: bytes, end: bytes | None) -> model.DeleteResult:
    """Delete a range page by page, and return the combined result.

    Each page is small enough to delete in one request. Concurrently written keys are deleted too if they sort after the
    current page. A failure after the first page raises `OutcomeUnknown`, because other errors would imply that nothing
    changed.
    """
    deleted_count = 0
    while True:
        try:
            page = await client.range(start, end, limit=model.SCANNED_MAX)
            if not page.records:
                return model.DeleteResult(page.revision, deleted_count)
            page_end = key_after(page.records[-1].key)
            result = await client.delete(start, end=page_end)
        except KvError as error:
            if not deleted_count:
                raise
            raise OutcomeUnknown(
                f"at least {deleted_count:,} records were deleted, but some may remain. Run the command again to "
                f"delete the rest. It failed with: [{error.code}] {error.message}"
            ) from error
        deleted_count += result.deleted
        if not page.more:
            return model.DeleteResult(result.revision, deleted_count)
        start = page_end


@click.command(name="range", cls=DataCommand)
@click.argument("key", required=False)
@click.argument("end", required=False)
@click.option("--prefix", is_flag=True, help="List every key that starts with KEY.")
@click.option("--after", type=BYTES, metavar="KEY", help="Continue after this key (with --reverse: before it).")
@click.option("--limit", type=Integer(0), default=0, help="List at most this many keys.")
@click.option("--keys-only", is_flag=True, help="Print only the keys, one per line.")
@click.option("--count-only", is_flag=True, help="Print only the number of keys.")
@click.option("--reverse", is_flag=True, help="List in descending order.")
@level_option
@revision_option
@encoding_option
@output_option
@connection_options
def range_(
    key: str | None,
    end: str | None,
    prefix: bool,
    after: str | None,
    limit: int,
    keys_only: bool,
    count_only: bool,
    reverse: bool,
    level: str,
    revision: int,
    encoding: str,
    output: str,
    connection: Connection,
) -> None:
    """List keys and their values.

    \b
      kvstore range                          all keys
      kvstore range order/1                  one key
      kvstore range order/1 order/5          from order/1 up to, not including, order/5
      kvstore range order/1 ""               from order/1 on
      kvstore range order/ --prefix          all keys that start with order/
      kvstore range '("order",)' --prefix    all tuples whose first part is "order"

    One call lists at most 1 MiB. If there are more keys, standard error says which options to add for the next page.
    In JSON, "more" is then true. Continue with --after and the last key. Add the same --revision, so that all pages
    come from the same snapshot.
    """
    start, stop = parse_range(key, end, prefix, encoding)
    if after is not None:
        start, stop = _remaining_range(start, stop, to_key(after, encoding), reverse)

    async def read(client: Client) -> model.RangeResult:
        return await client.range(
            start, stop, limit=limit or model.SCANNED_MAX, revision=revision, keys_only=keys_only,
            count_only=count_only, reverse=reverse, level=level,  # type: ignore[arg-type]
        )  # fmt: skip

    result = connection.call(read)
    if output == "json":
        print_json(as_json(result, encoding))
        return
    if count_only:
        echo(str(result.count))
        return
    if keys_only:
        for record in result.records:
            echo(format_key(record.key, encoding))
    else:
        print_records(result.records, encoding)
    summary = f"revision {result.revision}, keys: {len(result.records)}"
    if result.more:
        last_key = shlex.quote(format_key(result.records[-1].key, encoding))
        summary += (
            f" of at least {result.count}. For the next page, add: --after {last_key} --revision {result.revision}"
        )
    echo(summary, err=True)


def _remaining_range(start: bytes, stop: bytes | None, after: bytes, reverse: bool) -> tuple[bytes, bytes]:
    """Return the bounds of the range that remains after a page ending at `after`. Raises `click.UsageError`."""
    if stop is None:
        raise click.UsageError("--after needs a range rather than a single key: pass END or --prefix")
    if reverse and not after:
        return b"\0", b"\0"  # no key precedes the empty key, but an empty end would mean "unbounded"
    if reverse:
        return start, max(start, min(after, stop) if stop else after)
    next_key = max(start, key_after(after))
    return min(next_key, stop) if stop else next_key, stop


@click.command()
@click.argument("file", type=click.File("rb"), default="-")
@encoding_option
@output_option
@connection_options
def txn(file: BinaryIO, encoding: str, output: str, connection: Connection) -> None:
    """Run several operations as one atomic transaction.

    \b
      kvstore txn order.json
      kvstore txn < order.json

    If all conditions in "compare" hold, the operations in "success" are applied; otherwise those in "failure" are.
    Either all of them take effect, or none. This example takes one from stock and writes the order, if there is no such
    order yet:

    \b
      {
        "compare": [{"key": "order/7", "target": "version", "relation": "==", "operand": 0}],
        "success": [
          {"add":    {"key": "stock/42", "delta": -1, "min": 0}},
          {"put":    {"key": "order/7", "value": "one"}}
        ],
        "failure": [{"range": {"start": "order/7"}}]
      }

    \b
    The operations and their fields:
      put      key, value, ttl, lease, prev
      add      key, delta, min, max
      append   prefix, value, ttl, lease
      delete   start, end, prev
      range    start, end, limit, revision, keys_only, count_only, reverse
      txn      compare, success, failure

    \b
    A condition has these fields:
      key, end   one key, or a range of keys
      target     value, number, version, create_revision, mod_revision, lease or count
      relation   ==, !=, < or >
      operand    a value for the target "value", otherwise a number

    Keys and values are strings, written as in the arguments and output of other commands, or {"base64": "…"}. A key
    that is a tuple may also be a list: ["order", 7]. A UUID in such a list is {"uuid": "…"}.
    Without "end", "start" is one key. An "end" of "" means no upper bound. "ttl" is in seconds.
    """
    from kvstore.cli.data import txn_text

    request = txn_text.parse(file.read(8 * model.REQUEST_BYTES_MAX), encoding)

    async def commit(client: Client) -> model.TxnResult:
        return await client.txn(request.compare, request.success, request.failure)

    result = connection.call(commit)
    if output == "json":
        print_json(txn_text.result_json(result, encoding))
        return
    echo(f"{'succeeded' if result.succeeded else 'condition failed'}, revision {result.revision}")
    for line in txn_text.result_lines(result, encoding):
        echo(line)


def parse_range(key: str | None, end: str | None, prefix: bool, encoding: str) -> tuple[bytes, bytes | None]:
    """Convert KEY, END and --prefix to `(start, end)` for `Client.range`."""
    if key is None:
        return b"", b""
    start = to_key(key, encoding)
    if prefix:
        if end is not None:
            raise click.UsageError("END and --prefix are mutually exclusive")
        return start, model.prefix_end(start)
    return start, None if end is None else to_key(end, encoding)
