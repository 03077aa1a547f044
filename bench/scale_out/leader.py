"""Measures what browser traffic costs a CPU-limited leader, for one round in one source tree.

    python -m bench.scale_out.leader DIRECTORY    # reads run.json, and writes samples.json

A busy leader handles requests in batches, so its cost at low load says little about its ceiling. The quota makes it
the bottleneck at a load that one machine can generate.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
import uvloop
from msgspec import Struct
from rich.console import Console

import kvstore
from bench.common import machine
from bench.common.exits import exit_code
from bench.common.processes import check_imports
from bench.common.results import BenchError
from bench.sale import measure as sale
from bench.scale_out.quota import PERIOD_US, Quota
from bench.scale_out.traffic import ACCOUNTS, Traffic, Workload
from bench.visit.measure import wait_until_idle, with_timeout
from bench.visit.shop import ShopWithStorefront
from bench.visit.visitors import Catalogue

RUN_FILE = "run.json"
SAMPLES_FILE = "samples.json"
_POLL_INTERVAL_S = 0.5  # the leader answers each poll for the backlog, so frequent ones would add to its cost
_INDEX_DELAY_S = 1.0  # the back office index is not part of the backlog, and is written within this time


class Run(Struct, frozen=True, kw_only=True):
    share: float
    window_s: float
    products: int
    has_cache: bool


class Usage(Struct, frozen=True, kw_only=True):
    """Elapsed time and CPU time. `follower_s` has an entry for each follower."""

    elapsed_s: float
    leader_s: float
    follower_s: list[float]
    machine_s: float

    def since(self, start: Usage) -> Usage:
        return Usage(
            elapsed_s=self.elapsed_s - start.elapsed_s,
            leader_s=self.leader_s - start.leader_s,
            follower_s=[now - before for now, before in zip(self.follower_s, start.follower_s, strict=True)],
            machine_s=self.machine_s - start.machine_s,
        )


class Sample(Struct, frozen=True, kw_only=True):
    """One workload in one round. `load` lasts until the browsers finish, and `total` until the background work does.

    `throttled` is the fraction of the quota's periods during `load` in which the leader was suspended.
    """

    operations: int
    retries: int
    throttled: float
    idle: Usage
    load: Usage
    total: Usage


Samples = dict[Workload, Sample]


class _Shop(ShopWithStorefront):
    @property
    def leader_pid(self) -> int:
        return self._cluster.pids["leader"][0]

    def usage(self) -> Usage:
        return Usage(
            elapsed_s=time.monotonic(),
            leader_s=machine.precise_cpu_seconds(self.leader_pid),
            follower_s=[machine.precise_cpu_seconds(pid) for pid in self._cluster.pids["followers"]],
            machine_s=machine.busy_seconds(),
        )

    async def term(self) -> int:
        async with kvstore.connect(self._cluster.url) as store:
            return (await store.status()).term


class _Round:
    def __init__(self, run: Run, shop: _Shop, traffic: Traffic, drain: Callable[[], Awaitable[None]]) -> None:
        self._window_s = run.window_s
        self._quota = Quota(run.share)
        self._shop = shop
        self._traffic = traffic
        self._drain = drain

    async def measure(self) -> Samples:
        term = await self._shop.term()
        await self._warm_up()
        with self._quota.throttle([self._shop.leader_pid]):
            start = self._shop.usage()
            await asyncio.sleep(self._window_s)
            idle = self._shop.usage().since(start)
            samples = {workload: await self._sample(workload, idle) for workload in Workload}
        if await self._shop.term() != term:  # unlike the leader's name, this also reveals a move there and back
            raise BenchError("an election took place during the run. Raise --share, or stop other programs")
        return samples

    async def _warm_up(self) -> None:
        """Compile the templates and open the connections before the leader is throttled."""
        await self._traffic.sign_in()
        await self._traffic.run(Workload.CUSTOMERS, 0)
        await self._traffic.run(Workload.VISITS, 0)
        await self._finish_background_work()

    async def _sample(self, workload: Workload, idle: Usage) -> Sample:
        retries_before = self._traffic.retries
        periods_before = self._quota.throttled_periods(self._shop.leader_pid)
        start = self._shop.usage()
        operations = await self._traffic.run(workload, self._window_s)
        load = self._shop.usage().since(start)
        periods = self._quota.throttled_periods(self._shop.leader_pid) - periods_before
        if workload is not Workload.VISITS:
            await self._finish_background_work()
        return Sample(
            operations=operations,
            retries=self._traffic.retries - retries_before,
            throttled=periods * PERIOD_US / 1e6 / load.elapsed_s,
            idle=idle,
            load=load,
            total=self._shop.usage().since(start),
        )

    async def _finish_background_work(self) -> None:
        await asyncio.sleep(_INDEX_DELAY_S)
        await with_timeout("the background work", self._drain())


def measure(run: Run, directory: Path) -> Samples:
    """Start a shop, measure each workload, and audit the shop. Raises BenchError or ProcessError."""
    # Images are read from replicas, and drawing them would take longer than the measurement.
    catalogue = Catalogue(run.products, has_images=False)
    shop = _Shop(catalogue, customers=ACCOUNTS, has_cache=run.has_cache)
    with sale.running(shop, sale.Run(has_documents=True), (), directory) as (setup, provider):
        traffic = Traffic(catalogue, shop.port)
        drain = partial(wait_until_idle, shop, setup, provider.port, _POLL_INTERVAL_S)
        try:
            samples = uvloop.run(_Round(run, shop, traffic, drain).measure())
        finally:  # if a process crashed, report that instead
            provider.check()
            shop.check()
        shop.audit(traffic.sales)
        return samples


def main() -> int:
    check_imports(Path.cwd())
    directory = Path(sys.argv[1])
    run = msgspec.json.decode((directory / RUN_FILE).read_bytes(), type=Run)
    (directory / SAMPLES_FILE).write_bytes(msgspec.json.encode(measure(run, directory)))
    return 0


if __name__ == "__main__":
    sys.exit(exit_code(main, Console()))
