"""Our store and our shop."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import kvstore
from bench.common.cluster import NODES, MeasuredCluster
from bench.common.results import BenchError
from bench.failover.trial import Client, WriteFailed
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from bench.sale.buyers import FIRST_USER_ID, Buyers
from bench.sale.connections import ConnectionPool
from bench.sale.measure import Run, count_webhooks, provider_auth, running
from bench.sale.orders import Order, synthetic
from bench.sale.shop import OurShop
from services.admin.audit.orders.orders import ORDERS
from services.orders.records.orders import decode_order

# About 50 purchases per second. A few fast buyers would soon all be waiting for the frozen worker, and their wait would
# look like a pause of the whole shop.
_BUYERS = 50
_THINK_MAX_S = 2.0


class _OurSystem:
    _cluster: MeasuredCluster

    def version(self) -> str:
        return f"kvstore {kvstore.__version__}"

    def leader_pids(self) -> list[int]:
        self._cluster.check()
        return self._cluster.pids["leader"]


class Store(_OurSystem):
    """Each write increments its own counter, so only the client's session keeps a retry from counting twice."""

    def __init__(self, *arguments: str) -> None:
        self._arguments = arguments

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._cluster = cleanup.enter_context(MeasuredCluster(directory, arguments=self._arguments))

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        async def write(number: int) -> None:
            try:
                await store.add(str(number), 1)
            except kvstore.KvError as error:
                raise WriteFailed from error

        async def read_back() -> Counter[int]:
            return Counter({int(record.key): int(record.value) async for record in store.scan()})

        async with kvstore.connect(self._cluster.url) as store:
            yield Client(write, read_back)


class Shop(_OurSystem):
    """Each write is a paid order by a new customer, as in `sale --bare`. Each machine has a node and a worker."""

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._shop = OurShop()
        self._demand = synthetic()
        self._setup, self._provider = cleanup.enter_context(
            running(self._shop, Run(workers=NODES), self._demand.products, directory)
        )
        self._cluster = self._shop.measured_cluster

    def leader_pids(self) -> list[int]:
        return [*super().leader_pids(), random.choice(self._shop.worker_pids)]

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        async def buy(number: int) -> None:
            order = Order(number, self._demand.orders[number % len(self._demand.orders)].lines)
            try:
                await Buyers(pool, self._setup.ring, iter([order]), 1, polls=False, two_requests=False).buy()
            except BenchError as error:
                raise WriteFailed from error

        with closing(ConnectionPool(self._setup.port, _BUYERS)) as pool:
            yield Client(buy, self._audit_paid_orders, writers=_BUYERS, think_max_s=_THINK_MAX_S)

    async def _audit_paid_orders(self) -> Counter[int]:
        """Return the number of paid orders by customer. Raises BenchError unless each has exactly one charge."""

        async def has_delivered_webhooks() -> bool:
            return not (await count_webhooks(provider, provider_auth(self._setup))).waiting

        with closing(ConnectionPool(self._provider.port, 1)) as provider:
            await until(has_delivered_webhooks, PATIENCE_S, "the provider's webhooks")
        async with kvstore.connect(self._cluster.url) as store:
            orders = [decode_order(record.value) async for record in store.scan(prefix=ORDERS)]
        paid = Counter(order.user_id - FIRST_USER_ID for order in orders if order.captured == order.total)
        await asyncio.to_thread(self._shop.audit, paid.total())
        return paid
