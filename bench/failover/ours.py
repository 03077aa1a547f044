"""Our store and our shop, with default settings."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import kvstore
from bench.common.cluster import MeasuredCluster
from bench.common.results import BenchError
from bench.failover.trial import WRITERS, Client, WriteFailed
from bench.sale.buyers import FIRST_USER_ID, Buyers
from bench.sale.connections import ConnectionPool
from bench.sale.measure import Run, count_webhooks, provider_auth, running
from bench.sale.orders import Order, synthetic
from bench.sale.shop import OurShop
from kvstore.protocol import defaults
from services.admin.audit.orders.orders import ORDERS
from services.orders.records.orders import decode_order
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until


class _OurSystem:
    _cluster: MeasuredCluster

    def version(self) -> str:
        return f"kvstore {kvstore.__version__}"

    def leader_pids(self) -> list[int]:
        self._cluster.check()
        return self._cluster.pids["leader"]


class Store(_OurSystem):
    """Each write increments its own counter, so only the client's session keeps a retry from counting twice."""

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._cluster = cleanup.enter_context(MeasuredCluster(directory))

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
    """Each write is a paid order by a new customer, as in `sale --bare`. The fault hits the store's leader."""

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._shop = OurShop()
        self._demand = synthetic()
        self._setup, self._provider = cleanup.enter_context(
            running(self._shop, Run(), self._demand.products, directory)
        )
        self._cluster = self._shop.measured_cluster

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        async def buy(number: int) -> None:
            order = Order(number, self._demand.orders[number % len(self._demand.orders)].lines)
            started_at = time.monotonic()
            try:
                await Buyers(pool, self._setup.ring, iter([order]), 1, polls=False, two_requests=False).buy()
            except BenchError as error:
                raise WriteFailed from error
            if time.monotonic() - started_at > defaults.TIMEOUT_S:  # buyers retry for longer than the other clients
                raise WriteFailed

        with closing(ConnectionPool(self._setup.port, WRITERS)) as pool:
            yield Client(buy, self._audit_paid_orders)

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
