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
from tests.support.workloads.base import one_or_several
from tests.support.workloads.transactions.receipts import Receipts

# Switch to a new counter after this many, because every read returns all receipts.
RECEIPTS_PER_COUNTER = 60


class CounterWorkload:
    name = "counters"

    def __init__(self, history: History, *, timeout_s: float, hot: int = 2, prefix: bytes = b"counters/") -> None:
        self.history = history.part(self.name)
        self._receipts = Receipts(self.history, timeout_s, prefix)
        self._numbers = itertools.count(1)
        self._issued: dict[str, int] = {}
        self._hot = [self._new_counter() for _ in range(hot)]

    def _new_counter(self) -> str:
        name = f"c{next(self._numbers)}"
        self._issued[name] = 0
        return name

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because an absent counter reads as 0."""

    async def step(self, kv: Client, worker: int, chance: Random) -> None:
        await one_or_several(lambda: self._step(kv, worker, chance), chance)

    async def _step(self, kv: Client, worker: int, chance: Random) -> None:
        place = chance.randrange(len(self._hot))
        name = self._hot[place]
        kind = chance.random()
        if kind >= 0.8:
            await self._receipts.look(kv, worker, name, is_local=kind >= 0.9)
            return
        self._issued[name] += 1
        if self._issued[name] == RECEIPTS_PER_COUNTER:
            self._hot[place] = self._new_counter()
        if kind < 0.2:
            await self._receipts.issue_counted(kv, worker, name)
            return
        one = Add(self._receipts.number_key(name), 1)
        await self._receipts.issue(
            kv, worker, name, one, optimistic=chance.random() < 0.2, receipt_first=chance.random() < 0.5
        )

    async def finish(self, kv: Client) -> None:
        for name in self._issued:
            await self._receipts.last_look(kv, name)

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        for name in self._issued:
            check_receipts(self._receipts.entries(name), 0, 1)
