"""The shop of `python -m bench sale` on a single node without access keys, in a directory that outlives the run."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import msgspec

import kvstore
from bench.common import machine
from bench.common.results import Measurement
from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, wait_until
from bench.rig.shop import SandboxProcess, ServiceProcess
from bench.sale import measure, orders
from bench.sale.shop import OurShop
from bench.sale.system import COUPON, Setup
from demo.seed.load import load_users
from services.orders.records.orders import Order, decode_order, order_key
from services.shared.auth.public_keys import COPY_KEY
from services.shared.auth.tokens import Role
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from services.users.authentication.signing_keys import SIGNING_KEYS
from services.users.records import NEWEST_USERS, user_id_from_index
from tests.support.shop.cloning import PASSWORD

NODE: Final = "n1"
TIMEOUT_S: Final = 3 * 3600.0  # only ends a step that hangs
TEMPLATE_COUNT: Final = 50  # one stays open, which is 2 %
_GUEST_EVERY: Final = 3
_COUPON_EVERY: Final = 5
_REFUND_EVERY: Final = 16
_LINE_COUNTS: Final = (1, 1, 2, 2, 3, 5)
_ADDRESS: Final = {
    "name": "Ada Byron",
    "line1": "12 Bell Yard",
    "city": "London",
    "postal_code": "WC2A 2JR",
    "country": "GB",
}
_RUN: Final = measure.Run(is_priced=True, has_documents=True)
_DEMAND: Final = orders.synthetic()


class GrowingShop(OurShop):
    """Use it outside an event loop, with `SECRETS` in the environment."""

    _provider: SandboxProcess

    def __init__(self, directory: Path) -> None:
        super().__init__()
        directory.mkdir(parents=True, exist_ok=True)
        ports_file = directory / "ports.json"  # a restarted node must keep its addresses
        if not ports_file.exists():
            ports_file.write_bytes(encode(free_ports(2)))
        self.directory = directory
        self.cluster = Cluster(
            directory, 1, arguments=("--with-parent",), ports=msgspec.json.decode(ports_file.read_bytes())
        )
        self.node = self.cluster.nodes[NODE]

    @property
    def processes(self) -> dict[str, Process]:
        """The running nodes and services, by role."""
        roles = {role: process for role, (process,) in self._roles.items()}
        roles |= {"node" if name == NODE else name: node for name, node in self.cluster.nodes.items()}
        return {role: process for role, process in roles.items() if process.running and role != "mail server"}

    @contextmanager
    def running_node(self) -> Iterator[None]:
        def is_serving() -> bool:
            status = asyncio.run(self.cluster.status(NODE))
            return status is not None and status.role == "leader" and status.applied_index == status.last_index

        self.cluster.start(NODE)
        try:
            wait_until("the node to serve", is_serving, [self.node], TIMEOUT_S)
            yield
        finally:
            self.node.stop()

    @contextmanager
    def running_services(self) -> Iterator[None]:
        """Run the order service, a worker, the provider and a mail server. The node must be running."""
        with measure.running(self, _RUN, _DEMAND.products, self.directory) as (_, self._provider):
            yield

    def start(self, setup: Setup) -> None:
        self._setup = setup
        asyncio.run(self._put_signing_keys())
        self._start_email_server()
        self._start_services("--users-url=")

    def start_storefront(self) -> int:
        """Add the user service and the pages to the running services, and return the pages' port."""
        users = ServiceProcess("users", self._url("users"), self._setup.directory, "--no-access-log")
        upstreams = f"--users-url={users.url}", f"--orders-url=http://127.0.0.1:{self._setup.port}"
        pages = ServiceProcess("pages", self._url("pages"), self._setup.directory, "--no-access-log", *upstreams)
        for role, process in (("users", users), ("pages", pages)):
            process.directory = self._setup.directory
            process.environment["SHOP_URL"] = pages.url
            self._roles[role] = [process]
            self._cleanup.callback(process.start().stop)
            asyncio.run(process.ready())
        return pages.port

    def cpu_seconds(self) -> Mapping[str, float]:
        return {role: machine.cpu_seconds([process.pid]) for role, process in self.processes.items()}

    async def sell(self, window_s: float) -> Measurement:
        """Saturate the shop with purchases, which remain in it as open orders. Raises BenchError."""
        run = msgspec.structs.replace(_RUN, window_s=window_s)
        async with self.backlog() as backlog:
            load = measure.Load(self._setup, self._provider.port, run, _DEMAND, print, backlog)
            measurement, _ = await load.run(lambda: dict(self.cpu_seconds()))
        return measurement

    async def sell_templates(self, count: int = TEMPLATE_COUNT) -> None:
        """Stock a new shop and place varied orders. Deliver all but the first, and refund a few."""
        await self._put_products()
        await self._put_prices()
        await self._put_invoicing()
        async with self.cluster.client() as store:
            await load_users(store, 1, count, PASSWORD, lambda _: None)
            user_ids = [user_id_from_index(record.key) async for record in store.scan(prefix=NEWEST_USERS)]
            for number, user_id in enumerate(user_ids):
                await self._sell_template(store, number, user_id)
        async with self.backlog() as backlog:

            async def is_idle() -> bool:
                return not await backlog()

            await until(is_idle, PATIENCE_S, "the invoices and emails")

    async def _sell_template(self, store: kvstore.Client, number: int, user_id: int) -> None:
        rng = random.Random(number)
        products = rng.sample(_DEMAND.products, rng.choice(_LINE_COUNTS))
        lines = [{"sku": product.sku, "quantity": rng.randint(1, 2)} for product in products]
        contact = {"email": f"template-{number}@example.com"}
        body = {"lines": lines, "ship_to": _ADDRESS, "contact": contact, "payment": {"token": "tok_ok"}}
        if number % _GUEST_EVERY == 2:
            order = (await self.request("POST /v1/guest-orders", body, b""))["order"]
        else:
            token = self._setup.ring.current.sign(user_id, Role.CUSTOMER, "template")
            coupon = {} if number % _COUPON_EVERY else {"coupon": COUPON}
            order = await self.request("POST /v1/orders", body | coupon, f"Authorization: Bearer {token}\r\n".encode())

        async def read_order() -> Order:
            return decode_order((await store.range(order_key(order["id"]))).records[0].value)

        async def act(action: str, details: object = None) -> None:
            headers = self._staff_auth() + f"If-Match: {(await read_order()).version}\r\n".encode()
            await self.request(f"POST /v1/orders/{order['id']}/{action}", details, headers)

        async def is_settled() -> bool:
            current = await read_order()
            return current.captured == current.total and not current.owes_refund

        await until(is_settled, PATIENCE_S, "the payment")
        if number:
            await act("shipments", {"lines": lines, "carrier": "Post", "tracking": f"P{number}"})
            await act("shipments/1/deliver")
        if number % _REFUND_EVERY == 1:
            await act("refunds", {"lines": lines[:1], "reason": "It arrived broken"})
            await until(is_settled, PATIENCE_S, "the refund")

    async def _put_signing_keys(self) -> None:
        async with self.cluster.client() as store:
            await store.put(SIGNING_KEYS, await personal_data(store, Service.USERS).encode(self._setup.ring, SHOP))
            await store.put(COPY_KEY, encode(self._setup.ring.public()))

    def _url(self, key: str) -> str:
        return self.cluster.endpoints
