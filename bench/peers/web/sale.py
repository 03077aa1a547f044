"""The peer in `python -m bench sale`: runs `sales.py`, `worker.py` and PostgreSQL, and audits their records."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import aiohttp

from bench.common import machine
from bench.common.results import BenchError
from bench.peers.postgres_server import PostgresServer
from bench.peers.web import fastapi
from bench.rig.process import Process, python
from bench.sale.orders import STOCK
from bench.sale.system import Setup
from demo.sandbox.adapter import SandboxProvider
from services.orders.providers.provider import Books, ProviderUnknown
from services.shared.events.signatures import new_secret
from services.shared.store.sealing import KEY_BYTES

SCHEMA = Path(__file__).with_name("sales.sql")
_PROCESSES = 1  # service processes, as in our shop
# None of these settings reduces durability.
SETTINGS = (
    "shared_buffers=512MB",
    "max_wal_size=8GB",  # no checkpoint during a run
    "autovacuum_naptime=5s",  # for the job table
    # Each statement is planned once, while the tables are nearly empty, so force plans that also suit large tables.
    "plan_cache_mode=force_generic_plan",
    "enable_seqscan=off",
    "enable_bitmapscan=off",
    "enable_hashjoin=off",
    "enable_mergejoin=off",
    "jit=off",
)
# Each kind of inconsistency, with a query that counts its occurrences.
_AUDIT_QUERIES = {
    "products whose stock does not add up": f"""
        SELECT count(*) FROM (
            SELECT sku FROM (
                SELECT sku, {STOCK} - on_hand AS taken, reserved, allocated FROM stock
                UNION ALL
                SELECT sku, -quantity, -quantity * (state <> 'confirmed')::int, -quantity * (state = 'confirmed')::int
                FROM orders, json_to_recordset(lines) line (sku text, quantity bigint) WHERE state <> 'expired'
            ) moves GROUP BY sku HAVING (sum(taken), sum(reserved), sum(allocated)) <> (0, 0, 0)
        ) wrong""",
    "orders with a missing address or an incomplete history": """
        SELECT count(*) FROM orders
        WHERE ship_to IS NULL OR events <> (SELECT count(*) FROM order_event WHERE order_id = id)""",
    "orders whose state does not match their payments": """
        SELECT count(*) FROM orders
        WHERE (state = 'confirmed')::int <> (SELECT count(*) FROM payment WHERE order_id = id AND state = 'captured')
    """,
    "expiry jobs for orders that no longer await payment": """
        SELECT count(*) FROM job JOIN orders ON id = order_id WHERE payment = 0 AND state <> 'pending_payment'""",
}
_PAID_ORDERS_SQL = """
SELECT id || ':' || attempt || ':authorise', charge, total, currency
FROM orders JOIN payment ON order_id = id WHERE payment.state = 'captured'
"""


class FastApiSale:
    """A `SaleSystem`. If there are standbys, each commit also waits for one of them to sync."""

    def __init__(self, standbys: int) -> None:
        self._standbys = standbys
        self._database = PostgresServer(SETTINGS, standbys)
        self._servers: list[Process] = []  # the service, then the workers
        self._setup: Setup

    def start(self, setup: Setup) -> None:
        from bench.peers.web import orders, sales, worker  # these need packages that `make run` does not install

        self._setup, directory = setup, setup.directory
        self._database.start(directory)
        products = [(product.sku, product.name, product.price) for product in setup.products]
        self._database.run_script("schema.sql", fastapi.schema(setup.ring, products) + SCHEMA.read_text())
        variables = {
            **setup.environment,
            orders.DSN_VARIABLE: fastapi.dsn(directory),
            sales.SHOP_KEY_VARIABLE: secrets.token_hex(KEY_BYTES),
        }
        self._servers.append(fastapi.start_uvicorn(sales.__name__, setup.port, _PROCESSES, directory, variables))
        for number in range(setup.workers):
            command = python(worker.__name__, setup.provider_url)
            log = directory / f"worker-{number}.log"
            self._servers.append(Process(log, command, environment=variables).start())
        service, *workers = self._servers
        fastapi.wait_ready(service, f"http://127.0.0.1:{setup.port}", fastapi.READY_MESSAGE, _PROCESSES)
        for process in workers:
            process.wait_for_log(worker.READY_MESSAGE)

    def cpu_seconds(self) -> Mapping[str, float]:
        service, *workers = self._servers
        return {
            "database": self._database.cpu_seconds(),
            **({"standbys": self._database.standby_cpu_seconds()} if self._standbys else {}),
            "orders": machine.tree_cpu_seconds(service.pid),
            "worker": machine.cpu_seconds([process.pid for process in workers]),
        }

    def audit(self, sales: int) -> str:
        async def run_audit() -> str:
            api_key = self._setup.environment["SANDBOX_PSP_API_KEY"]
            async with aiohttp.ClientSession() as session:
                provider = SandboxProvider(session, self._setup.provider_url, api_key, [new_secret()])
                return await audit(self._database, provider, sales)

        return asyncio.run(run_audit())

    def check(self) -> None:
        for server in self._servers:
            server.check()
        self._database.check()

    def stop(self) -> None:
        while self._servers:
            self._servers.pop().stop()
        self._database.stop()


# Name on the command line -> name in the table, and the system.
SYSTEMS = {
    "fastapi": (fastapi.SYSTEM, partial(FastApiSale, 0)),
    "fastapi-replicated": ("FastAPI + asyncpg + PostgreSQL (3 nodes)", partial(FastApiSale, 2)),
}


async def audit(database: PostgresServer, books: Books, sales: int) -> str:
    """Check the paid orders, the provider's charges and the stock. See `SaleSystem.audit`."""
    rows = database.sql(*(f"--command={query}" for query in (*_AUDIT_QUERIES.values(), _PAID_ORDERS_SQL))).splitlines()
    for description, count in zip(_AUDIT_QUERIES, rows, strict=False):
        if int(count):
            raise BenchError(f"the peer failed its audit: found {count} {description}")
    paid_orders = rows[len(_AUDIT_QUERIES) :]
    if len(paid_orders) != sales:
        raise BenchError(f"the buyers saw {sales} paid orders, but the peer recorded {len(paid_orders)}")
    provider_charges = set()
    cursor = ""
    try:
        while page := await books.charges(cursor):
            authorised = [(entry.key, entry.charge) for entry in page if entry.charge.authorised]
            provider_charges |= {f"{key}|{charge.id}|{charge.captured}|{charge.currency}" for key, charge in authorised}
            cursor = page[-1].charge.id
    except ProviderUnknown as error:
        raise BenchError(f"cannot list the provider's charges: {error}") from None
    if mismatches := provider_charges.symmetric_difference(paid_orders):
        raise BenchError(
            f"{len(mismatches)} charges differ between the peer and the provider, such as {min(mismatches)}"
        )
    return f"{sales:,} paid orders match the provider's charges, and the stock adds up"
