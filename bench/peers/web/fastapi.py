"""Helpers that start the peer's service under uvicorn and set up its database."""

from __future__ import annotations

import urllib.request
from collections.abc import Iterable
from pathlib import Path

from bench.peers import postgres_server
from bench.rig.process import Process, python, wait_until
from bench.sale.orders import CURRENCY, STOCK
from services.users.authentication.signing_keys import KeyRing

SYSTEM = "FastAPI + asyncpg + PostgreSQL (1 node)"
READY_MESSAGE = "Application startup complete"  # printed by each uvicorn process
_PROBE_TIMEOUT_S = 10.0
_SCHEMA = Path(__file__).with_name("orders.sql")


def start_uvicorn(module: str, port: int, processes: int, scratch: Path, variables: dict[str, str]) -> Process:
    command = python("uvicorn", f"{module}:app", "--port", str(port), "--workers", str(processes))
    command += ["--loop", "uvloop", "--http", "httptools", "--no-access-log", "--no-proxy-headers"]
    command += ["--timeout-keep-alive", "600"]  # the buyers keep idle connections open
    return Process(scratch / "uvicorn.log", command, environment=variables).start()


def wait_ready(server: Process, url: str, message: str, processes: int) -> None:
    """Wait until every process has printed `message` and `/readyz` returns 200. Raises ProcessError.

    Connecting any earlier would send all connections to the first process.
    """

    def is_ready() -> bool:
        try:
            with urllib.request.urlopen(f"{url}/readyz", timeout=_PROBE_TIMEOUT_S) as response:
                return bool(response.status == 200)
        except OSError:  # still starting; `wait_until` detects a crash
            return False

    server.wait_for_log(message, processes)
    wait_until(f"{server.name} to be ready", is_ready, [server])


def dsn(directory: Path) -> str:
    return f"postgresql://{postgres_server.USER}@/{postgres_server.DATABASE}?host={directory}"


def schema(ring: KeyRing, products: Iterable[tuple[str, str, int]]) -> str:
    """Return SQL that creates the tables, the signing key and the products, given as (SKU, name, price).

    As in our shop, orders do not require account records.
    """
    rows = ", ".join(f"({_quote(sku)}, {_quote(name)}, {price}, '{CURRENCY}', 1)" for sku, name, price in products)
    return f"""{_SCHEMA.read_text()}
INSERT INTO product VALUES {rows};
INSERT INTO stock SELECT sku, {STOCK}, 0 FROM product;
INSERT INTO signing_key VALUES ('{ring.current.kid}', decode('{ring.current.public.hex()}', 'hex'));
"""


def _quote(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
