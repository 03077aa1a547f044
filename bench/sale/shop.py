"""Our shop under `python -m bench sale`: three nodes with fsync on, the order service, and its workers.

As in a deployed shop, each program has its own access key, and addresses are encrypted. No user service runs: the
order service verifies tokens by itself. The directory has all that the shop needs to start again, also its secrets.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import smtplib
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, closing
from urllib.parse import quote

import msgspec

import kvstore
from bench import machine
from bench.cluster import ADMIN, NODES, Cluster
from bench.processes import Server, accepts, free_ports, wait_until
from bench.results import BenchError
from bench.sale.connections import Connections
from bench.sale.system import COUPON, Product, Setup
from bench.websystem import CURRENCY, STOCK, wait_ready
from demo.seed.prices import INVOICING
from services.admin.access_keys import give_access
from services.admin.audit.orders.orders import ORDERS
from services.admin.audit.run import Report
from services.orders.records.invoices import WAITING
from services.orders.records.orders import decode_order
from services.shared.auth.public_keys import COPY_KEY
from services.shared.auth.tokens import Role
from services.shared.private_files import access_key
from services.shared.store.master_keys import MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from services.shared.work.jobs import MAIL_JOB, queue_of
from services.users.authentication.signing_keys import SIGNING_KEYS

_PRODUCTS_AT_ONCE = 16
_JOBS_MAX = 10  # an idle shop has only the few jobs that never end
_TABLES = {
    "home": "GB",  # where the buyers live
    "tax_rates": [{"countries": ["GB"], "rate": 20_000}],
    "shipping_rates": [{"countries": ["GB"], "currency": CURRENCY, "price": 495, "weight_max_g": 30_000}],
}
_COUPON = {"percent": 10, "limit": 10**9, "customer_limit": 10**9}  # with both limits it costs most


class Shop:
    """A `SaleSystem`."""

    _setup: Setup
    _mail_port: int

    def __init__(self) -> None:
        self._cluster = Cluster([])
        self._programs: dict[str, list[Server]] = {}

    def start(self, setup: Setup) -> None:
        self._setup = setup
        ports = setup.directory / "ports.json"  # the nodes remember their addresses
        is_new = not ports.exists()
        if is_new:
            ports.write_bytes(msgspec.json.encode(free_ports(2 * NODES)))
        secret = access_key(setup.directory / "access", ADMIN)
        self._cluster.secret = "" if is_new else secret
        self._cluster.ports = msgspec.json.decode(ports.read_bytes())
        self._cluster.start(setup.directory)
        try:
            asyncio.run(self._prepare_store(secret, is_new))
        except kvstore.KvError as error:
            raise BenchError(f"cannot prepare the store: {error}") from None
        self._cluster.secret = secret
        # Few customers place all orders, so they get no daily limit.
        options = ["--port", str(setup.port), "--no-access-log", "--customer-kib-per-day", "0", "--users-url", ""]
        options += ["--declined-cards", "1000000"]  # they have many cards open at once, and these are still counted
        if setup.has_documents:
            self._start_mail_server()
        service = self._run("orders", *options)
        workers = [self._run("worker") for _ in range(setup.workers)]
        wait_ready(service, f"http://127.0.0.1:{setup.port}", "listening", processes=1)
        if is_new:
            asyncio.run(self._put_products())
        if setup.is_priced:
            asyncio.run(self._put_prices())
        if setup.has_documents:
            asyncio.run(self._put_invoicing())
        wait_until("the workers", lambda: all("working" in one.output() for one in workers) or None, workers)

    def cpu_seconds(self) -> Mapping[str, float]:
        programs = {role: [one.pid for one in servers] for role, servers in self._programs.items()}
        return {role: machine.cpu_seconds(pids) for role, pids in {**self._cluster.pids, **programs}.items()}

    @asynccontextmanager
    async def backlog(self) -> AsyncIterator[Callable[[], Awaitable[int]]]:
        prefixes = WAITING, queue_of(Service.ORDERS, MAIL_JOB).jobs_prefix
        ranges = [kvstore.Range(one, kvstore.prefix_end(one), count_only=True) for one in prefixes]
        async with kvstore.connect(self._url(ADMIN)) as store:

            async def count() -> int:
                return sum(one.count for one in (await store.txn(success=ranges)).ranges)

            yield count

    def audit(self, sales: int) -> str:
        setup, command = self._setup, self._command("audit", "--json", "--declined-cards", "0")
        done = subprocess.run(command, env=setup.environment, cwd=setup.directory, capture_output=True, text=True)
        if done.returncode != 0:
            raise BenchError(f"the auditor ended with code {done.returncode}:\n{done.stdout[:4000]}{done.stderr}")
        report = msgspec.json.decode(done.stdout, type=Report)
        try:
            paid = asyncio.run(self._count_paid())
        except kvstore.KvError as error:
            raise BenchError(f"cannot read the orders: {error}") from None
        check_counts(report, paid, sales)
        if setup.has_documents:
            self._check_mails()
        return f"{report.checks} checks of {sales:,} orders and their charges in {report.duration_s:.0f} s"

    def check(self) -> None:
        for servers in self._programs.values():
            for server in servers:
                server.check()
        self._cluster.check()

    def stop(self) -> None:
        with ExitStack() as stack:
            stack.callback(self._cluster.stop)
            for servers in self._programs.values():
                for server in servers:
                    stack.callback(server.stop)

    def _url(self, key: str) -> str:
        secret_file = quote(str(self._setup.directory / "access" / key))
        return f"kvstore://{','.join(self._cluster.endpoints)}?secret_file={secret_file}"

    def _command(self, program: str, *options: str) -> list[str]:
        where = ["--endpoints", self._url(program), "--psp-url", self._setup.provider_url]
        return [sys.executable, "-m", "services", program, *where, *options]

    def _run(self, program: str, *options: str) -> Server:
        setup, others = self._setup, self._programs.setdefault(program, [])
        log = setup.directory / f"{program}-{len(others)}.log"
        log.unlink(missing_ok=True)  # that of an aged shop says "listening" already
        command = self._command(program, *options)
        others.append(Server(program, command, log, environment=setup.environment, directory=setup.directory))
        return others[-1]

    def _start_mail_server(self) -> None:
        """Start an SMTP server that takes each mail and drops it, and name it in the environment of the shop."""
        setup, (port,) = self._setup, free_ports(1)
        command = [sys.executable, "-m", "bench.sale.mail_server", str(port)]
        server = Server("the mail server", command, setup.directory / "mail.log", environment=setup.environment)
        self._programs["mail server"], self._mail_port = [server], port
        setup.environment["MAIL_URL"] = f"smtp://127.0.0.1:{port}?from=Shop <shop@shop.example>"
        setup.environment["SHOP_URL"] = "https://shop.example"
        wait_until(server.name, lambda: accepts(port) or None, [server])

    def _check_mails(self) -> None:
        """Raise BenchError unless the mail server has got a mail for each order with a contact."""

        async def count_mailed() -> int:
            async with kvstore.connect(self._url(ADMIN)) as store:
                return sum([decode_order(record.value).is_mailed async for record in store.scan(prefix=ORDERS)])

        with smtplib.SMTP("127.0.0.1", self._mail_port, "bench") as server:
            mails, orders = int(server.noop()[1]), asyncio.run(count_mailed())
        if not 0 < orders <= mails:
            raise BenchError(f"the mail server has got {mails:,} mails for {orders:,} orders")

    async def _put_invoicing(self) -> None:
        with closing(Connections(self._setup.port, 1)) as service:
            await service.send(b"PUT /v1/invoicing", self._staff(), msgspec.json.encode(INVOICING))

    async def _prepare_store(self, secret: str, is_new: bool) -> None:
        if is_new:
            async with kvstore.connect(",".join(self._cluster.endpoints)) as store:
                # The auditor wants to see a record of the user service. Its master key is never needed again.
                os.environ.setdefault(MASTER_KEY[Service.USERS], secrets.token_urlsafe(24))
                await store.put(SIGNING_KEYS, await personal_data(store, Service.USERS).encode(self._setup.ring, SHOP))
                await store.access_add(ADMIN, admin=True, secret=secret)
            await give_access(self._url(ADMIN), ("orders", "worker", "audit"), self._setup.directory / "access")
        async with kvstore.connect(self._url(ADMIN)) as store:
            await store.put(COPY_KEY, encode(self._setup.ring.public()))

    async def _count_paid(self) -> int:
        async with kvstore.connect(self._url(ADMIN)) as store:
            return await count_paid(store)

    def _staff(self) -> bytes:
        return f"Authorization: Bearer {self._setup.ring.current.sign(1, Role.ADMIN, 'bench')}\r\n".encode()

    async def _put_prices(self) -> None:
        with closing(Connections(self._setup.port, 1)) as service:
            await service.send(b"PUT /v1/price-tables", self._staff(), msgspec.json.encode(_TABLES))
            await service.send(b"PUT /v1/coupons/" + COUPON.encode(), self._staff(), msgspec.json.encode(_COUPON))

    async def _put_products(self) -> None:
        """Create the products and their stock through the service, as staff do."""
        staff = self._staff()
        received = msgspec.json.encode({"delta": STOCK, "reason": "received"})

        async def put(product: Product) -> None:
            path, key = f"/v1/products/{product.sku}".encode(), secrets.token_hex(16).encode()
            body = {"name": product.name, "price": product.price, "currency": CURRENCY}
            await service.send(b"PUT %b" % path, staff, msgspec.json.encode(body))
            await service.send(b"POST %b/stock" % path, b"%bIdempotency-Key: %b\r\n" % (staff, key), received)

        with closing(Connections(self._setup.port, _PRODUCTS_AT_ONCE)) as service:
            await asyncio.gather(*map(put, self._setup.products))


async def count_paid(store: kvstore.Client) -> int:
    """Return the number of orders whose whole price is captured. Raises KvError."""
    orders = (decode_order(record.value) async for record in store.scan(prefix=ORDERS))
    return sum([order.captured == order.total async for order in orders])


def check_counts(report: Report, paid: int, sales: int) -> None:
    """Raise BenchError unless each sale is one paid order with one charge, and no work is left.

    A clean report does not say that: the auditor allows unpaid orders, declined charges and waiting jobs."""
    checked = report.checked
    found = paid, checked["orders"], checked["charges on the books"] - report.books_unsettled
    if found != (sales, sales, sales) or checked["jobs parked"] or checked["jobs due"] > _JOBS_MAX:
        raise BenchError(f"the buyers saw {sales:,} sales, but {paid:,} orders are paid. The auditor found {checked}")
