"""A flash sale workload: all clients order the same product until it has sold out, then move on to the next."""

from __future__ import annotations

from random import Random

from kvstore import Add, Client, Put
from tests.support.checkers.history import History
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.transactions.sale import SoldOut, check_sale
from tests.support.workloads.base import run_step_or_burst, write_initial_state
from tests.support.workloads.transactions.receipts import Receipts

STOCK = 20
# More than `STOCK`, because overselling would happen after the last unit is sold.
ORDERS_PER_PRODUCT = 30


class SaleWorkload:
    name = "sale"

    def __init__(self, history: History, *, timeout_s: float, products: int, prefix: bytes = b"sale/") -> None:
        """Create a sale of `products` products. Once all have sold out, clients keep ordering the last one."""
        self.history = history.part(self.name)
        self._receipts = Receipts(self.history, timeout_s, prefix)
        self._products = [f"p{number}" for number in range(1, products + 1)]
        self._order_count = 0

    async def set_up(self, kv: Client) -> None:
        puts = [Put(self._receipts.number_key(product), b"%d" % STOCK) for product in self._products]
        await write_initial_state(kv, puts, self._receipts.timeout_s)

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        product = self._products[min(self._order_count // ORDERS_PER_PRODUCT, len(self._products) - 1)]
        roll = rng.random()
        if roll >= 0.75:
            await self._receipts.read(kv, worker, product, is_local=roll >= 0.87)
            return
        self._order_count += 1
        decrement = Add(self._receipts.number_key(product), -1, min=0)
        entry, rejection = await self._receipts.issue(
            kv,
            worker,
            product,
            decrement,
            optimistic=rng.random() < 0.3,
            receipt_first=rng.random() < 0.5,
            expected_codes=("out_of_range",),
        )
        if rejection is not None:
            entry.ok(SoldOut())

    async def finish(self, kv: Client) -> None:
        for product in self._products:
            await self._receipts.final_read(kv, product)

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        for product in self._products:
            check_sale(self._receipts.entries(product), STOCK)
