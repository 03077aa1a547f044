"""Scaling curves for visits, sales and reads. Each is a context manager that yields a function to measure one point.

Only the scaled processes are throttled, and only during a measurement. The load grows with their number, so that the
number of clients per process stays constant. CPU time is reported per process.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

import uvloop
from msgspec import Struct
from msgspec.structs import replace

from bench.common import machine
from bench.common.cluster import MeasuredCluster, populate
from bench.common.results import Measurement
from bench.rig.cluster import free_ports, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process
from bench.rig.shop import Shop
from bench.sale import measure as sale
from bench.sale import orders
from bench.sale.shop import OurShop
from bench.sale.system import Setup
from bench.scale_out.quota import Quota
from bench.store import load, workloads
from bench.visit import measure as visit
from bench.visit.shop import ShopWithStorefront
from bench.visit.visitors import VISITS_PER_CYCLE, Catalogue

PAGES = "pages"
ORDERS = "orders"
WORKER = "worker"
REPLICA = "replica"
# Clients per throttled process: enough to exhaust its quota, yet few enough that each completes many requests.
_VISITORS = 2
_BUYERS = 16
_READERS = 16
_READS_IN_FLIGHT = 16
_KEYS = 2000
_WARMUP_S = 1.0
# The order service's approximate CPU time for a full and a bare sale. Used only to choose the number of sales.
_SALE_CPU_S = 0.003
_BARE_SALE_CPU_S = 0.001


class Settings(Struct, frozen=True, kw_only=True):
    quota: Quota
    processes_max: int
    window_s: float
    products: int
    is_bare: bool
    directory: Path
    log: Callable[[str], None]


MeasurePoint = Callable[[int], Measurement]
"""Takes a process count and returns its measurement. Raises BenchError."""


class Curve(Struct, frozen=True):
    """A scaling curve. `window_s` is long enough for each throttled process to complete a few dozen operations."""

    title: str
    throttled_roles: tuple[str, ...]
    window_s: float
    running: Callable[[Settings], AbstractContextManager[MeasurePoint]]


def _numbered_roles(role: str, processes: Sequence[Process]) -> dict[str, list[Process]]:
    return {f"{role} {number}": [process] for number, process in enumerate(processes, 1)}


class _ReplicatedShop(OurShop):
    """A shop that runs several copies of a service, each reported under its own role, such as `pages 2`."""

    def _replicate(self, role: str, ports: Sequence[int]) -> list[Process]:
        """Start a copy of a service on each port, and return all its processes."""
        processes = self._roles.pop(role)
        first = processes[0]
        for port in ports:
            log = self._setup.directory / f"{role}-copy-{len(processes)}.log"
            command = [*first.command[:-1], str(port)]
            processes.append(Process(log, command, environment=first.environment, directory=first.directory))
            self._cleanup.callback(processes[-1].start().stop)
        for process in processes:
            process.wait_for_log('"listening"')
        self._roles |= _numbered_roles(role, processes)
        return processes


class _VisitShop(ShopWithStorefront, _ReplicatedShop):
    def add_pages(self, count: int) -> dict[int, Process]:
        """Start `count` more storefront processes, and return all of them by port."""
        ports = free_ports(count)
        return dict(zip([self.port, *ports], self._replicate(PAGES, ports), strict=True))


@contextmanager
def _visit_curve(settings: Settings) -> Iterator[MeasurePoint]:
    """Measure all points on one shop, because its catalogue is slow to populate.

    Storefront processes share nothing, so an idle one does no work for the others.
    """
    catalogue = Catalogue(settings.products)
    visitors = _VISITORS * settings.processes_max
    shop = _VisitShop(catalogue, customers=visitors)
    sales = 0
    with sale.running(shop, sale.Run(has_documents=True), (), settings.directory) as (setup, provider):
        pages = shop.add_pages(settings.processes_max - 1)

        def cpu_seconds() -> dict[str, float]:
            return {**shop.cpu_seconds(), "provider": machine.cpu_seconds([provider.pid]), "load": time.process_time()}

        def run_visits(run: visit.Run, ports: Sequence[int]) -> Measurement:
            nonlocal sales
            visits = visit.Load(run, catalogue, ports, settings.log)
            try:
                measurement = uvloop.run(
                    visits.run(cpu_seconds, partial(visit.wait_until_idle, shop, setup, provider.port))
                )
            finally:  # if a process crashed, report that instead
                provider.check()
                shop.check()
            sales += visits.sales
            return measurement

        def measure_point(count: int) -> Measurement:
            run = visit.Run(visitors=_VISITORS * count, warmup_s=_WARMUP_S, window_s=settings.window_s, visits_min=1)
            ports = list(pages)[:count]
            with settings.quota.throttle(pages[port].pid for port in ports):
                return run_visits(run, ports)

        # Warm up each process unthrottled, so that it compiles its templates and fills its caches.
        for port in pages:
            run_visits(visit.Run(visitors=_VISITORS, warmup_s=0, window_s=0, visits_min=VISITS_PER_CYCLE // 2), [port])
        yield measure_point
        settings.log(f"the audit is clean: {shop.audit(sales)}")


class _SaleShop(_ReplicatedShop):
    """A shop with one order service per worker.

    The services share a port, so the kernel distributes buyer and webhook connections among them.
    """

    def __init__(self, quota: Quota) -> None:
        super().__init__()
        self._quota = quota

    def start(self, setup: Setup) -> None:
        super().start(setup)
        services = self._replicate(ORDERS, [setup.port] * (setup.workers - 1))
        workers = self._roles.pop(WORKER)
        self._roles |= _numbered_roles(WORKER, workers)
        self._cleanup.enter_context(self._quota.throttle(process.pid for process in (*services, *workers)))

    def _start_services(self, *orders_options: str) -> Shop:
        return super()._start_services(*orders_options, "--shared-port")


@contextmanager
def _sale_curve(settings: Settings) -> Iterator[MeasurePoint]:
    """Measure each point on a new shop, because spare processes would take a share of the jobs and emails.

    A throttled process completes sales in bursts, which makes a short window unreliable. Each point therefore runs a
    fixed number of sales per process, until the last webhook, invoice and email are done.
    """
    is_full = not settings.is_bare
    demand = orders.synthetic()
    run = sale.Run(is_priced=is_full, has_documents=is_full)
    sales_per_process = max(
        _BUYERS, round(settings.window_s * settings.quota.share / (_SALE_CPU_S if is_full else _BARE_SALE_CPU_S))
    )
    audited_counts: set[int] = set()

    def measure_point(count: int) -> Measurement:
        point_run = replace(
            run,
            sales=sales_per_process * count,
            buyers=_BUYERS * count,
            workers=count,
            is_audited=count not in audited_counts,
        )
        audited_counts.add(count)
        with tempfile.TemporaryDirectory(dir=settings.directory) as data:
            return sale.measure(_SaleShop(settings.quota), point_run, demand, Path(data), settings.log)

    yield measure_point


@contextmanager
def _read_curve(settings: Settings) -> Iterator[MeasurePoint]:
    """Serve the reads from learners, so that every point has the same three voters and spare nodes do not help."""
    with MeasuredCluster(settings.directory) as cluster:
        voters: Mapping[str, list[int]] = cluster.pids
        populate(cluster.url, workloads.initial_records(_KEYS))
        replicas = [
            asyncio.run(_add_learner(cluster, f"{REPLICA}-{number + 1}")) for number in range(settings.processes_max)
        ]

        def measure_point(count: int) -> Measurement:
            nodes = [cluster.nodes[name] for name in replicas[:count]]
            pids = {role: [node.pid] for role, (node,) in _numbered_roles(REPLICA, nodes).items()}
            reads = load.Point(kind=workloads.Kind.GET, connections=_READERS * count, pipeline=_READS_IN_FLIGHT)
            load_settings = load.Load(
                keys=_KEYS, warmup_s=_WARMUP_S, window_s=settings.window_s, generators=count, scratch=settings.directory
            )
            addresses = ",".join(node.client_address for node in nodes)
            try:
                with settings.quota.throttle(node.pid for node in nodes):
                    return load.measure("", addresses, {**pids, **voters}, reads, load_settings, run=0)
            finally:
                cluster.check()

        yield measure_point


async def _add_learner(cluster: MeasuredCluster, name: str) -> str:
    async with cluster.client() as store:
        revision = (await store.range(workloads.nth_key(0))).revision
    node = cluster.join(name, "--learner", "--with-parent")

    async def has_caught_up() -> bool:
        node.check()
        status = await cluster.status(name)
        return status is not None and bool(status.leader) and status.revision >= revision

    await until(has_caught_up, PATIENCE_S, f"{name} to catch up")
    return name


CURVES = {
    "visits": Curve("Visits, by number of storefront processes", (PAGES,), 10.0, _visit_curve),
    "sales": Curve("Paid sales, by number of order services and workers", (ORDERS, WORKER), 7.0, _sale_curve),
    "reads": Curve("Linearizable reads, by number of serving nodes", (REPLICA,), 3.0, _read_curve),
}
