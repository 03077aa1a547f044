"""The three curves: visits, sales and reads. Each is a context that gives a function to measure one point.

Only the processes whose number changes are limited, and only while a point is measured. The load grows with their
number, so each process has the same number of clients at each point. CPU time is reported for each of them.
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
from bench.common.cluster import MeasuredCluster, prepare
from bench.common.results import Measurement
from bench.sale import measure as sale
from bench.sale import orders
from bench.sale.shop import OurShop
from bench.sale.system import Setup
from bench.scale_out.quota import Quota
from bench.store import load, workloads
from bench.visit import measure as visit
from bench.visit.shop import ShopWithPages
from bench.visit.visitors import MIX, Catalogue
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import free_ports, until
from tests.support.rig.process import Process
from tests.support.rig.shop import Shop

PAGES, ORDERS, WORKER, REPLICA = "pages", "orders", "worker", "replica"
# Clients for each limited process: enough to use up its quota, and so few that the window has many requests of each.
_VISITORS, _BUYERS, _READERS, _READS_IN_FLIGHT = 2, 16, 16, 16
_KEYS = 2000
_WARMUP_S = 1.0
# About the CPU time of an order service for a sale, and for a bare one. They decide only how long a point takes.
_SALE_S, _BARE_SALE_S = 0.003, 0.001


class Settings(Struct, frozen=True, kw_only=True):
    """`most` is the largest number of processes. `say` gets lines on the progress."""

    quota: Quota
    most: int
    window_s: float
    products: int
    is_bare: bool
    directory: Path
    say: Callable[[str], None]


Point = Callable[[int], Measurement]
"""Measures with this many processes. Raises BenchError."""


class Curve(Struct, frozen=True):
    """`limited` has the roles of the limited processes. `window_s` is enough for some dozen operations of each."""

    title: str
    limited: tuple[str, ...]
    window_s: float
    running: Callable[[Settings], AbstractContextManager[Point]]


def _numbered(role: str, processes: Sequence[Process]) -> dict[str, list[Process]]:
    return {f"{role} {number}": [one] for number, one in enumerate(processes, 1)}


class _Replicated(OurShop):
    """A shop with several processes of some roles. Each of them becomes a role of its own, such as `pages 2`."""

    def _replicate(self, role: str, ports: Sequence[int]) -> list[Process]:
        """Start a copy of a service on each port, and return all its processes."""
        processes = self._roles.pop(role)
        first = processes[0]
        for port in ports:
            log = self._setup.directory / f"{role}-copy-{len(processes)}.log"
            command = [*first.command[:-1], str(port)]
            processes.append(Process(log, command, environment=first.environment, directory=first.directory))
            self._ends.callback(processes[-1].start().stop)
        for process in processes:
            process.wait_for_log('"listening"')
        self._roles |= _numbered(role, processes)
        return processes


# --- visits -----------------------------------------------------------------------------------------------------------


class _ShopOfVisits(ShopWithPages, _Replicated):
    def add_pages(self, count: int) -> dict[int, Process]:
        """Start this many more processes of the pages, and return all of them by their ports."""
        ports = free_ports(count)
        return dict(zip([self.port, *ports], self._replicate(PAGES, ports), strict=True))


@contextmanager
def _visits(settings: Settings) -> Iterator[Point]:
    """All points use one shop, because its catalogue takes long to fill. Processes of the pages share nothing, so an
    idle one does no work for the others."""
    catalogue, visitors = Catalogue(settings.products), _VISITORS * settings.most
    shop, sales = _ShopOfVisits(catalogue, customers=visitors), 0
    with sale.running(shop, sale.Run(has_documents=True), (), settings.directory) as (setup, provider):
        pages = shop.add_pages(settings.most - 1)

        def cpu_seconds() -> dict[str, float]:
            return {**shop.cpu_seconds(), "provider": machine.cpu_seconds([provider.pid]), "load": time.process_time()}

        def send(run: visit.Run, ports: Sequence[int]) -> Measurement:
            nonlocal sales
            visits = visit.Load(run, catalogue, ports, settings.say)
            try:
                measured = uvloop.run(visits.run(cpu_seconds, partial(visit.until_idle, shop, setup, provider.port)))
            finally:  # if a process has ended, that is the better message
                provider.check()
                shop.check()
            sales += visits.sales
            return measured

        def point(count: int) -> Measurement:
            run = visit.Run(visitors=_VISITORS * count, warmup_s=_WARMUP_S, window_s=settings.window_s, visits_min=1)
            ports = list(pages)[:count]
            with settings.quota.applied(pages[port].pid for port in ports):
                return send(run, ports)

        # Each process compiles its templates and fills its caches without a limit, with each kind of visit.
        for port in pages:
            send(visit.Run(visitors=_VISITORS, warmup_s=0, window_s=0, visits_min=MIX // 2), [port])
        yield point
        settings.say(f"the audit is clean: {shop.audit(sales)}")


# --- sales ------------------------------------------------------------------------------------------------------------


class _ShopOfSales(_Replicated):
    """It has as many order services as workers. They share one port, so Linux spreads the connections of the buyers
    and of the provider's webhooks over them."""

    def __init__(self, quota: Quota) -> None:
        super().__init__()
        self._quota = quota

    def start(self, setup: Setup) -> None:
        super().start(setup)
        services, workers = self._replicate(ORDERS, [setup.port] * (setup.workers - 1)), self._roles.pop(WORKER)
        self._roles |= _numbered(WORKER, workers)
        self._ends.enter_context(self._quota.applied(one.pid for one in (*services, *workers)))

    def _start_programs(self, *of_orders: str) -> Shop:
        return super()._start_programs(*of_orders, "--shared-port")


@contextmanager
def _sales(settings: Settings) -> Iterator[Point]:
    """Each point has a new shop, because an idle process would take a share of the jobs and emails.

    A slow process completes its sales in bursts, so the count in a short window would be a matter of chance. Therefore
    a point is a number of sales for each process, and lasts until their last webhook, invoice and email are done."""
    is_whole, demand = not settings.is_bare, orders.made_up()
    run = sale.Run(is_priced=is_whole, has_documents=is_whole)
    each = max(_BUYERS, round(settings.window_s * settings.quota.share / (_SALE_S if is_whole else _BARE_SALE_S)))
    audited: set[int] = set()

    def point(count: int) -> Measurement:
        sized = replace(run, sales=each * count, buyers=_BUYERS * count, workers=count, is_audited=count not in audited)
        audited.add(count)
        with tempfile.TemporaryDirectory(dir=settings.directory) as data:
            return sale.measure(_ShopOfSales(settings.quota), sized, demand, Path(data), settings.say)

    yield point


# --- reads ------------------------------------------------------------------------------------------------------------


@contextmanager
def _reads(settings: Settings) -> Iterator[Point]:
    """Learners serve the reads. They have no vote, so an idle one does no work for the others, and the three voters are
    the same at each point."""
    with MeasuredCluster(settings.directory) as cluster:
        voters: Mapping[str, list[int]] = cluster.pids
        prepare(cluster.url, workloads.preparation(_KEYS))
        replicas = [asyncio.run(_learner(cluster, f"{REPLICA}-{number + 1}")) for number in range(settings.most)]

        def point(count: int) -> Measurement:
            serving = [cluster.nodes[name] for name in replicas[:count]]
            pids = {role: [one.pid] for role, (one,) in _numbered(REPLICA, serving).items()}
            reads = load.Point(kind=workloads.Kind.GET, connections=_READERS * count, pipeline=_READS_IN_FLIGHT)
            how = load.Load(
                keys=_KEYS, warmup_s=_WARMUP_S, window_s=settings.window_s, generators=count, scratch=settings.directory
            )
            addresses = ",".join(one.client_address for one in serving)
            try:
                with settings.quota.applied(one.pid for one in serving):
                    return load.measure("", addresses, {**pids, **voters}, reads, how, run=0)
            finally:
                cluster.check()

        yield point


async def _learner(cluster: MeasuredCluster, name: str) -> str:
    """Add a learner, and return its name when it has all records."""
    async with cluster.client() as store:
        revision = (await store.range(workloads.key_of(0))).revision
    node = cluster.join(name, "--learner", "--with-parent")

    async def has_caught_up() -> bool:
        node.check()
        status = await cluster.status(name)
        return status is not None and bool(status.leader) and status.revision >= revision

    await until(has_caught_up, PATIENCE_S, f"{name} catches up")
    return name


CURVES = {
    "visits": Curve("Visits, by processes of the pages", (PAGES,), 10.0, _visits),
    "sales": Curve("Paid sales, by pairs of an order service and a worker", (ORDERS, WORKER), 7.0, _sales),
    "reads": Curve("Linearizable reads, by nodes that serve them", (REPLICA,), 3.0, _reads),
}
