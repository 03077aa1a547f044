"""A workload that atomically increments a counter and writes a receipt. The counter must equal the receipt count.

This exposes duplicate, lost and partial transactions. Some transactions derive the new value by counting the receipts,
which also exposes phantom reads.
"""

from __future__ import annotations

import itertools
from random import Random

from kvstore import Add, Client
from tests.support.checkers.history import History
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.transactions.receipts import check_receipts
from tests.support.workloads.base import run_step_or_burst
from tests.support.workloads.transactions.receipts import Receipts

# Switch to a new counter after this many, because every read returns all receipts.
RECEIPTS_PER_COUNTER = 60


class CounterWorkload:
    name = "counters"

    def __init__(self, history: History, *, timeout_s: float, hot: int = 2, prefix: bytes = b"counters/") -> None:
        self.history = history.part(self.name)
        self._receipts = Receipts(self.history, timeout_s, prefix)
        self._numbers = itertools.count(1)
        self._receipt_counts: dict[str, int] = {}
        self._active_counters = [self._new_counter() for _ in range(hot)]

    def _new_counter(self) -> str:
        name = f"c{next(self._numbers)}"
        self._receipt_counts[name] = 0
        return name

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because an absent counter reads as 0."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        index = rng.randrange(len(self._active_counters))
        name = self._active_counters[index]
        roll = rng.random()
        if roll >= 0.8:
            await self._receipts.read(kv, worker, name, is_local=roll >= 0.9)
            return
        self._receipt_counts[name] += 1
        if self._receipt_counts[name] == RECEIPTS_PER_COUNTER:
            self._active_counters[index] = self._new_counter()
        if roll < 0.2:
            await self._receipts.issue_counted(kv, worker, name)
            return
        increment = Add(self._receipts.number_key(name), 1)
        await self._receipts.issue(
            kv, worker, name, increment, optimistic=rng.random() < 0.2, receipt_first=rng.random() < 0.5
        )

    async def finish(self, kv: Client) -> None:
        for name in self._receipt_counts:
            await self._receipts.final_read(kv, name)

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        for name in self._receipt_counts:
            check_receipts(self._receipts.entries(name), 0, 1)
