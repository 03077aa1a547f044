"""Our own services under `python -m bench http`: three nodes with fsync on, and one service with two processes.

The store has only the records of that service. The user service's own code writes the accounts, encrypted as in a real
shop. They are not registered over HTTP, because that would hash a password for each. The product and its stock are
created through the order service, as staff would do it.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import msgspec
from msgspec import Struct

import kvstore
from bench.common import machine
from bench.common.cluster import MeasuredCluster
from bench.web.people import People
from bench.web.websystem import (
    CURRENCY,
    PRICE,
    PROCESSES,
    PRODUCT_NAME,
    SKU,
    STOCK,
    Workload,
    send,
    wait_ready,
)
from services.orders.checkout.unpaid_budget import BUDGET_KEY, StoredBudget
from services.shared.auth.public_keys import COPY_KEY
from services.shared.store.master_keys import MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from services.users.accounts.accounts import account_puts
from services.users.authentication.signing_keys import SIGNING_KEYS
from services.users.email_index import email_key
from tests.support.rig.shop import (
    ServiceProcess,
    Shop,
)

_SERVICES = {Workload.ORDERS: Service.ORDERS, Workload.USERS: Service.USERS}
_ACCOUNTS_AT_ONCE = 100  # an account takes six operations, and a transaction may have 1,024


class _Stock(Struct, frozen=True):
    """The part of the response of `GET /v1/products/{sku}/stock` that is needed here."""

    available: int


class OurService:
    """A `WebSystem`: one of our services, with its store."""

    _cluster: MeasuredCluster
    _shop: Shop

    def __init__(self, name: str, workload: Workload) -> None:
        self.name = name
        self.workload = workload
        self.url = ""
        self._ends = ExitStack()

    def start(self, scratch: Path, people: People) -> None:
        self._cluster = cluster = self._ends.enter_context(MeasuredCluster(scratch))
        for variable in MASTER_KEY.values():
            os.environ.setdefault(variable, secrets.token_urlsafe(24))  # otherwise it would be a file in ./data
        asyncio.run(self._write_records(people))
        name = _SERVICES[self.workload]
        options = [f"--workers={PROCESSES}", "--no-access-log", "--customer-kib-per-day=0"]  # few customers order much
        options.append("--trusted-proxy=127.0.0.1")  # wrk names the customers' addresses
        if self.workload is Workload.ORDERS:
            options.append("--users-url=")  # no user service runs
        self._shop = Shop({name: cluster}, directory=scratch)
        self._ends.callback(self._shop.stop)
        service = self._shop.add("service", ServiceProcess(name, cluster.endpoints, scratch, *options)).start()
        self.url = service.url
        wait_ready(service, self.url, "listening")
        if self.workload is Workload.ORDERS:
            self._put_product(people)

    def cpu_seconds(self) -> Mapping[str, float]:
        nodes = {name: machine.cpu_seconds(pids) for name, pids in self._cluster.pids.items()}
        return {**nodes, "services": machine.tree_seconds(self._shop.services["service"].pid)}

    def taken(self) -> int:
        if self.workload is not Workload.ORDERS:
            return 0
        level = msgspec.json.decode(send("GET", f"{self.url}/v1/products/{SKU}/stock", {}), type=_Stock)
        return STOCK - level.available

    def check(self) -> None:
        self._shop.check()
        self._cluster.check()

    def stop(self) -> None:
        self._ends.close()

    async def _write_records(self, people: People) -> None:
        """Write the keys for tokens, and the accounts. Raises KvError."""
        async with self._cluster.client() as store:
            if self.workload is Workload.ORDERS:
                await store.put(COPY_KEY, encode(people.ring.public()))
                await store.put(BUDGET_KEY, encode(StoredBudget(100, STOCK)))  # nobody pays these orders
                return
            await store.put(SIGNING_KEYS, await personal_data(store, Service.USERS).encode(people.ring, SHOP))
            for at in range(0, len(people.customers), _ACCOUNTS_AT_ONCE):
                writes: list[kvstore.Operation] = []
                for one in people.customers[at : at + _ACCOUNTS_AT_ONCE]:
                    writes += await account_puts(store, one.user, await email_key(store, one.user.email))
                await store.txn(success=writes)

    def _put_product(self, people: People) -> None:
        headers = {"Authorization": f"Bearer {people.staff_token}", "Content-Type": "application/json"}
        product = {"name": PRODUCT_NAME, "price": PRICE, "currency": CURRENCY}
        send("PUT", f"{self.url}/v1/products/{SKU}", headers, msgspec.json.encode(product))
        headers["Idempotency-Key"] = secrets.token_hex(16)
        received = {"delta": STOCK, "reason": "received"}
        send("POST", f"{self.url}/v1/products/{SKU}/stock", headers, msgspec.json.encode(received))
