"""`python -m tests.campaigns.upgrade.throughput`: measures how much a background migration slows down purchases.

The buyers of `python -m bench sale` saturate a large shop before, during and after the test-only migration. The old
orders are clones of those sold during the warm-up.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Final

import uvloop

import kvstore
from bench.common.arguments import between
from bench.rig.cluster import until
from bench.rig.environment import SECRETS
from bench.rig.process import Process, python
from bench.rig.shop import ShopProcess
from bench.sale import measure, orders
from bench.sale.shop import ADMIN, OurShop
from services.orders.staff.index import OrderIndex
from tests.campaigns.runner import run_concurrently
from tests.campaigns.upgrade.deployment import NEXT
from tests.campaigns.upgrade.progress import count_orders, read_position, wait_for_exit, wait_for_position
from tests.support.shop.cloning import clone_orders

_RUN: Final = measure.Run(is_priced=True, has_documents=True, sales=sys.maxsize)
_DEMAND: Final = orders.synthetic()
_MIGRATION_TIMEOUT_S: Final = 3600.0  # only ends a run that hangs

_log = partial(print, flush=True)


class MigratingShop(OurShop):
    async def compare(self, provider_port: int, order_count: int, window_s: float) -> None:
        """Grow the shop to `order_count` orders, migrate them, and print the throughput of each phase."""
        sell = partial(self._sell, provider_port)
        async with kvstore.connect(self._url(ADMIN)) as store:
            await sell("warm-up", partial(asyncio.sleep, _RUN.warmup_s))
            await clone_orders(store, order_count)
            await until(OrderIndex(store).catch_up, _MIGRATION_TIMEOUT_S, "the staff index")
            for process in (*self._roles["orders"], *self._roles["worker"]):
                assert isinstance(process, ShopProcess)
                await process.terminate()
                NEXT.install(process)
                await process.start().ready()
            _log(await count_orders(store))

            async def while_migrating() -> None:
                first = await read_position(store)
                assert first.records, "the migration ended during the warm-up. Increase --orders"
                with suppress(TimeoutError):  # it outlasts the window
                    await wait_for_position(store, lambda position: position.done > first.done, 3 * window_s)
                if records := (await read_position(store)).records:
                    _log(f"under load, the migration advanced from order {first.records:,} to {records:,}")

            before = await sell("before", partial(asyncio.sleep, window_s))
            with self._finish_command() as command:
                await wait_for_position(store, lambda position: position.records > 0)
                started_at = time.monotonic()
                during = await sell("during", while_migrating)
                await wait_for_exit(command, _MIGRATION_TIMEOUT_S)
                _log(f"the migration took {time.monotonic() - started_at:.0f} s")
            after = await sell("after", partial(asyncio.sleep, window_s))
            counts = await count_orders(store)
            assert not counts.unconverted, f"the migration has ended with {counts}"
        _log(f"{counts}. Throughput during the migration: {during / mean((before, after)):.0%} of normal")

    def _finish_command(self) -> Process:
        command = python(NEXT.main, "orders", "finish-upgrade", f"--endpoints={self._url('orders')}")
        directory = self._setup.directory
        return Process(directory / "finish.log", command, environment=self._setup.environment, directory=directory)

    async def _sell(self, provider_port: int, phase: str, wait: Callable[[], Awaitable[None]]) -> float:
        """Warm up, and return the paid purchases per second until `wait` returns. Raises BenchError if one fails."""

        async def measure_rate() -> float:
            await asyncio.sleep(_RUN.warmup_s)
            paid_before = load.buyers.paid_count
            started_at = time.monotonic()
            await wait()
            load.buyers.finish()
            seconds = time.monotonic() - started_at
            rate = (load.buyers.paid_count - paid_before) / seconds
            _log(f"{phase}: {rate:,.0f} purchases per second for {seconds:.0f} s")
            return rate

        async with self.backlog() as backlog:
            lines: list[str] = []
            load = measure.Load(self._setup, provider_port, _RUN, _DEMAND, lines.append, backlog)
            rate = asyncio.create_task(measure_rate())
            await run_concurrently(load.run(lambda: dict(self.cpu_seconds())), rate)
        _log(f"  {lines[-1]}")  # the summary, with any retries
        return rate.result()


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.campaigns.upgrade.throughput", description=__doc__)
    parser.add_argument("--orders", type=between(1, 10**7), default=200_000, help="default: %(default)s")
    parser.add_argument(
        "--window", type=between(1, 3600), default=20,
        help="seconds to measure before and after, and a third of the maximum during it (default: %(default)s)",
    )  # fmt: skip
    options = parser.parse_args()
    os.environ.update(SECRETS)  # cloning needs the same master keys as the shop
    shop = MigratingShop()
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-bench-") as directory,
        measure.running(shop, _RUN, _DEMAND.products, Path(directory)) as (_, provider),
    ):
        uvloop.run(shop.compare(provider.port, options.orders, options.window))
        shop.check()


if __name__ == "__main__":
    main()
