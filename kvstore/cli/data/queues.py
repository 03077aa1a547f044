"""The `kvstore queue` commands."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import click

from kvstore import Client, DeadLetter, Key, Refused, TypedQueue, key_parts
from kvstore.cli.data.records import EXIT_NOT_FOUND
from kvstore.cli.shared.options import Connection, connection_options, output_option
from kvstore.cli.shared.output import echo, is_output_lost, print_json, print_result, progress
from kvstore.cli.shared.text import format_bytes, to_key, to_text
from kvstore.client.queue.typed import JobStatus
from kvstore.client.queue.upgrade import move_old_jobs

_T = TypeVar("_T")

ids_argument = click.argument("ids", metavar="ID...", nargs=-1, required=True)


@click.group(name="queue")
def group() -> None:
    """Count and list jobs, and list, retry or drop dead letters.

    \b
      kvstore queue counts emails
      kvstore queue jobs emails
      kvstore queue dead-letters emails
      kvstore queue retry emails welcome-7

    A dead letter is a job that has failed permanently. Name a queue as your program does in `kv.queue`: with text, a
    tuple such as '("emails", 7)', or bytes such as 'b"emails/"'. A queue that was never used appears empty.

    These commands are only for queues from `kv.queue`. Retry the shop's dead letters in its back office.
    """


@group.command()
@click.argument("name")
@output_option
@connection_options
def counts(name: str, output: str, connection: Connection) -> None:
    """Count the due, delayed, dead and failing jobs of a queue.

    \b
      kvstore queue counts emails

    Due jobs are running or waiting for a worker. Delayed jobs are scheduled for later, and include retries.
    Failing jobs are the due or delayed ones whose last attempt failed. Counting them reads every job.
    """

    async def count(queue: TypedQueue[Any]) -> dict[str, int]:
        totals = await queue.counts()
        read_count = 0
        failing_count = 0
        with progress("Reading jobs") as report:
            async for job in queue.jobs():
                read_count += 1
                failing_count += job.attempt > 0
                if read_count % 1000 == 0:
                    report(read_count, totals.due + totals.delayed)
        return {**totals._asdict(), "failing": failing_count}

    totals = _call_queue(connection, name, count)
    line = "{due} due, {delayed} delayed, {dead} dead".format_map(totals)
    if totals["failing"]:
        line += f"; {totals['failing']} failing, which `kvstore queue jobs` lists with their errors"
    print_result(output, totals, line)


@group.command()
@click.argument("name")
@output_option
@connection_options
def jobs(name: str, output: str, connection: Connection) -> None:
    """List the jobs of a queue with their failed attempts and last errors, sorted by due time.

    \b
      kvstore queue jobs emails
      kvstore queue jobs emails --output json

    A job is `delayed` until it is due. It is then `assigned` if a worker is running it or will as soon as it has a free
    slot, and otherwise `unassigned`. JSON output has one object per line.
    """

    async def print_jobs(queue: TypedQueue[Any]) -> None:
        async for job in queue.jobs():
            _print_job(job, output)
            if is_output_lost():
                return

    _call_queue(connection, name, print_jobs)


@group.command(name="dead-letters")
@click.argument("name")
@output_option
@connection_options
def dead_letters(name: str, output: str, connection: Connection) -> None:
    """List the dead letters of a queue, sorted by id.

    \b
      kvstore queue dead-letters emails
      kvstore queue dead-letters emails --output json

    JSON output has one object per line, whose `value` is a string with the job's JSON exactly as it is stored.
    """

    async def print_letters(queue: TypedQueue[Any]) -> None:
        async for letter in queue.dead_letters():
            _print_letter(letter, output)
            if is_output_lost():
                return

    _call_queue(connection, name, print_letters)


@group.command()
@click.argument("name")
@ids_argument
@output_option
@connection_options
def retry(name: str, ids: tuple[str, ...], output: str, connection: Connection) -> int:
    """Requeue dead letters, and reset their attempt counts.

    \b
      kvstore queue retry emails welcome-7 welcome-8

    Each id is handled separately and reported on its own line, so an error does not undo earlier ones. A missing or
    damaged dead letter is skipped, and the exit code is then 6. Put -- before ids that may start with a dash.
    """
    return _call_queue(connection, name, lambda queue: _apply_to_each(queue.retry, ids, "requeued", output))


@group.command()
@click.argument("name")
@ids_argument
@output_option
@connection_options
def drop(name: str, ids: tuple[str, ...], output: str, connection: Connection) -> int:
    """Delete dead letters permanently.

    \b
      kvstore queue drop emails welcome-7

    Each id is handled separately, as with `retry`. If a dead letter is missing, the exit code is 6.
    """
    return _call_queue(connection, name, lambda queue: _apply_to_each(queue.drop, ids, "dropped", output))


def _call_queue(connection: Connection, name: str, use: Callable[[TypedQueue[Any]], Awaitable[_T]]) -> _T:
    """Return `use(queue)`, after moving any jobs that earlier releases stored, so that an operator sees them too."""

    async def move_and_use(client: Client) -> _T:
        queue = _open_queue(client, name)
        try:
            await move_old_jobs(client, queue._layout.old_prefixes, queue._layout.queue)
        except Refused as error:
            # With a read-only key or a full store, leave the migration to the workers.
            if error.code not in ("access_denied", "quota_exceeded"):
                raise
        return await use(queue)

    return connection.call(move_and_use)


def _open_queue(client: Client, text: str) -> TypedQueue[Any]:
    name: Key = text
    try:
        if text.startswith("("):
            name = key_parts(to_key(text, "utf8"))
        elif text.startswith(('b"', "b'")):
            name = to_key(text, "utf8")
        return client.queue(name, object)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="NAME") from None


async def _apply_to_each(action: Callable[[str], Awaitable[bool]], ids: tuple[str, ...], verb: str, output: str) -> int:
    """Call `action` with each id, print the results, and return the exit code."""
    exit_code = 0
    for id in ids:
        is_done = await action(id)
        if output == "json":
            print_json({"id": id, verb: is_done}, compact=True)
        elif is_done:
            echo(f"{verb} {id}")
        if not is_done:
            echo(f"not {verb}: {id} is missing or damaged; check with `kvstore queue dead-letters`", err=True)
            exit_code = EXIT_NOT_FOUND
    return exit_code


def _print_job(job: JobStatus, output: str) -> None:
    if output == "json":
        print_json(asdict(job), compact=True)
        return
    echo(job.id)
    echo(f"  due       {_format_time(job.due_ms)} ({job.state})")
    echo(f"  attempts  {job.attempt} failed")
    if job.code:
        echo("  error     " + f"{job.detail} [{job.code}]".lstrip())


def _print_letter(letter: DeadLetter[Any], output: str) -> None:
    if output == "json":
        value, encoding = to_text(letter.json, "utf8")
        document = {
            "id": letter.id,
            "failed_ms": letter.failed_ms,
            "code": letter.code,
            "detail": letter.detail,
            "value": value,
            "value_encoding": encoding,
        }
        print_json(document, compact=True)
        return
    echo(letter.id)
    echo(f"  failed  {_format_time(letter.failed_ms)}")
    echo(f"  error   {letter.detail} [{letter.code}]")
    echo(f"  value   {format_bytes(letter.json, 'utf8')}")


def _format_time(time_ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms):%Y-%m-%d %H:%M:%S} UTC"
    except OverflowError:  # one forged record must not hide the others
        return f"{time_ms} ms since 1970"
