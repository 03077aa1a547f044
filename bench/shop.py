"""Our own services under `python -m bench http`: three nodes with fsync on, and one service with two processes.

The accounts are written directly into the store, because registering would hash a password for each. The product and
its stock are created through the service, as staff would do it.
"""

from __future__ import annotations

import secrets
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from bench import machine
from bench.cluster import Cluster, environment
from bench.people import People
from bench.processes import Server, free_ports
from bench.websystem import (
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
from kvstore.protocol import model
from services.shared.web.public_keys import COPY_KEY
from services.users.records import encode, user_key
from services.users.signing_keys import SIGNING_KEYS

_SERVICES = {Workload.ORDERS: "orders", Workload.USERS: "users"}


class _Stock(Struct, frozen=True):
    """The part of the answer of `GET /v1/products/{sku}/stock` that is needed here."""

    available: int


class Shop:
    """One of our services, with its store."""

    def __init__(self, name: str, workload: Workload) -> None:
        self.name = name
        self.workload = workload
        self.url = ""
        self._cluster = Cluster([])
        self._service: Server | None = None

    def start(self, scratch: Path, people: People) -> None:
        self._cluster.start(scratch)
        self._cluster.prepare(_records(people))
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        service = _SERVICES[self.workload]
        command = [sys.executable, "-m", "services", service, "--port", str(port), "--workers", str(PROCESSES)]
        command += ["--endpoints", ",".join(self._cluster.endpoints), "--no-access-log"]
        command += ["--customer-kib-per-day", "0"]  # a few customers place all orders
        if self.workload is Workload.ORDERS:
            command += ["--users-url", ""]  # no user service runs
        self._service = Server(
            f"the service of {service}",
            command,
            scratch / f"{service}.log",
            environment=environment(),
            directory=scratch,  # it writes its mails here
        )
        wait_ready(self._service, self.url, "listening")
        if self.workload is Workload.ORDERS:
            self._put_product(people)

    def cpu_seconds(self) -> Mapping[str, float]:
        assert self._service is not None
        nodes = {name: machine.cpu_seconds(pids) for name, pids in self._cluster.pids.items()}
        return {**nodes, "services": machine.tree_seconds(self._service.pid)}

    def taken(self) -> int:
        if self.workload is not Workload.ORDERS:
            return 0
        level = msgspec.json.decode(send("GET", f"{self.url}/v1/products/{SKU}/stock", {}), type=_Stock)
        return STOCK - level.available

    def check(self) -> None:
        assert self._service is not None
        self._service.check()
        self._cluster.check()

    def stop(self) -> None:
        if self._service is not None:
            self._service.stop()
            self._service = None
        self._cluster.stop()

    def _put_product(self, people: People) -> None:
        headers = {"Authorization": f"Bearer {people.staff_token}", "Content-Type": "application/json"}
        product = {"name": PRODUCT_NAME, "price": PRICE, "currency": CURRENCY}
        send("PUT", f"{self.url}/v1/products/{SKU}", headers, msgspec.json.encode(product))
        headers["Idempotency-Key"] = secrets.token_hex(16)
        received = {"delta": STOCK, "reason": "received"}
        send("POST", f"{self.url}/v1/products/{SKU}/stock", headers, msgspec.json.encode(received))


def _records(people: People) -> Iterator[model.Mutation]:
    yield model.Put(SIGNING_KEYS, encode(people.ring))
    yield model.Put(COPY_KEY, encode(people.ring.public()))
    for customer in people.customers:
        yield model.Put(user_key(customer.user.id), encode(customer.user))
