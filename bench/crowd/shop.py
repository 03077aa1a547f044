"""The shop for `python -m bench crowd`, which adds the user service, the storefront and a proxy to `OurShop`."""

from __future__ import annotations

import asyncio
import io
import os
import random
import re
import secrets
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import closing
from datetime import UTC, datetime

from PIL import Image

import kvstore
from bench.common import machine, nginx, proxy
from bench.common.cluster import find_leader
from bench.common.results import BenchError
from bench.crowd.accounts import Account, create_sessions
from bench.rig.cluster import free_ports
from bench.rig.process import python
from bench.rig.shop import ServiceProcess
from bench.sale import measure as sale
from bench.sale.connections import ConnectionPool
from bench.sale.shop import ADMIN, OurShop
from bench.visit.visitors import PASSWORD, SEED
from demo.sandbox import PROVIDERS
from demo.seed.load import load_prices, load_products, load_users
from services.admin.access_keys import provision_access_keys
from services.admin.audit.orders.orders import ORDERS
from services.admin.audit.run import Report
from services.contracts.states import OrderState
from services.orders.records.orders import STATE_INDEX, Order, decode_order

PROXIES = ("caddy", "nginx")
_CADDY_UNIT = proxy.CADDYFILE.parent / "caddy.service.d/own-shop.conf"
_DEPLOYMENT_OPTIONS = ("--no-access-log", "--trusted-proxy=127.0.0.1")
_SAMPLE_INTERVAL_S = (
    0.25  # /proc reports CPU time in 10 ms ticks, so a shorter interval is too coarse to detect idleness
)
_IDLE_THRESHOLD_CORES = 0.25  # an idle shop uses far less, and a busy one at least a full core
_IDLE_TIMEOUT_S = 60.0  # several times the retry delay of a timed-out payment
_NODE_DOWNTIME_S = 5.0  # long enough for another node to win the election


class ShopBehindProxy(OurShop):
    """A shop with the first `products` seed products, without images, behind a proxy that listens on `port`.

    The shop and the proxy are pinned to `cores` cores. Until `stop`, this process is pinned to any remaining ones.
    With `has_hosted_page`, the checkout offers the sandbox's other payment methods after the test card.
    """

    def __init__(
        self,
        products: int,
        page_processes: int,
        proxy_name: str,
        cores: int,
        *,
        has_tls: bool,
        has_hosted_page: bool,
        pay_within_minutes: float,
    ) -> None:
        super().__init__()
        self.port = 0
        self._products = products
        self._page_processes = page_processes
        self._proxy_name = proxy_name
        self._cores = cores
        self._has_tls = has_tls
        self._has_hosted_page = has_hosted_page
        self._pay_within_minutes = pay_within_minutes
        self._catalogue_paths: dict[str, str] = {}
        self._pages_secret = secrets.token_urlsafe(24)

    @property
    def orders_api(self) -> tuple[str, str]:
        """The host name and the path prefix at which the proxy serves the order API."""
        return ("orders.localhost", "") if self._proxy_name == "nginx" else ("127.0.0.1", "/api/orders")

    def pids(self) -> dict[str, list[int]]:
        """Return the processes that would run on the shop's server, by role."""
        roles = {"nodes": [node.pid for node in self._cluster.nodes.values()]}
        for role, processes in self._roles.items():
            roles[role] = [pid for process in processes for pid in (process.pid, *machine.children(process.pid))]
        del roles["mail server"]
        return roles

    def check(self) -> None:
        """Raise ProcessError if a process has exited. Leader changes are tolerated, because overload can cause them."""
        for processes in (self._cluster.nodes.values(), *self._roles.values()):
            for process in processes:
                process.check()

    async def add_product(self, sku: str, units: int, photos: int = 0) -> str:
        """Create a product with this stock and number of photos, and return its page's path. Raises BenchError."""
        variant = await self.request(f"PUT /v1/products/{sku}", {"name": sku, "price": 2900, "currency": "EUR"})
        await self.request(f"POST /v1/products/{sku}/stock", {"delta": units, "reason": "received"})
        self._catalogue_paths[sku] = path = f"/v1/catalogue/products/{variant['product_id']}"
        with closing(ConnectionPool(self._setup.port, 1)) as service:
            for number in range(photos):
                await service.send(f"POST {path}/pictures".encode(), self._staff_auth(), _photo(number), b"image/jpeg")
        return f"/products/{sku}"

    async def announce_release(self, sku: str, starts_s: int) -> None:
        """Turn a product into a limited release of one unit per customer, which starts at this Unix time."""
        release = {
            "name": sku,
            "currency": "EUR",
            "variants": [{"sku": sku, "price": 2900, "customer_limit": 1}],
            "is_limited_release": True,
            "starts_at": datetime.fromtimestamp(starts_s, UTC),
        }
        await self.request(f"PUT {self._catalogue_paths[sku]}", release)

    async def register(self, customers: int) -> None:
        async with kvstore.connect(self._url(ADMIN)) as store:
            await load_users(store, SEED, customers, PASSWORD, lambda _: None)

    async def create_signed_in_accounts(self, count: int) -> list[Account]:
        async with kvstore.connect(self._url(ADMIN)) as store:
            return [
                Account(session, self._setup.ring, self._pages_secret)
                for session in await create_sessions(store, count)
            ]

    async def kill_leader(self) -> str:
        """Kill the store's leader with SIGKILL, restart it a few seconds later, and return its name."""
        address = await asyncio.to_thread(find_leader, self._url(ADMIN))
        names = {node.client_address: name for name, node in self._cluster.nodes.items()}
        if not (name := names.get(address)):
            raise BenchError("the store has no leader to kill. Leave more time between the kills")
        cores = os.sched_getaffinity(self._cluster.nodes[name].pid)
        self._cluster.kill(name)
        await asyncio.sleep(_NODE_DOWNTIME_S)
        self._cluster.start(name)
        machine.pin([self._cluster.nodes[name].pid], cores)
        return name

    async def wait_until_idle(self, provider: ConnectionPool) -> bool:
        """Wait for all requests, payments, webhooks, invoices and emails to finish. Return False on timeout."""
        pids = [pid for group in self.pids().values() for pid in group]
        deadline_s = time.monotonic() + _IDLE_TIMEOUT_S
        unpaid_prefix = STATE_INDEX + f"{OrderState.PENDING_PAYMENT}/".encode()
        async with kvstore.connect(self._url(ADMIN)) as store, self.backlog() as backlog:
            while time.monotonic() < deadline_s:  # other processes do this work, so there is no event to wait for
                cpu_before_s = machine.cpu_seconds(pids)
                await asyncio.sleep(_SAMPLE_INTERVAL_S)
                if not (
                    machine.cpu_seconds(pids) - cpu_before_s > _IDLE_THRESHOLD_CORES * _SAMPLE_INTERVAL_S
                    or (await store.range(unpaid_prefix, kvstore.prefix_end(unpaid_prefix), limit=1)).records
                    or (await sale.count_webhooks(provider, sale.provider_auth(self._setup))).waiting
                    or await backlog()
                ):
                    return True
        return False

    async def orders(self) -> Mapping[str, list[Order]]:
        """Map each SKU to its orders."""
        orders_by_sku = defaultdict[str, list[Order]](list)
        async with kvstore.connect(self._url(ADMIN)) as store:
            async for record in store.scan(prefix=ORDERS):
                order = decode_order(record.value)
                for line in order.lines:
                    orders_by_sku[line.sku.lower()].append(order)
        return orders_by_sku

    def _check_counts(self, report: Report, paid: int, sales: int) -> None:
        """Raise BenchError unless each charge paid for one order. Abandoned, unpaid orders are allowed."""
        if paid != sales or report.checked["jobs parked"]:
            raise BenchError(f"found {sales:,} charges and {paid:,} paid orders. Audit counts: {report.checked}")

    def _set_up_shop(self, is_new: bool) -> None:
        setup, (self.port, pages_port, users_port) = self._setup, free_ports(3)
        asyncio.run(provision_access_keys(self._url(ADMIN), ("users", "pages"), setup.directory / "access"))
        asyncio.run(self._populate_catalogue())
        setup.environment["SHOP_URL"] = url = f"{'https' if self._has_tls else 'http'}://127.0.0.1:{self.port}"
        setup.environment["PAGES_SECRET"] = self._pages_secret
        if self._has_hosted_page:
            setup.environment["PAYMENT_PROVIDERS"] = " ".join(PROVIDERS)
        files = self._cleanup.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))  # a tmpfs, as on a server
        users_option = f"--users-url=http://127.0.0.1:{users_port}"
        common_options = (*_DEPLOYMENT_OPTIONS, f"--orders-url=http://127.0.0.1:{setup.port}")
        workers_option = f"--workers={setup.workers}"
        deadline_option = f"--pay-within-minutes={self._pay_within_minutes}"
        shop = self._start_services(users_option, workers_option, deadline_option, *_DEPLOYMENT_OPTIONS)
        pages_options = (
            users_option,
            f"--public-url={url}",
            f"--workers={self._page_processes}",
            f"--file-cache={files}",
        )
        users = ServiceProcess(
            "users", self._url("users"), setup.directory, *common_options, workers_option, port=users_port
        )
        pages = ServiceProcess(
            "pages", self._url("pages"), setup.directory, *common_options, *pages_options, port=pages_port
        )
        pages.command[:3] = python("bench.crowd.pages")
        self._roles |= {"users": [shop.add("users", users)], "pages": [shop.add("pages", pages)]}
        asyncio.run(shop.start("users", "pages"))
        pages.wait_for_log('"listening"', self._page_processes)
        for service in (users, *self._roles["orders"]):
            service.wait_for_log('"listening"', setup.workers)
        upstreams = {"pages": pages_port, "users": users_port, "orders": setup.port}
        cores = sorted(os.sched_getaffinity(0))
        self._cleanup.callback(machine.pin, [os.getpid()], cores)
        # Pin this process first so that the proxy inherits the affinity: Caddy chooses its thread count at start-up.
        machine.pin([os.getpid(), *(pid for pids in self.pids().values() for pid in pids)], cores[-self._cores :])
        if self._proxy_name == "nginx":
            proxy_context = nginx.run_nginx(setup.directory, self.port, upstreams, has_tls=self._has_tls)
        else:
            go_settings = dict(re.findall(r"\b(GO[A-Z]+)=(\S+)", _CADDY_UNIT.read_text()))
            environment = {**go_settings, "SHOP_URL": url, "SHOP_FILES": files}
            proxy_context = proxy.running(setup.directory, self.port, upstreams, environment)
        self._roles["proxy"] = [self._cleanup.enter_context(proxy_context)]
        machine.pin([os.getpid(), self._roles["mail server"][0].pid], cores[: -self._cores] or cores)

    async def _populate_catalogue(self) -> None:
        async with kvstore.connect(self._url(ADMIN)) as store:
            await load_prices(store)
            await load_products(store, SEED, self._products, lambda _: None)


def _photo(seed: int) -> bytes:
    """Return a JPEG of blurred noise, which compresses like a photo. The seed products' drawings are far smaller."""
    noise = Image.frombytes("RGB", (32, 32), random.Random(seed).randbytes(32 * 32 * 3))
    file = io.BytesIO()
    noise.resize((1000, 1000)).save(file, "JPEG")
    return file.getvalue()
