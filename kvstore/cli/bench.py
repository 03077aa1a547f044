"""The `kvstore bench` command, which measures a running cluster through the public client."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import cycle, product

import click
from msgspec import Struct

from kvstore import AccessDenied, Client, LeaseNotFound, OutcomeUnknown, Put, RecordExists, Unavailable, absent
from kvstore.cli.shared.options import BYTES, Connection, Number, connection_options, output_option
from kvstore.cli.shared.output import echo, print_json, print_table, progress
from kvstore.cli.shared.text import as_json, to_key

_KEYS = 100  # more than there are callers, and few enough to create in one transaction
_VALUE = b"x" * 100
_LEASE_TTL_S = 10.0  # long enough to survive an election
# Gets come first, so that a put fails if the lease was lost and the gets were reading missing keys.
_ROWS = tuple(product(("get", "put"), (1, 64)))
# Bounds our memory, and keeps the puts to a fifth of the million log entries that a node retains as history.
_CALLS_PER_ROW_MAX = 100_000
_CLIENT_BOUND_CORES = 0.8  # an event loop can use one core, and seldom gets all of it
_COLUMNS = ("operation", "callers", "per second", "p50 ms", "p99 ms", "max ms", "client CPU")


class Row(Struct, frozen=True, kw_only=True):
    operation: str
    callers: int
    calls: int
    per_second: float
    p50_ms: float
    p99_ms: float
    max_ms: float
    client_cores: float
    is_client_bound: bool


@click.command()
@click.option("--seconds", type=Number(0.01, 600), default=15, show_default=True, help="The total duration.")
@click.option("--prefix", type=BYTES, default="bench/", show_default=True, help="Where to create the temporary keys.")
@output_option
@connection_options
def bench(seconds: float, prefix: str, output: str, connection: Connection) -> None:
    """Measure the rate and latency of gets and puts. This puts the cluster under full load.

    \b
      kvstore bench --dev data
      kvstore bench --prefix app/bench/ -o json     with an access key that is limited to app/

    It uses 100 new keys with 100-byte values, which are deleted at the end, or expire about 10 seconds after the
    command is killed. Gets are linearizable. A row ends early after 100,000 calls. Like any write, each put reaches
    watchers and continuous backups, and counts towards the quota until its history expires.
    """
    key_prefix = to_key(prefix, "utf8")
    echo(f"Putting the cluster under full load for about {seconds:g} s, which slows its other clients.", err=True)
    try:
        rows = connection.call(lambda client: _measure_rows(client, key_prefix, seconds / len(_ROWS)))
    except AccessDenied:
        raise AccessDenied(f"this access key needs read and write access to {prefix!r}, or another --prefix") from None
    except (LeaseNotFound, OutcomeUnknown) as error:  # only temporary keys are affected, so a retry is safe
        raise Unavailable(f"the benchmark was aborted, and its keys will expire: {error.message}") from None
    if output == "json":
        print_json({"rows": as_json(tuple(rows))})
    else:
        print_table(_COLUMNS, map(_format_row, rows))


async def _measure_rows(client: Client, prefix: bytes, row_s: float) -> list[Row]:
    run_id = secrets.token_hex(8).encode()
    keys = [b"%b%b/%d" % (prefix, run_id, number) for number in range(_KEYS)]
    rows: list[Row] = []
    async with client.lease(_LEASE_TTL_S) as lease:
        if not await client.txn([absent(key) for key in keys], [Put(key, _VALUE, lease.id) for key in keys]):
            raise RecordExists("a randomly named key already exists; run the command again")
        put = partial(client.put, value=_VALUE, lease=lease.id)
        with progress("Measuring") as report:
            for operation, callers in _ROWS:
                report(len(rows) + 1, len(_ROWS), f"Measuring {operation}s, {callers} at a time")
                rows.append(await _measure(operation, put if operation == "put" else client.get, keys, callers, row_s))
    return rows


async def _measure(
    operation: str, call: Callable[[bytes], Awaitable[object]], keys: list[bytes], callers: int, seconds: float
) -> Row:
    """Repeat `call` in concurrent loops. Every call is awaited and counted, even if it ends after `seconds`."""
    latencies_ms: list[float] = []
    next_keys = cycle(keys)
    started_at = time.perf_counter()
    cpu_before_s = time.thread_time()

    async def repeat_call() -> None:
        while len(latencies_ms) + callers <= _CALLS_PER_ROW_MAX:
            sent_at = time.perf_counter()
            await call(next(next_keys))
            latencies_ms.append(1000 * (time.perf_counter() - sent_at))
            if time.perf_counter() - started_at >= seconds:
                return

    await asyncio.gather(*(repeat_call() for _ in range(callers)))
    elapsed_s = time.perf_counter() - started_at
    client_cores = (time.thread_time() - cpu_before_s) / elapsed_s
    latencies_ms.sort()
    calls = len(latencies_ms)
    return Row(
        operation=operation,
        callers=callers,
        calls=calls,
        per_second=calls / elapsed_s,
        p50_ms=latencies_ms[calls // 2],
        p99_ms=latencies_ms[calls * 99 // 100],
        max_ms=latencies_ms[-1],
        client_cores=client_cores,
        is_client_bound=client_cores >= _CLIENT_BOUND_CORES,
    )


def _format_row(row: Row) -> tuple[str, ...]:
    latencies = (f"{latency_ms:.2f}" for latency_ms in (row.p50_ms, row.p99_ms, row.max_ms))
    client_cpu = f"{row.client_cores:.0%}{' (the bottleneck)' if row.is_client_bound else ''}"
    return row.operation, str(row.callers), f"{row.per_second:,.0f}", *latencies, client_cpu
