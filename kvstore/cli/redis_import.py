"""The `kvstore redis import` command, which copies keys from a Redis server into the store."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, urlsplit

import click
from msgspec import Struct

from kvstore.cli.shared.options import BYTES, REDIS_ADDRESS, output_option
from kvstore.cli.shared.output import echo, print_json, print_table, progress
from kvstore.cli.shared.text import as_json, format_bytes
from kvstore.protocol.model import DATABASE_COUNT

if TYPE_CHECKING:
    from kvstore.redis.importer.server import Server
    from kvstore.redis.importer.transfer import ExtraKeys, Transfer

# URLs that contain a password must be passed in these environment variables.
_SOURCE_ENV = "REDIS_URL"
_TARGET_ENV = "KVSTORE_REDIS_URL"
_EXIT_INCOMPLETE = 1


class _Unavailable(click.ClickException):
    exit_code = 3


class Failure(Struct, frozen=True):
    database: int
    key: bytes
    type: str
    reason: str


@click.command("import")
@click.argument("source", envvar=_SOURCE_ENV, metavar="URL")
@click.option(
    "--to",
    "target",
    envvar=_TARGET_ENV,
    default=REDIS_ADDRESS,
    show_default=True,
    show_envvar=True,
    metavar="HOST:PORT",
    help="The address or URL of the gateway started by `kvstore redis`.",
)
@click.option(
    "--match", type=BYTES, default="*", metavar="PATTERN", help="Copy only keys that match a pattern, such as 'user:*'."
)
@click.option("--replace", "replaces", is_flag=True, help="Replace keys that already exist in the store.")
@click.option(
    "--extra-keys",
    type=click.Choice(["fail", "keep", "delete"]),
    default="fail",
    show_default=True,
    help="What to do with the store's Redis keys that the source does not have. Only the imported databases and the "
    "keys that --match selects are considered. Function libraries are considered if the whole server is imported.",
)
@output_option
def import_(source: str, target: str, match: str, replaces: bool, extra_keys: ExtraKeys, output: str) -> int:
    """Copy the keys of a Redis server into the store.

    \b
      kvstore redis import redis://10.0.0.5:6379/0
      kvstore redis import redis://10.0.0.5:6379 --match 'user:*'     from all databases
      REDIS_URL=redis://:PASSWORD@10.0.0.5:6379/0 kvstore redis import

    Keys go into the database with the same number, and keep their time to live. The Redis server is not modified.

    To resume an interrupted import, run it again: identical keys are skipped. Keys that differ, and keys that only the
    store has, are listed as failed. To update a trial copy, pass --replace --extra-keys delete.

    Programs can use the Redis server during the import, but changes to keys that were already copied are missed. Stop
    the programs before the final import.

    \b
    Exit code 0: all keys are in the store.
    Exit code 1: some keys differ or could not be copied, or a server refused to continue. The output says why.
    Exit code 3: a server cannot be reached. Run the same command again later.
    """
    transfers: list[Transfer] = []
    with _handle_redis_errors(transfers), progress("keys") as report:
        source_address = _Address(source)
        databases = _plan_transfers(source_address, _Address(target), overwrite=replaces, extra_keys=extra_keys)
        total = sum(size for _, size in databases) if match == "*" else 0
        done_count = 0
        for transfer, _ in databases:
            transfers.append(transfer)
            for count in transfer.run(match):
                done_count += count
                report(done_count, total)
        if match == "*":
            transfers[0].copy_libraries(is_whole_server=source_address.database is None)
    return _print_summary(transfers, output)


class _Address:
    """A Redis URL. `database` is None if the URL does not select one."""

    def __init__(self, text: str) -> None:
        """Parse a URL. Raises `click.UsageError` if it is malformed or its password is on the command line."""
        self.url = text if "://" in text else f"redis://{text}"
        try:
            parts = urlsplit(self.url)
            path = "" if parts.scheme == "unix" else parts.path.strip("/")
            number = parse_qs(parts.query).get("db", [path])[0]  # the query parameter takes precedence, as in redis-py
            self.database = int(number) if number else None
            (parts.hostname or "").encode("idna")  # fail now rather than during the DNS lookup
        except ValueError:  # its message may contain part of the password
            raise click.UsageError(
                "invalid address: expected redis://HOST:PORT/DATABASE, where DATABASE is a number"
            ) from None
        if parts.password and any(parts.password in argument for argument in sys.argv):
            raise click.UsageError(
                "the password is on the command line, where every user of this machine can read it: set the "
                f"environment variable {_SOURCE_ENV} instead, or {_TARGET_ENV} for the gateway"
            )

    def open(self, database: int) -> Server:
        from kvstore.redis.importer.server import Server

        try:
            return Server(self.url, database)
        except ValueError as error:
            raise click.UsageError(f"invalid address: expected redis://HOST:PORT/DATABASE: {error}") from None


def _plan_transfers(
    source: _Address, target: _Address, *, overwrite: bool, extra_keys: ExtraKeys
) -> list[tuple[Transfer, int]]:
    """Return `(transfer, key_count)` for each database. Raises `redis.RedisError`."""
    import redis

    from kvstore.redis.importer.transfer import Transfer

    if source.database is None and target.database is not None:
        raise click.UsageError("--to specifies a database, so the source URL must specify one too")
    if source.open(0).run_id() == target.open(0).run_id():
        raise click.UsageError("the source and the target are the same server; specify the gateway with --to")
    transfers: list[tuple[Transfer, int]] = []
    if source.database is None:
        # INFO alone is not enough, because a gateway omits the databases that it cannot count.
        numbers = sorted({*range(DATABASE_COUNT), *source.open(0).used_databases()})
    else:
        numbers = [source.database]
    for number in numbers:
        server = source.open(number)
        try:
            size = server.execute_one(("DBSIZE",))
        except redis.ResponseError:
            if number == source.database or not transfers:
                raise
            break  # this server has fewer databases
        transfer = Transfer(server, target.open(number), number, overwrite=overwrite, extra_keys=extra_keys)
        transfers.append((transfer, size))
    return transfers


@contextmanager
def _handle_redis_errors(transfers: list[Transfer]) -> Iterator[None]:
    import redis

    try:
        yield
    except redis.RedisError as error:
        text = ": ".join([*getattr(error, "__notes__", ()), str(error)])
        if isinstance(error, redis.AuthenticationError):
            text += (
                f" Set {_SOURCE_ENV} (for the source) or {_TARGET_ENV} (for --to) to redis://NAME:PASSWORD@HOST:PORT, "
                "and omit that address from the command line."
            )
        if copied := sum(transfer.copied.total() for transfer in transfers):
            text += f" ({copied:,} keys were copied before the error)"
        is_unavailable = isinstance(error, (redis.ConnectionError, redis.TimeoutError))
        error_class = (
            _Unavailable
            if is_unavailable and not isinstance(error, redis.AuthenticationError)
            else click.ClickException
        )
        raise error_class(text) from None


def _print_summary(transfers: list[Transfer], output: str) -> int:
    """Print the results, and return the exit code."""
    copied: Counter[str] = Counter()
    skipped: Counter[str] = Counter()
    failures = []
    for transfer in transfers:
        copied += transfer.copied
        skipped += transfer.skipped
        for key, reason in transfer.failures.items():
            failures.append(Failure(transfer.database, key.name, key.kind, reason))
    if deleted_count := sum(transfer.deleted_count for transfer in transfers):
        echo(f"Keys and libraries that were deleted because the source does not have them: {deleted_count:,}", err=True)
    if output == "json":
        print_json({"copied": copied, "kept": skipped, "failed": as_json(tuple(failures))})
        return _EXIT_INCOMPLETE if failures else 0
    if failures:
        print_table(
            ("database", "key", "type", "error"),
            [
                (str(failure.database), format_bytes(failure.key, "utf8"), failure.type, failure.reason)
                for failure in failures
            ],
        )
        echo("")
    failed = Counter(failure.type for failure in failures)
    rows = [(kind, copied[kind], skipped[kind], failed[kind]) for kind in sorted(copied | skipped | failed)]
    rows.append(("all", copied.total(), skipped.total(), failed.total()))
    print_table(
        ("type", "copied", "skipped", "failed"),
        [(kind, *[f"{number:,}" for number in numbers]) for kind, *numbers in rows],
    )
    return _EXIT_INCOMPLETE if failures else 0
