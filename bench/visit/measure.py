"""Measures one run: start the shop behind Caddy, run the visitors, audit the shop, and stop it.

The measurement starts on an idle shop, and lasts until the last visit, webhook, invoice and email are done, so that no
work can hide in a backlog.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import uvloop
from msgspec import Struct

from bench.common import machine, proxy
from bench.common.results import BenchError, Measurement, percentile
from bench.rig.cluster import free_ports
from bench.sale import measure as sale
from bench.sale.connections import Connection, ConnectionPool, client_address
from bench.sale.system import Setup
from bench.visit.browser import IMAGE, STYLESHEET, Browser
from bench.visit.shop import ShopWithStorefront
from bench.visit.visitors import (
    OUR_STOREFRONT,
    PASSWORD,
    VISITS_PER_CYCLE,
    Catalogue,
    Storefront,
    customer_email,
    plan_visit,
    visit,
)

WORKLOAD = "visits"
VISITORS = 32  # visitors never pause, so this saturates the shop, and more would only add latency
_TIMEOUT_S = 120.0  # a visit takes a few seconds, and draining the backlog less
_POLL_INTERVAL_S = 0.02  # adds less than 1 % to the shortest window in normal use


class Run(Struct, frozen=True, kw_only=True):
    """Load settings. New visits start until `window_s` has elapsed and at least `visits_min` have started."""

    products: int = 3000
    visitors: int = VISITORS
    warmup_s: float = 5.0
    window_s: float = 30.0
    visits_min: int = VISITS_PER_CYCLE
    has_cache: bool = True  # the page cache
    has_file_cache: bool = True  # otherwise Caddy forwards every image request to the storefront


def measure(run: Run, directory: Path, log: Callable[[str], None]) -> Measurement:
    catalogue = Catalogue(run.products)
    started_at = time.monotonic()
    with ExitStack() as stack:
        files = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))  # a tmpfs, as on a server
        file_cache = files if run.has_file_cache else None
        shop = ShopWithStorefront(catalogue, customers=run.visitors, has_cache=run.has_cache, file_cache=file_cache)
        setup, provider = stack.enter_context(sale.running(shop, sale.Run(has_documents=True), (), directory))
        (port,) = free_ports(1)
        caddy = stack.enter_context(proxy.running(directory, port, {"pages": shop.port}, {"SHOP_FILES": str(files)}))
        log(f"loaded {run.products:,} products in {time.monotonic() - started_at:.0f} s")
        load = Load(run, catalogue, [port], log)

        def cpu_seconds() -> dict[str, float]:
            others = {"proxy": machine.cpu_seconds([caddy.pid]), "provider": machine.cpu_seconds([provider.pid])}
            return {**shop.cpu_seconds(), **others, "load": time.process_time()}

        try:
            measurement = uvloop.run(load.run(cpu_seconds, partial(wait_until_idle, shop, setup, provider.port)))
        finally:  # if a process crashed, report that instead
            provider.check()
            shop.check()
        log(f"the audit is clean: {shop.audit(load.sales)}")
        return measurement


async def wait_until_idle(
    shop: ShopWithStorefront, setup: Setup, provider_port: int, poll_interval_s: float = _POLL_INTERVAL_S
) -> None:
    """Wait until the last webhook, invoice and email are done."""
    with closing(ConnectionPool(provider_port, 1)) as control:
        async with shop.backlog() as backlog:
            while True:  # other processes do this work, so there is no event to wait for
                webhooks = await sale.count_webhooks(control, sale.provider_auth(setup))
                if not (webhooks.waiting or await backlog()):
                    return
                await asyncio.sleep(poll_interval_s)


class Load:
    """Runs the visitors, spread over `ports`. `sales` counts their orders, including those from the warm-up."""

    def __init__(
        self,
        run: Run,
        catalogue: Catalogue,
        ports: Sequence[int],
        log: Callable[[str], None],
        shop: Storefront = OUR_STOREFRONT,
    ) -> None:
        self.sales = 0
        self._shop = shop
        self._run = run
        self._catalogue = catalogue
        self._ports = ports
        self._log = log
        # One cookie jar per visitor slot, so that concurrent visits never share an account.
        self._accounts: list[dict[bytes, bytes]] = [{} for _ in range(run.visitors)]
        self._latencies = defaultdict[str, list[float]](list)
        self._retries = 0

    async def run(
        self, cpu_seconds: Callable[[], dict[str, float]], wait_until_idle: Callable[[], Awaitable[None]]
    ) -> Measurement:
        for slot, cookies in enumerate(self._accounts):
            with self._browser(slot, slot, cookies) as browser:
                await with_timeout("a sign-in", self._shop.sign_in(browser, customer_email(slot), PASSWORD))
        # Warm-up visits have negative numbers, so that the measured sequence does not depend on the shop's speed.
        await self._run_visits(-(10**6) * VISITS_PER_CYCLE, self._run.warmup_s, 0)
        await with_timeout("the background work", wait_until_idle())
        self._latencies.clear()
        self._retries = 0
        cpu_before = cpu_seconds()
        busy_before = machine.busy_seconds()
        started_at = time.monotonic()
        visits = await self._run_visits(0, self._run.window_s, self._run.visits_min)
        await with_timeout("the background work", wait_until_idle())
        cpu_s = {role: spent - cpu_before[role] for role, spent in cpu_seconds().items()}
        busy_s = machine.busy_seconds() - busy_before
        seconds = time.monotonic() - started_at
        by_kind = {kind: sorted(samples) for kind, samples in self._latencies.items()}
        page_latencies = sorted(
            latency for kind, samples in by_kind.items() if kind not in (IMAGE, STYLESHEET) for latency in samples
        )
        self._log(
            f"{visits:,} visits in {seconds:.1f} s on {sum(cpu_s.values()) / seconds:.2f} cores; per visit, "
            f"{len(page_latencies) / visits:.1f} pages and {len(by_kind[IMAGE]) / visits:.1f} images; "
            f"retried {self._retries} requests that the shop's admission control deferred"
        )
        return Measurement(
            system="",
            workload=WORKLOAD,
            connections=self._run.visitors,
            seconds=seconds,
            operations=visits,
            per_second=visits / seconds,
            p50_ms=percentile(page_latencies, 0.5) * 1000,
            p99_ms=percentile(page_latencies, 0.99) * 1000,
            latencies_ms={
                kind: (percentile(samples, 0.5) * 1000, percentile(samples, 0.99) * 1000)
                for kind, samples in by_kind.items()
            },
            cpu_us_per_op={role: spent * 1e6 / visits for role, spent in cpu_s.items()},
            others_cores=max(0.0, busy_s - sum(cpu_s.values())) / seconds,
        )

    async def _run_visits(self, first: int, seconds: float, count_min: int) -> int:
        """Run visits numbered from `first`, wait for them to complete, and return their count."""
        count, deadline = 0, time.monotonic() + seconds

        async def visit_in_loop(slot: int) -> None:
            nonlocal count
            while count < count_min or time.monotonic() < deadline:
                visit_plan = plan_visit(first + count)
                count = count + 1
                cookies = self._accounts[slot] if visit_plan.is_signed_in else {}
                with self._browser(slot, visit_plan.number, cookies) as browser:
                    await with_timeout("a visit", visit(browser, self._shop, self._catalogue, visit_plan))
                self.sales += visit_plan.buys
                self._retries += browser.retries

        try:
            async with asyncio.TaskGroup() as group:
                for slot in range(self._run.visitors):
                    group.create_task(visit_in_loop(slot))
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None  # the other visits were cancelled
        return count

    def _browser(self, slot: int, number: int, cookies: dict[bytes, bytes]) -> closing[Browser]:
        connection = Connection(self._ports[slot % len(self._ports)], client_address(number))
        return closing(Browser(connection, cookies, self._latencies))


async def with_timeout(description: str, work: Awaitable[None]) -> None:
    try:
        await asyncio.wait_for(work, _TIMEOUT_S)
    except TimeoutError:
        raise BenchError(f"{description} did not finish within {_TIMEOUT_S:.0f} s") from None
