"""Measures one shop: start it with a sandbox provider, run the buyers, audit it, and stop it.

No work can hide in a backlog: each buyer waits for the capture, and all buyers pause while webhooks are backed up. CPU
time is measured from before the first sale until after the last webhook. Steady-state runs use only the window's CPU
time, because nothing is deleted during the warm-up.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from pathlib import Path

import msgspec
import uvloop
from msgspec import Struct

from bench.common import machine
from bench.common.results import BenchError, Measurement, percentile
from bench.rig.cluster import free_ports
from bench.rig.shop import (
    SandboxProcess,
)
from bench.sale.buyers import Buyers
from bench.sale.connections import ConnectionPool
from bench.sale.orders import Demand, Order
from bench.sale.shop import OurShop
from bench.sale.system import COUPON, Product, SaleSystem, Setup, SupportsDocuments
from services.shared.events.signatures import new_secret
from services.shared.http.connections import raise_descriptor_limit
from services.users.authentication.signing_keys import KeyRing

WORKLOAD = "paid sales"
BUYERS = 256
CONNECTIONS = 256  # the size of the pool that polling buyers share
_POLL_INTERVAL_S = 0.05
_PROGRESS_INTERVAL_S = 5.0
_STALL_TIMEOUT_S = 60.0  # the longest time without a sale or a webhook
_PROVIDER_START_TIMEOUT_S = 300.0  # for an aged shop, the provider must first load its earlier charges


class Run(Struct, frozen=True, kw_only=True):
    """Load settings for one run.

    - `is_priced`: each sale includes tax, shipping costs and a coupon.
    - `has_documents`: each sale produces an invoice and an email. Buyers pause if the shop falls behind with them.
    - `sales`: if set, measure exactly this many sales instead of a time window.
    - `aged`: the number of sales already in the data directory.
    - `retention_s`: see `Setup`.
    """

    buyers: int = BUYERS
    workers: int = 1
    provider_ms: int = 0
    two_requests: bool = False
    polls: bool = False
    is_priced: bool = False
    has_documents: bool = False
    warmup_s: float = 2.0
    window_s: float = 5.0
    sales: int = 0
    aged: int = 0
    retention_s: int = 0
    is_audited: bool = True


class WebhookCounts(Struct, frozen=True):
    waiting: int
    delivered: int = 0
    failed_attempts: int = 0


class _Counts(Struct, frozen=True):
    webhooks: WebhookCounts


@contextmanager
def running(
    system: SaleSystem, run: Run, products: Sequence[Product], directory: Path
) -> Iterator[tuple[Setup, SandboxProcess]]:
    """Run a shop and its payment provider during the block. Raises BenchError or ProcessError."""
    raise_descriptor_limit()
    port, provider_port = free_ports(2)
    provider = SandboxProcess(directory, orders_port=port, port=provider_port)
    key = secrets.token_urlsafe(24)
    setup = Setup(
        directory=directory / "shop",
        port=port,
        ring=KeyRing.new(),
        products=products,
        provider_url=provider.url,
        workers=run.workers,
        is_priced=run.is_priced,
        has_documents=run.has_documents,
        retention_s=run.retention_s,
        environment={"SANDBOX_PSP_API_KEY": key, "SANDBOX_PSP_WEBHOOK_SECRETS": new_secret()},
    )
    setup.directory.mkdir(exist_ok=True)
    provider.environment |= setup.environment
    with ExitStack() as stack:
        stack.callback(provider.start().stop)
        stack.callback(system.stop)
        system.start(setup)
        provider.wait_for_port(provider_port, _PROVIDER_START_TIMEOUT_S)
        yield setup, provider


def provider_auth(setup: Setup) -> bytes:
    return f"Authorization: Bearer {setup.environment['SANDBOX_PSP_API_KEY']}\r\n".encode()


async def count_webhooks(provider: ConnectionPool, auth_header: bytes) -> WebhookCounts:
    counts = await asyncio.wait_for(provider.send(b"GET /control/counts", auth_header), _STALL_TIMEOUT_S)
    return msgspec.json.decode(counts, type=_Counts).webhooks


def describe_retries(requests_by_code: Mapping[str, int], webhooks: int) -> str:
    """Return a phrase that says how many requests and webhooks were retried, and why."""
    parts = []
    for code, count in requests_by_code.items():
        if code == "overloaded":
            parts.append(f"{count:,} requests that the shop's admission control deferred (normal at full load)")
        else:
            parts.append(f"{count:,} requests that failed with {code}")
    if webhooks:
        parts.append(f"{webhooks:,} webhooks")
    return f"retried {', '.join(parts) or 'nothing'}"


def measure(system: SaleSystem, run: Run, demand: Demand, directory: Path, log: Callable[[str], None]) -> Measurement:
    with running(system, run, demand.products, directory) as (setup, provider):

        def cpu_seconds() -> dict[str, float]:
            others = {"provider": machine.cpu_seconds([provider.pid]), "load": time.process_time()}
            return {**system.cpu_seconds(), **others}

        async def load() -> tuple[Measurement, int]:
            async with AsyncExitStack() as stack:
                backlog = None
                if run.has_documents and isinstance(system, SupportsDocuments):
                    backlog = await stack.enter_async_context(system.backlog())
                return await Load(setup, provider.port, run, demand, log, backlog).run(cpu_seconds)

        try:
            measurement, sales = uvloop.run(load())
        finally:  # if a process crashed, report that instead
            provider.check()
            system.check()
        if run.retention_s and not run.sales and isinstance(system, OurShop):
            log(system.check_retention())
        if run.is_audited:
            log(f"the audit is clean: {system.audit(run.aged + sales)}")
        return measurement


class Load:
    def __init__(
        self,
        setup: Setup,
        provider_port: int,
        run: Run,
        demand: Demand,
        log: Callable[[str], None],
        backlog: Callable[[], Awaitable[int]] | None = None,
    ) -> None:
        self._run = run
        self._count_backlog = backlog
        self._backlog = 0
        self._log = log
        self._shop = ConnectionPool(setup.port, min(run.buyers, CONNECTIONS) if run.polls else run.buyers)
        self._provider = ConnectionPool(provider_port, 1)
        self._provider_auth = provider_auth(setup)
        orders: Iterator[Order] = itertools.islice(itertools.cycle(demand.orders), run.sales or None)
        self.buyers = Buyers(
            self._shop,
            setup.ring,
            orders,
            run.buyers,
            polls=run.polls,
            two_requests=run.two_requests,
            coupon=COUPON if run.is_priced else "",
            has_contact=run.has_documents,
        )
        for order in demand.orders:  # sign the tokens before the measurement starts
            self.buyers.authorization(order.customer)
        self._tasks: list[asyncio.Task[None]] = []
        self._failures: list[BaseException] = []
        self._webhooks = WebhookCounts(0)
        self._ticks = self._paused_ticks = 0
        self._last_logged_at = time.monotonic()

    async def run(self, cpu_seconds: Callable[[], dict[str, float]]) -> tuple[Measurement, int]:
        """Return the measurement and the total number of sales, including the warm-up."""
        with closing(self._shop), closing(self._provider):
            if self._run.provider_ms:
                faults = msgspec.json.encode({"rates": {"slow": 1}, "slow_ms": self._run.provider_ms})
                await self._provider.send(b"PUT /control/failures", self._provider_auth, faults)
            await self._shop.open()
            earlier = await count_webhooks(self._provider, self._provider_auth)
            cpu_before, busy_before, started_at = cpu_seconds(), machine.busy_seconds(), time.monotonic()
            self._tasks = [asyncio.create_task(self._buy()) for _ in range(self._run.buyers)]
            try:
                window = None if self._run.sales else await self._measure_window(cpu_seconds)
                await self._monitor_until(
                    lambda: all(task.done() for task in self._tasks) and not (self._webhooks.waiting or self._backlog)
                )
            finally:
                for task in self._tasks:
                    task.cancel()
        total_cpu = {role: spent - cpu_before[role] for role, spent in cpu_seconds().items()}
        busy_s = machine.busy_seconds() - busy_before
        elapsed_s = time.monotonic() - started_at
        sales = self.buyers.paid_count
        delivered = self._webhooks.delivered - earlier.delivered
        if delivered < sales:
            raise BenchError(f"the shop accepted only {delivered:,} webhooks for {sales:,} sales")
        failed_webhooks = self._webhooks.failed_attempts - earlier.failed_attempts
        backlog_name = "webhooks and documents" if self._run.has_documents else "webhooks"
        self._log(
            f"{sales:,} sales in {elapsed_s:.1f} s on {sum(total_cpu.values()) / elapsed_s:.2f} cores; per sale, "
            f"{self.buyers.read_count / sales:.2f} reads and {delivered / sales:.2f} webhooks; "
            f"{describe_retries(self._shop.retries, failed_webhooks)}; "
            f"buyers waited for {backlog_name} {self._paused_ticks / self._ticks:.0%} of the time"
        )
        operations, seconds, window_cpu = window or (sales, elapsed_s, total_cpu)
        cpu_s, sale_count = (window_cpu, operations) if self._run.retention_s else (total_cpu, sales)
        latencies_s = sorted(self.buyers.latencies_s[-operations:])
        return Measurement(
            system="",
            workload=WORKLOAD,
            connections=self._run.buyers,
            seconds=seconds,
            operations=operations,
            per_second=operations / seconds,
            p50_ms=percentile(latencies_s, 0.5) * 1000,
            p99_ms=percentile(latencies_s, 0.99) * 1000,
            cpu_us_per_op={role: spent * 1e6 / sale_count for role, spent in cpu_s.items()},
            others_cores=max(0.0, busy_s - sum(total_cpu.values())) / elapsed_s,
        ), sales

    async def _buy(self) -> None:
        try:
            await self.buyers.buy()
        except Exception as error:  # `_monitor_until` raises the first one
            self._failures.append(error)

    async def _measure_window(self, cpu_seconds: Callable[[], dict[str, float]]) -> tuple[int, float, dict[str, float]]:
        """Warm up, measure the window, and stop new sales. Return (sales, seconds, CPU seconds by role)."""
        run = self._run
        buyers = self.buyers
        # All buyers start together, and take about two sales each to drift apart.
        warmup_end_s = time.monotonic() + run.warmup_s
        await self._monitor_until(lambda: time.monotonic() >= warmup_end_s and buyers.paid_count >= 2 * run.buyers)
        cpu_before = cpu_seconds()
        paid_before = buyers.paid_count
        started_at = time.monotonic()
        await self._monitor_until(
            lambda: time.monotonic() >= started_at + run.window_s and buyers.paid_count > paid_before
        )
        buyers.finish()
        seconds = time.monotonic() - started_at
        return (
            buyers.paid_count - paid_before,
            seconds,
            {role: spent - cpu_before[role] for role, spent in cpu_seconds().items()},
        )

    async def _monitor_until(self, is_done: Callable[[], bool]) -> None:
        """Apply backpressure to the buyers until `is_done()` is true. Raises BenchError if they fail or stall."""
        progress = (0, 0)
        last_progress_at = time.monotonic()
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            self._webhooks = await count_webhooks(self._provider, self._provider_auth)
            if self._failures:
                raise self._failures[0]
            self._ticks += 1
            if self._count_backlog is not None:
                self._backlog = await self._count_backlog()
            # Each sale in flight normally accounts for one webhook and three backlog items.
            if self._webhooks.waiting > self._run.buyers or self._backlog > 3 * self._run.buyers:
                self._paused_ticks += 1
                self.buyers.may_order.clear()
            else:
                self.buyers.may_order.set()
            if is_done():
                return
            now_s = time.monotonic()
            paid = self.buyers.paid_count
            if progress != (paid, self._webhooks.delivered):
                progress = (paid, self._webhooks.delivered)
                last_progress_at = now_s
            elif now_s > last_progress_at + _STALL_TIMEOUT_S:
                raise BenchError(f"no order was paid for {_STALL_TIMEOUT_S:.0f} s, after {paid:,} sales")
            if self._run.sales and now_s > self._last_logged_at + _PROGRESS_INTERVAL_S:
                self._last_logged_at = now_s
                self._log(f"{paid:,} of {self._run.sales:,} sales")
