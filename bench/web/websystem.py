"""The interface of a system under `python -m bench http`, ours or a peer's: start it, load it, check it, stop it."""

from __future__ import annotations

import urllib.error
import urllib.request
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from bench.common.results import BenchError
from bench.web.people import People
from tests.support.rig.process import Process, wait_until

PROCESSES = 2  # processes that serve HTTP, for every system
# The product of all orders. There is more in stock than any run sells, because a refused order fails the run.
SKU, PRODUCT_NAME, PRICE, CURRENCY, STOCK = "hot-1", "A kettle that everyone wants", 2995, "EUR", 10**9
# The longest time for a request that prepares or checks something. After it, something hangs.
_RESPONSE_S = 10.0


class Workload(StrEnum):
    ORDERS = "POST /v1/orders"
    USERS = "GET /user/{id}"


class WebSystem(Protocol):
    """Used from one thread. Call `start` first and `stop` last, even if `start` fails."""

    name: str
    workload: Workload

    def start(self, scratch: Path, people: People) -> None:
        """Start the system with its data in `scratch`, these accounts and the product. Raises BenchError."""

    @property
    def url(self) -> str: ...

    def cpu_seconds(self) -> Mapping[str, float]:
        """Return the CPU time of its processes, by their role."""

    def taken(self) -> int:
        """Return how many items its orders have taken from stock, as its store says; 0 if it has no orders."""

    def check(self) -> None:
        """Raise BenchError if one of its processes has ended."""

    def stop(self) -> None: ...


def wait_ready(server: Process, url: str, said: str, processes: int = PROCESSES) -> None:
    """Wait until every process has printed `said`, and `/readyz` responds with 200. Raises ProcessError.

    If connections were opened before all processes listen, all of them would go to the first process.
    """

    def is_ready() -> bool:
        try:
            with urllib.request.urlopen(f"{url}/readyz", timeout=_RESPONSE_S) as response:
                return bool(response.status == 200)
        except OSError:  # not listening or not ready yet; `wait_until` checks whether it has ended
            return False

    server.wait_for_log(said, processes)
    wait_until(f"{server.name} to be ready", is_ready, [server])


def send(method: str, url: str, headers: Mapping[str, str], body: bytes | None = None) -> bytes:
    """Return the body of a successful response. Raises BenchError for every other response."""
    request = urllib.request.Request(url, body, dict(headers), method=method)
    try:
        with urllib.request.urlopen(request, timeout=_RESPONSE_S) as response:
            return bytes(response.read())
    except urllib.error.HTTPError as error:
        raise BenchError(f"{method} {url} got the status {error.code}: {error.read()[:400]!r}") from None
    except OSError as error:
        raise BenchError(f"{method} {url}: {error}") from None
