"""The shop for `python -m bench sale`: three nodes with fsync enabled, the order service, and its workers.

As in production, each process type has its own access key and addresses are encrypted. The user service is not needed,
because the order service verifies tokens locally. The data directory contains everything needed for a restart,
including the secrets.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import secrets
import smtplib
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from typing import Any
from urllib.parse import quote

import msgspec

import kvstore
from bench.common import machine
from bench.common.cluster import NODES, MeasuredCluster
from bench.common.results import BenchError
from bench.rig.cluster import free_ports
from bench.rig.process import Process, python
from bench.rig.shop import (
    SANDBOX_AUDIT_OPTION,
    ServiceProcess,
    Shop,
    WorkerProcess,
    sandbox_variables,
)
from bench.sale.connections import ConnectionPool
from bench.sale.orders import CURRENCY, STOCK
from bench.sale.system import COUPON, Product, Setup
from demo.seed.prices import INVOICING
from services.admin.access_keys import provision_access_keys
from services.admin.audit.orders.orders import ORDERS
from services.admin.audit.run import Report
from services.contracts.catalogue.products import quote_segment
from services.orders.emails.follower import BATCH_SIZE
from services.orders.emails.owner import decode_unsent
from services.orders.records.invoices import PENDING_DOCUMENTS
from services.orders.records.orders import decode_order, order_key
from services.orders.records.public_events import EVENT_LOG
from services.orders.records.settings import UNSENT_KEY
from services.shared.auth.public_keys import COPY_KEY
from services.shared.auth.tokens import Role
from services.shared.private_files import access_key
from services.shared.store.idempotency import responses_prefix
from services.shared.store.ids import first_id, now_ms
from services.shared.store.master_keys import MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from services.shared.work.jobs import EMAIL_JOB, queue_of
from services.users.authentication.signing_keys import SIGNING_KEYS

ADMIN = "bench"  # the name of our access key
_SETUP_CONCURRENCY = 16
_IDLE_JOBS_MAX = 10  # an idle shop has only a few recurring jobs
_EXPIRING_PREFIXES = {"idempotency records": responses_prefix(Service.ORDERS), "events": EVENT_LOG.prefix}
_DELETION_DEADLINE_FACTOR = 1.5  # in retention periods; deletions run at intervals of up to a tenth of one
_PRICE_TABLES = {
    "home": "GB",  # where the buyers live
    "tax_rates": [{"countries": ["GB"], "rate": 20_000}],
    "shipping_rates": [{"countries": ["GB"], "currency": CURRENCY, "price": 495, "weight_max_g": 30_000}],
}
_COUPON = {"percent": 10, "limit": 10**9, "customer_limit": 10**9}  # checking both limits is the most expensive case


class OurShop:
    _setup: Setup
    _cluster: MeasuredCluster
    _email_port: int

    def __init__(self) -> None:
        self._cleanup = ExitStack()
        self._roles: dict[str, list[Process]] = {}

    def start(self, setup: Setup) -> None:
        self._setup, directory = setup, setup.directory
        ports_file = directory / "ports.json"  # a restarted node must keep its addresses
        is_new = not ports_file.exists()
        if is_new:
            ports_file.write_bytes(msgspec.json.encode(free_ports(2 * NODES)))
        secret = access_key(directory / "access", ADMIN)
        history_options = [f"--history-age={setup.retention_s}"] if setup.retention_s else []
        self._cluster = cluster = MeasuredCluster(
            directory, msgspec.json.decode(ports_file.read_bytes()), history_options
        )
        cluster.url = cluster.endpoints if is_new else self._url(ADMIN)
        self._cleanup.enter_context(cluster)
        asyncio.run(self._prepare_store(secret, is_new))
        cluster.url = self._url(ADMIN)
        if setup.has_documents:
            self._start_email_server()
        self._set_up_shop(is_new)

    @property
    def measured_cluster(self) -> MeasuredCluster:
        return self._cluster

    @property
    def worker_pids(self) -> list[int]:
        return [worker.pid for worker in self._roles["worker"]]

    def cpu_seconds(self) -> Mapping[str, float]:
        programs = {role: [process.pid for process in processes] for role, processes in self._roles.items()}
        return {role: machine.cpu_seconds(pids) for role, pids in {**self._cluster.pids, **programs}.items()}

    @asynccontextmanager
    async def backlog(self) -> AsyncIterator[Callable[[], Awaitable[int]]]:
        prefixes = PENDING_DOCUMENTS, queue_of(Service.ORDERS, EMAIL_JOB).jobs_prefix
        ranges = [kvstore.Range(prefix, kvstore.prefix_end(prefix), count_only=True) for prefix in prefixes]
        async with kvstore.connect(self._url(ADMIN)) as store:

            async def count() -> int:
                """Estimate the backlog conservatively, counting every unread event, and each job as a full batch."""
                cursor = await store.get(UNSENT_KEY)
                start = kvstore.key_after(decode_unsent(cursor.value).after.encode()) if cursor else EVENT_LOG.prefix
                unread = kvstore.Range(max(start, EVENT_LOG.prefix), EVENT_LOG.end, count_only=True)
                invoices, batches, records = (await store.txn(success=[*ranges, unread])).ranges
                return invoices.count + batches.count * BATCH_SIZE + records.count

            yield count

    def audit(self, sales: int) -> str:
        if self._setup.retention_s:  # restart without --history-age, or the auditor's revision would be compacted
            self._cluster.arguments = self._cluster.arguments[:-1]
            for name in self._cluster.nodes:
                self._cluster.stop(name)
                self._cluster.start(name)
        setup = self._setup
        options = ("--json", "--declined-cards=0", SANDBOX_AUDIT_OPTION)
        command = python("services", "audit", "--endpoints", self._url("audit"), *options)
        environment = os.environ | setup.environment | sandbox_variables(setup.provider_url)
        result = subprocess.run(command, env=environment, cwd=setup.directory, capture_output=True, text=True)
        if result.returncode != 0:
            raise BenchError(
                f"the auditor exited with code {result.returncode}:\n{result.stdout[:4000]}{result.stderr}"
            )
        report = msgspec.json.decode(result.stdout, type=Report)
        self._check_counts(report, asyncio.run(self._count_paid()), sales)
        if setup.has_documents:
            self._check_emails()
        return f"{report.checks} checks of {sales:,} orders and their charges in {report.duration_s:.0f} s"

    def check_retention(self) -> str:
        """Check that deletions are keeping up, and return a one-line summary.

        Raises BenchError if they are not, because the throughput would then omit part of the work.
        """
        age_s = _DELETION_DEADLINE_FACTOR * self._setup.retention_s

        async def find_overdue() -> Iterable[str]:
            async with kvstore.connect(self._url(ADMIN)) as store:
                end = order_key(first_id(now_ms() - round(age_s * 1000)))
                old_orders = (await store.range(ORDERS, end, limit=1, reverse=True)).records
                if not old_orders:
                    raise BenchError(f"the run was too short to delete anything: it must last {age_s:.0f} s or more")
                revision = old_orders[0].create_revision
                remaining = []
                for name, prefix in _EXPIRING_PREFIXES.items():
                    if any([record.create_revision <= revision async for record in store.scan(prefix=prefix)]):
                        remaining.append(name)
                try:
                    await store.get(old_orders[0].key, revision=revision)
                except kvstore.Refused as error:
                    if error.code != "revision_compacted":
                        raise
                    return remaining
                return [*remaining, "MVCC history"]

        if overdue := asyncio.run(find_overdue()):
            raise BenchError(
                f"deletions fell behind: the store still contains {' and '.join(overdue)} older than {age_s:.0f} s"
            )
        return f"all MVCC history, idempotency records and events older than {age_s:.0f} s were deleted"

    def check(self) -> None:
        for process in itertools.chain(*self._roles.values()):
            process.check()
        self._cluster.check()

    def stop(self) -> None:
        self._cleanup.close()

    async def request(self, line: str, body: object = None, headers: bytes | None = None) -> Any:
        """Call the order service, by default as an admin, and return the decoded response. Raises BenchError."""
        headers = self._staff_auth() if headers is None else headers
        headers += f"Idempotency-Key: {secrets.token_hex(16)}\r\n".encode()
        with closing(ConnectionPool(self._setup.port, 1)) as service:
            response = await service.send(line.encode(), headers, b"" if body is None else encode(body))
        return msgspec.json.decode(response)

    def _url(self, key: str) -> str:
        secret_file = quote(str(self._setup.directory / "access" / key))
        return f"kvstore://{self._cluster.endpoints}?secret_file={secret_file}"

    def _set_up_shop(self, is_new: bool) -> None:
        self._start_services("--users-url=")
        if is_new:
            asyncio.run(self._put_products())
        if self._setup.is_priced:
            asyncio.run(self._put_prices())
        if self._setup.has_documents:
            asyncio.run(self._put_invoicing())

    def _start_services(self, *orders_options: str) -> Shop:
        setup = self._setup
        variables = {**sandbox_variables(setup.provider_url), **setup.environment}
        shop = Shop({}, variables, setup.directory)
        self._cleanup.callback(shop.stop)
        # A few customers place all orders, so lift the limits on daily volume and on card attempts.
        options = ["--no-access-log", "--customer-kib-per-day=0", "--declined-cards=1000000", *orders_options]
        service = ServiceProcess("orders", self._url("orders"), setup.directory, *options, port=setup.port)
        self._roles |= {"orders": [shop.add("orders", service)], "worker": []}
        for name in (f"worker-{number}" for number in range(setup.workers)):
            worker = WorkerProcess(self._url("worker"), setup.directory, name=name)
            self._roles["worker"].append(shop.add(name, worker))
        if setup.retention_s:
            for process in shop.services.values():
                process.command[:3] = python("bench.sale.short_retention", str(setup.retention_s))
        asyncio.run(shop.start(*shop.services))
        return shop

    def _start_email_server(self) -> None:
        setup, (port,) = self._setup, free_ports(1)
        server = Process(setup.directory / "mail.log", python("bench.sale.mail_server", str(port)))
        self._cleanup.callback(server.start().stop)
        self._roles["mail server"] = [server]
        self._email_port = port
        setup.environment["MAIL_URL"] = f"smtp://127.0.0.1:{port}?from=Shop <shop@shop.example>"
        setup.environment["SHOP_URL"] = "http://127.0.0.1:8000"  # a public shop would first need its settings
        server.wait_for_port(port)

    def _check_counts(self, report: Report, paid: int, sales: int) -> None:
        check_counts(report, paid, sales)

    def _check_emails(self) -> None:
        """Raise BenchError unless the mail server received an email for each paid order with a contact address."""

        async def count_emailed() -> int:
            async with kvstore.connect(self._url(ADMIN)) as store:
                orders = (decode_order(record.value) async for record in store.scan(prefix=ORDERS))
                return sum([order.is_mailed and order.captured == order.total async for order in orders])

        with smtplib.SMTP("127.0.0.1", self._email_port, "bench") as server:
            email_count, order_count = int(server.noop()[1]), asyncio.run(count_emailed())
        if not 0 < order_count <= email_count:
            raise BenchError(f"the mail server received {email_count:,} emails for {order_count:,} orders")

    async def _put_invoicing(self) -> None:
        await self.request("PUT /v1/invoicing", INVOICING)

    async def _prepare_store(self, secret: str, is_new: bool) -> None:
        if is_new:
            async with self._cluster.client() as store:
                # The auditor requires a user service record. The master key that encrypts it is never needed again.
                os.environ.setdefault(MASTER_KEY[Service.USERS], secrets.token_urlsafe(24))
                await store.put(SIGNING_KEYS, await personal_data(store, Service.USERS).encode(self._setup.ring, SHOP))
                # Adding the key locks this client out, so the response may be lost. If the key was not added, the next
                # step fails.
                with suppress(kvstore.OutcomeUnknown):
                    await store.access_add(ADMIN, admin=True, secret=secret)
            await provision_access_keys(
                self._url(ADMIN), ("orders", "worker", "audit"), self._setup.directory / "access"
            )
        async with kvstore.connect(self._url(ADMIN)) as store:
            await store.put(COPY_KEY, encode(self._setup.ring.public()))

    async def _count_paid(self) -> int:
        async with kvstore.connect(self._url(ADMIN)) as store:
            return await count_paid(store)

    def _staff_auth(self) -> bytes:
        return f"Authorization: Bearer {self._setup.ring.current.sign(1, Role.ADMIN, 'bench')}\r\n".encode()

    async def _put_prices(self) -> None:
        await self.request("PUT /v1/price-tables", _PRICE_TABLES)
        await self.request(f"PUT /v1/coupons/{COUPON}", _COUPON)

    async def _put_products(self) -> None:
        staff_auth = self._staff_auth()

        async def put(product: Product) -> None:
            body = {"name": product.name, "price": product.price, "currency": CURRENCY}
            await service.send(f"PUT /v1/products/{product.sku}".encode(), staff_auth, msgspec.json.encode(body))

        with closing(ConnectionPool(self._setup.port, _SETUP_CONCURRENCY)) as service:
            await asyncio.gather(*map(put, self._setup.products))
        await self._add_stock([product.sku for product in self._setup.products])

    async def _add_stock(self, skus: Iterable[str]) -> None:
        staff_auth = self._staff_auth()
        delivery = msgspec.json.encode({"delta": STOCK, "reason": "received"})

        async def receive(sku: str) -> None:
            headers = b"%bIdempotency-Key: %b\r\n" % (staff_auth, secrets.token_hex(16).encode())
            await service.send(f"POST /v1/products/{quote_segment(sku)}/stock".encode(), headers, delivery)

        with closing(ConnectionPool(self._setup.port, _SETUP_CONCURRENCY)) as service:
            await asyncio.gather(*map(receive, skus))


async def count_paid(store: kvstore.Client) -> int:
    orders = (decode_order(record.value) async for record in store.scan(prefix=ORDERS))
    return sum([order.captured == order.total async for order in orders])


def check_counts(report: Report, paid: int, sales: int) -> None:
    """Raise BenchError unless each sale produced one paid order and one charge, and no work remains.

    A clean audit is not enough, because the auditor allows unpaid orders, declined charges and pending jobs.
    """
    checked = report.checked
    counts = paid, checked["orders"], checked["charges on the books"] - report.books_unsettled
    if counts != (sales, sales, sales) or checked["jobs parked"] or checked["jobs due"] > _IDLE_JOBS_MAX:
        raise BenchError(f"the buyers saw {sales:,} sales, but {paid:,} orders are paid. Audit counts: {checked}")
