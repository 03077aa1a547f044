"""Starts the order service of `orders.py` under uvicorn, and its PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

from bench.common import machine
from bench.common.results import BenchError
from bench.peers import postgres_server
from bench.peers.postgres_server import PostgresServer
from bench.peers.web import orders
from bench.web.people import People
from bench.web.websystem import CURRENCY, PRICE, PROCESSES, PRODUCT_NAME, SKU, STOCK, Workload, wait_ready
from services.users.authentication.signing_keys import KeyRing
from tests.support.rig.cluster import free_ports
from tests.support.rig.process import Process, python

SYSTEM = "FastAPI + asyncpg + PostgreSQL (1 node)"
READY = "Application startup complete"  # each process of uvicorn prints this
_TABLES = ("orders", "order_event", "job", "idempotency")  # each gets one row for each order
_SCHEMA = Path(__file__).with_name("orders.sql")


class FastApi:
    name = SYSTEM
    workload = Workload.ORDERS

    def __init__(self) -> None:
        self.url = ""
        self._database = PostgresServer()
        self._service: Process | None = None

    def start(self, scratch: Path, people: People) -> None:
        self._database.start(scratch)
        self._database.run_script("schema.sql", schema(people.ring))
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        variables = {orders.DSN: dsn(scratch)}
        self._service = uvicorn(orders.__name__, port, PROCESSES, scratch, variables)
        wait_ready(self._service, self.url, READY)

    def cpu_seconds(self) -> Mapping[str, float]:
        assert self._service is not None
        return {"database": self._database.cpu_seconds(), "services": machine.tree_seconds(self._service.pid)}

    def taken(self) -> int:
        """Return how many items were taken from stock. Raises BenchError if any table has another number of rows."""
        counts = ", ".join(f"(SELECT count(*) FROM {table})" for table in _TABLES)
        found = self._database.sql("-c", f"SELECT {STOCK} - on_hand, reserved, {counts} FROM stock WHERE sku = '{SKU}'")
        taken, *others = map(int, found.split("|"))
        if any(count != taken for count in others):
            raise BenchError(f"{SYSTEM}: {taken} were taken from stock; reserved and rows of orders: {others}")
        return taken

    def check(self) -> None:
        assert self._service is not None
        self._service.check()
        self._database.check()

    def stop(self) -> None:
        if self._service is not None:
            self._service.stop()
            self._service = None
        self._database.stop()


def uvicorn(module: str, port: int, processes: int, scratch: Path, variables: dict[str, str]) -> Process:
    """Start the application `app` of this module, with these environment variables."""
    command = python("uvicorn", f"{module}:app", "--port", str(port), "--workers", str(processes))
    command += ["--loop", "uvloop", "--http", "httptools", "--no-access-log", "--no-proxy-headers"]
    command += ["--timeout-keep-alive", "600"]  # the load keeps its connections through its pauses
    return Process(scratch / "uvicorn.log", command, environment=variables).start()


def dsn(directory: Path) -> str:
    """Return the address of the database with its socket in this directory."""
    return f"postgresql://{postgres_server.USER}@/{postgres_server.DATABASE}?host={directory}"


def schema(ring: KeyRing, products: Iterable[tuple[str, str, int]] = ((SKU, PRODUCT_NAME, PRICE),)) -> str:
    """Return the SQL that makes the tables, the key and the products, each of which is a SKU, a name and a price.
    Orders do not need accounts, here or in ours."""
    rows = ", ".join(f"({_quoted(sku)}, {_quoted(name)}, {price}, '{CURRENCY}', 1)" for sku, name, price in products)
    return f"""{_SCHEMA.read_text()}
INSERT INTO product VALUES {rows};
INSERT INTO stock SELECT sku, {STOCK}, 0 FROM product;
INSERT INTO signing_key VALUES ('{ring.current.kid}', decode('{ring.current.public.hex()}', 'hex'));
"""


def _quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
