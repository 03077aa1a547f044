"""How fast is a backup, compared with a scan of the same store? Measured without other writes, and with many.

The scan and the backup run in a process of their own, so the writers here do not slow them down. Half of each value is
random. So the values compress about as well as text.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from random import Random

from msgspec import Struct
from rich.console import Console
from rich.table import Table

import kvstore
from bench.cluster import Cluster
from bench.results import BenchError
from kvstore import Client, KvError, Put
from kvstore.backup.take import back_up

MIB = 1024 * 1024
# A backup must have at least this share of a scan's rate.
SHARE_MIN = 0.5
# Transactions at the same time; enough to keep three nodes busy.
_WRITERS = 4
_RECORDS_PER_WRITE = 32


class Options(Struct, frozen=True):
    """`rate_mib`: how much is written per second during the second scan and backup."""

    size_mib: int = 600
    value_bytes: int = 4096
    rate_mib: int = 32


class Reading(Struct, frozen=True):
    """The bytes that a scan or a backup has read, and how long it took."""

    size_bytes: int
    seconds: float

    @property
    def rate_mib(self) -> float:
        return self.size_bytes / MIB / self.seconds


def _scan(endpoints: str, _file: str) -> Reading:
    async def scan() -> int:
        async with kvstore.connect(endpoints, timeout_s=60.0) as client:
            return sum([len(record.key) + len(record.value) async for record in client.scan(prefix=b"")])

    return _timed(lambda: asyncio.run(scan()))


def _back_up(endpoints: str, path: str) -> Reading:
    size_bytes = 0

    def progress(done_bytes: int, _all_bytes: int) -> None:
        nonlocal size_bytes
        size_bytes = done_bytes

    async def backup() -> int:
        async with kvstore.connect(endpoints, timeout_s=60.0) as client:
            with open(path, "wb") as file:  # noqa: ASYNC230  # as the command does
                await back_up(client, file, "bench", progress)
                os.fsync(file.fileno())
        return size_bytes

    return _timed(lambda: asyncio.run(backup()))


def _timed(read: Callable[[], int]) -> Reading:
    began = time.monotonic()
    size_bytes = read()
    return Reading(size_bytes, time.monotonic() - began)


class _Load:
    """Writes records in turn: first all of them once, then again and again at a given rate."""

    def __init__(self, options: Options) -> None:
        self._chance = Random(1)
        self._value_bytes = options.value_bytes
        self._count = max(1, options.size_mib * MIB // options.value_bytes)
        self._next = 0
        self.written_bytes = 0

    async def fill(self, client: Client) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(_WRITERS):
                group.create_task(self._fill(client))

    async def _fill(self, client: Client) -> None:
        while self._next < self._count:
            await self._write(client)

    async def overwrite(self, client: Client, rate_mib: int) -> None:
        """Write at a rate until the task is cancelled."""
        began, before = time.monotonic(), self.written_bytes

        async def write() -> None:
            while True:
                due_s = (self.written_bytes - before) / (rate_mib * MIB)
                await asyncio.sleep(max(0.0, began + due_s - time.monotonic()))
                await self._write(client)

        async with asyncio.TaskGroup() as group:
            for _ in range(_WRITERS):
                group.create_task(write())

    async def _write(self, client: Client) -> None:
        first, self._next = self._next, self._next + _RECORDS_PER_WRITE
        half = self._value_bytes // 2
        await client.txn(
            success=[
                Put(b"%09d" % (number % self._count), self._chance.randbytes(half) + bytes(half))
                for number in range(first, first + min(_RECORDS_PER_WRITE, self._count))
            ]
        )
        self.written_bytes += _RECORDS_PER_WRITE * self._value_bytes


async def measure(endpoints: str, scratch: Path, options: Options) -> dict[str, tuple[Reading, Reading, float]]:
    """Measure a scan and a backup, without and with writes. Return both, and the MiB written per second meanwhile."""
    load, found = _Load(options), {}
    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(1, get_context("spawn")) as reader:
        async with kvstore.connect(endpoints, timeout_s=60.0) as client:
            await load.fill(client)
            for what, rate_mib in (("nobody writes", 0), (f"{options.rate_mib} MiB/s are written", options.rate_mib)):
                writing = asyncio.ensure_future(load.overwrite(client, rate_mib)) if rate_mib else None
                began, before = time.monotonic(), load.written_bytes
                scanned, backed_up = [
                    await loop.run_in_executor(reader, read, endpoints, str(scratch / "backup"))
                    for read in (_scan, _back_up)
                ]
                written_mib = (load.written_bytes - before) / MIB / (time.monotonic() - began)
                if writing is not None:
                    if writing.done():
                        await writing  # raises its error
                    writing.cancel()
                    await asyncio.wait([writing])
                found[what] = scanned, backed_up, written_mib
    return found


def run(options: Options, console: Console) -> int:
    """Start a cluster, measure and print. Return 0 if a backup is at least half as fast as a scan, otherwise 1."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as scratch:
        cluster = Cluster([])
        try:
            cluster.start(Path(scratch))
            found = asyncio.run(measure(",".join(cluster.endpoints), Path(scratch), options))
        except* KvError as errors:
            raise BenchError(f"a read or a write failed: {errors.exceptions[0]}") from errors
        finally:
            cluster.stop()
    table = Table("while", "scan", "backup", "share", "written meanwhile", box=None)
    for what, (scanned, backed_up, written_mib) in found.items():
        share = backed_up.rate_mib / scanned.rate_mib
        rates = (f"{reading.rate_mib:.0f} MiB/s in {reading.seconds:.1f} s" for reading in (scanned, backed_up))
        table.add_row(what, *rates, f"{share:.2f}", f"{written_mib:.0f} MiB/s")
    console.print(table)
    kept = all(backed_up.rate_mib >= SHARE_MIN * scanned.rate_mib for scanned, backed_up, _ in found.values())
    console.print(f"a backup is {'' if kept else 'NOT '}at least {SHARE_MIN:g} times as fast as a scan")
    return 0 if kept else 1
