"""Calls `get` or `put` in a loop through a Python client, as an application would, and prints the latencies in seconds.

    python -P callers.py LIBRARY ADDRESS OPERATION CALLERS WARMUP_S WINDOW_S RECORDS_FILE

etcd's clients have their own environments, so this script imports only the library that it measures.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple


class _Library(NamedTuple):
    connect: Callable[[str], Any]  # returns a context manager for a client with `get` and `put`
    value_of: Callable[[Any], bytes]  # takes the result of `get`
    is_blocking: bool


_LIBRARIES = {
    "connect_sync": _Library(
        lambda address: import_module("kvstore").connect_sync(address), lambda record: record.value, is_blocking=True
    ),
    "connect": _Library(
        lambda address: import_module("kvstore").connect(address), lambda record: record.value, is_blocking=False
    ),
    "python-etcd3": _Library(
        lambda address: import_module("etcd3").client(*address.split(":")), lambda pair: pair[0], is_blocking=True
    ),
    "aetcd": _Library(
        lambda address: import_module("aetcd").Client(*address.split(":")), lambda pair: pair.value, is_blocking=False
    ),
}


class _Calls:
    """Supplies records to any number of callers, and times the calls that end within the window."""

    def __init__(self, records: dict[str, str], warmup_s: float, window_s: float) -> None:
        self.latencies_s: list[float] = []
        self._records = cycle([(key.encode(), value.encode()) for key, value in records.items()])
        self._warmup_s = warmup_s
        self._window_s = window_s

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        window_start = time.monotonic() + self._warmup_s
        window_end = window_start + self._window_s
        while (started_at := time.monotonic()) < window_end:
            yield next(self._records)
            if window_start <= (ended_at := time.monotonic()) < window_end:
                self.latencies_s.append(ended_at - started_at)


def _call_blocking(library: _Library, address: str, operation: str, calls: _Calls) -> None:
    with library.connect(address) as client:
        for key, value in calls:
            if operation == "put":
                client.put(key, value)
            else:
                assert len(library.value_of(client.get(key))) == len(value)


async def _call_concurrently(library: _Library, address: str, operation: str, calls: _Calls, tasks: int) -> None:
    async def call() -> None:
        for key, value in calls:
            if operation == "put":
                await client.put(key, value)
            else:
                assert len(library.value_of(await client.get(key))) == len(value)

    async with library.connect(address) as client:
        await asyncio.gather(*(call() for _ in range(tasks)))


def main() -> None:
    name, address, operation, callers, warmup_s, window_s, records_file = sys.argv[1:]
    library = _LIBRARIES[name]
    calls = _Calls(json.loads(Path(records_file).read_bytes()), float(warmup_s), float(window_s))
    if library.is_blocking:
        _call_blocking(library, address, operation, calls)
    else:
        asyncio.run(_call_concurrently(library, address, operation, calls, int(callers)))
    json.dump(calls.latencies_s, sys.stdout)


if __name__ == "__main__":
    main()
