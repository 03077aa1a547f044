"""Background writers whose acknowledged writes are checked afterwards."""

from __future__ import annotations

import asyncio
import itertools

from bench.rig.patience import PATIENCE_S
from kvstore import Client
from tests.support.length import length

WRITER_COUNT = 4
# Keeps the writers from saturating the CPU.
WRITE_INTERVAL_S = length(short=0.01, long=0.0)


class Load:
    def __init__(self, kv: Client) -> None:
        self._kv = kv
        self._numbers = itertools.count()
        self.acknowledged: list[int] = []
        self.tasks = [asyncio.ensure_future(self._write()) for _ in range(WRITER_COUNT)]

    async def _write(self) -> None:
        while True:
            number = next(self._numbers)
            await self._kv.put(b"load/%d" % number, b"%d" % number, timeout=PATIENCE_S)
            self.acknowledged.append(number)
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        results = await asyncio.gather(*self.tasks, return_exceptions=True)
        assert all(isinstance(result, asyncio.CancelledError) for result in results), results

    async def check(self) -> None:
        stored = {record.key: record.value async for record in self._kv.scan(prefix=b"load/", level="linearizable")}
        lost = [number for number in self.acknowledged if stored.get(b"load/%d" % number) != b"%d" % number]
        assert not lost, f"{len(lost)} of {len(self.acknowledged)} acknowledged writes were lost"
