"""Loads many records fast: full transactions through the client library, several at a time.

Record `n` has the key `key_of(n)`. Values are random bytes, which do not compress. The keys are written in order, which
is the easiest load for the store. The writes after it are harder.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import uvloop
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

import kvstore
from bench.common.results import BenchError
from kvstore import KvError, Put

KEY_BYTES = 15
# A transaction holds at most 1,024 operations, and a request 1.5 MiB. A quarter of a log entry keeps the entries full
# and the pipeline busy. With records of 200 bytes, 200 to 1,000 records per transaction are equally fast.
_TXN_RECORDS = 1000
_TXN_BYTES = 256 * 1024
# Transactions at the same time: enough for the four log entries that the leader has in flight.
_UNDER_WAY = 12
_RESPONSE_S = 60.0

Loaded = Callable[[int], None]


def key_of(number: int) -> bytes:
    return b"scale/%09d" % number


def load(endpoints: str, first: int, last: int, value_bytes: int, loaded: Loaded = lambda count: None) -> float:
    """Write the records `[first, last)`. Return how many seconds it took. Raises BenchError.

    `loaded(count)` is called after each transaction.
    """
    began = time.monotonic()
    try:
        uvloop.run(_load(endpoints, first, last, value_bytes, loaded))
    except KvError as error:
        raise BenchError(f"loading records failed: {error}") from error
    return time.monotonic() - began


async def _load(endpoints: str, first: int, last: int, value_bytes: int, loaded: Loaded) -> None:
    each = max(1, min(_TXN_RECORDS, _TXN_BYTES // (KEY_BYTES + value_bytes)))
    starts = iter(range(first, last, each))
    chance = random.Random(first)

    async def write() -> None:
        for start in starts:
            numbers = range(start, min(start + each, last))
            values = chance.randbytes(len(numbers) * value_bytes)
            await kv.txn(
                success=[
                    Put(key_of(number), values[at * value_bytes : (at + 1) * value_bytes])
                    for at, number in enumerate(numbers)
                ]
            )
            loaded(len(numbers))

    async with kvstore.connect(endpoints, timeout_s=_RESPONSE_S) as kv, asyncio.TaskGroup() as writers:
        for _ in range(_UNDER_WAY):
            writers.create_task(write())


def load_shown(endpoints: str, first: int, last: int, value_bytes: int, console: Console) -> float:
    """Do the same as `load`. Show a progress bar, and print a line at the end."""
    with bar("records", last - first, console) as loaded:
        took_s = load(endpoints, first, last, value_bytes, loaded)
    console.print(
        f"loaded {last - first:,} records of {KEY_BYTES + value_bytes:,} bytes in {took_s:.1f} s, "
        f"{(last - first) / took_s:,.0f}/s",
        highlight=False,
    )
    return took_s


@contextmanager
def bar(what: str, total: int, console: Console) -> Iterator[Loaded]:
    """Show a progress bar if the console is a terminal. Yield a function that advances it."""
    columns = (TextColumn(what), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as shown:
        task = shown.add_task(what, total=total)
        yield lambda count: shown.advance(task, count)
