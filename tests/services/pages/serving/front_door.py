"""The `door` fixture, which runs a test once behind each shipped proxy configuration.

    async with door.flood([door.raw_request("GET /")] * 100 * SCALE):
        await door.assert_guests_can_buy()

Each client connects from its own loopback address. A flood shares the guests' event loop, so both slow down equally on
a busy machine. At the default size, the shop must cope even without the shipped firewall rule. Larger floods run behind
that rule, so they need a network namespace:

    FLOOD_SCALE=10 unshare --map-root-user --net sh -c 'ip link set lo up; pytest -m slow -k test_floods tests/services'
"""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import shutil
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest
from yarl import URL

from bench.common import nginx, proxy
from bench.rig.cluster import free_ports
from bench.rig.environment import ROOT
from bench.rig.process import Process
from services.pages.visitor import cookie
from services.shared.http.connections import BoundedRunner, raise_descriptor_limit
from services.shared.http.limits import Limit
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages

SCALE = int(os.environ.get("FLOOD_SCALE", "1"))
ATTACKER = "127.66.0.1"
_FLOOD_TIMEOUT_S = 100  # leaves room for a busy machine
_PROXY_BYTES_MAX = 256 * 2**20  # a quarter of a small server's memory
_PROXIES = {"caddy": proxy.running, "nginx": nginx.run_nginx}


class PatientVisitor(Visitor):
    """A visitor who repeats a queued request after its Retry-After."""

    async def request(self, method: str, url: URL, **options: object) -> Visitor:
        await super().request(method, url, allow_redirects=False, **options)
        assert self.headers is not None
        while "Shop-Queue" in self.headers:
            await asyncio.sleep(int(self.headers["Retry-After"]))
            await super().request(method, url, allow_redirects=False, **options)
        return await self.open(self.headers["Location"]) if "Location" in self.headers else self


@dataclass
class Door:
    """The shop behind a proxy at `url`. `proxy.name` is "caddy" or "nginx"."""

    proxy: Process
    url: URL
    stack: AsyncExitStack
    product = "a-cup"
    address = ADDRESS
    paid_text = "Paid €12.50"

    async def guest(self, source: str) -> Visitor:
        """Return a visitor who connects from the loopback address `source`."""
        connector = aiohttp.TCPConnector(local_addr=(source, 0), force_close=True)  # never races the idle timeout
        session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.CookieJar(unsafe=True))
        return PatientVisitor(await self.stack.enter_async_context(session), self.url)

    def raw_request(self, target: str, *headers: str, body: bytes = b"", host: str = "") -> bytes:
        lines = f"{target} HTTP/1.1", f"Host: {host or self.url.authority}", f"Content-Length: {len(body)}"
        return "\r\n".join([*lines, *headers, "", ""]).encode() + body

    @asynccontextmanager
    async def flood(
        self, requests: Sequence[bytes], url: URL | None = None, source: str = ATTACKER, *, withheld_bytes: int = 0
    ) -> AsyncIterator[Counter[int]]:
        """Repeat the requests until the block exits, on one connection each or as many as the firewall allows.

        `url` bypasses the proxy. All connections send the last `withheld_bytes` of their requests together, once a
        second. Yields the number of responses by status.
        """
        target = url or self.url
        statuses: Counter[int] = Counter()
        started = asyncio.Event()
        pending = itertools.cycle(requests)

        async def repeat(attempted: asyncio.Event) -> None:
            while True:
                try:
                    reader, writer = await asyncio.open_connection(target.host, target.port, local_addr=(source, 0))
                except ConnectionRefusedError:  # by the firewall
                    if attempted.is_set():
                        continue
                    return
                finally:
                    attempted.set()
                try:
                    await started.wait()
                    for request in pending:
                        writer.write(request[: len(request) - withheld_bytes])
                        if withheld_bytes:
                            await asyncio.sleep(1 - time.monotonic() % 1)
                            writer.write(request[-withheld_bytes:])
                        statuses[await _read_status(reader)] += 1
                except (ConnectionError, asyncio.IncompleteReadError):
                    continue
                finally:
                    writer.transport.abort()

        async with asyncio.timeout(_FLOOD_TIMEOUT_S), asyncio.TaskGroup() as group:
            tasks = []
            for _ in requests:  # connect one at a time, or the listen backlog would overflow
                tasks.append(group.create_task(repeat(attempted := asyncio.Event())))
                await attempted.wait()
            started.set()
            yield statuses
            for task in tasks:
                task.cancel()

    async def buy(self, source: str) -> Visitor:
        """Buy `product` as a guest from `source`, and return that guest once the confirmation shows the payment."""
        guest = await (await self.guest(source)).start_checkout(self.product)
        await guest.submit("order", {**self.address, "email": f"guest-{source}@example.com", "way": "sandbox:tok_ok"})
        await guest.wait_for_text(self.paid_text, "#sums")
        return guest

    async def assert_guests_can_buy(self) -> None:
        """Check that eight guests complete a purchase, and that the proxy's memory has stayed bounded."""
        async with asyncio.TaskGroup() as group:
            for number in range(1, 9):
                group.create_task(self.buy(f"127.1.0.{number}"))
        assert self.proxy_peak_bytes() < _PROXY_BYTES_MAX

    def proxy_peak_bytes(self) -> int:
        status = Path(f"/proc/{self.proxy.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+) kB", status)[0]) * 1024


@dataclass
class FrontDoor(Door):
    """A door to a shop that runs in the test's own process."""

    pages: Pages


def cookie_header(visitor: Visitor) -> str:
    return "Cookie: " + "; ".join(f"{morsel.key}={morsel.value}" for morsel in visitor.session.cookie_jar)


def limit_connections(port: int | None, *exempt_networks: str) -> None:
    assert not subprocess.check_output(["ip", "route"]), "this test changes the firewall; use a network namespace"
    script = (ROOT / "deploy/limit-connections.sh").read_text().replace("80, 443", str(port))
    subprocess.run(["sh", "-c", script, "sh", *exempt_networks], check=True)


async def _read_status(reader: asyncio.StreamReader) -> int:
    head = await reader.readuntil(b"\r\n\r\n")
    if length := re.search(rb"Content-Length: (\d+)", head):
        await reader.readexactly(int(length[1]))
    else:
        while chunk_bytes := int(await reader.readuntil(b"\r\n"), 16):
            await reader.readexactly(chunk_bytes + 2)
        await reader.readexactly(2)
    return int(head.split(maxsplit=2)[1])


@pytest.fixture(params=_PROXIES)
async def door(
    request: pytest.FixtureRequest, pages: Pages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[FrontDoor]:
    if not (shutil.which(request.param) or shutil.which(request.param, path="/usr/sbin")):
        pytest.skip(f"{request.param} is not installed")
    raise_descriptor_limit()
    monkeypatch.setattr(cookie, "_PROXY_HEADERS", ())  # otherwise cookies would need https
    monkeypatch.setattr("aiohttp.test_utils.AppRunner", BoundedRunner)  # applies the limits on paths and connections
    await pages.paid_shop.stop_workers()
    pages.paid_shop.start_patient_worker()  # unlike a real one, the provider shares the flooded event loop
    await pages.serve(limit=Limit("pages", 1200), has_cache=True)
    shop = pages.paid_shop.shop
    upstreams = {"pages": pages.server.port, "users": shop.users.port, "orders": shop.orders.port}
    [port] = free_ports(1)
    if SCALE > 1:
        limit_connections(port)
    directory = tmp_path / "proxy"
    directory.mkdir()
    async with AsyncExitStack() as stack:
        process = stack.enter_context(_PROXIES[request.param](directory, port, upstreams))
        yield FrontDoor(process, URL(f"http://127.0.0.1:{port}/"), stack, pages)
