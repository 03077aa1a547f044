"""One round: start the shop, measure its capacity, let each crowd come, and read the provider's ledger.

The shop is idle before each crowd. Each crowd buys a product of its own, to which even a late charge is traced.
"""

from __future__ import annotations

import asyncio
import gc
import random
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec
import uvloop
from msgspec import Struct

from bench.common import machine
from bench.common.results import BenchError, percentile
from bench.crowd.shop import ShopBehindCaddy
from bench.crowd.visitors import COMPLETED, GAVE_UP, SOLD_OUT, Habits, Observations, Visitor
from bench.sale import measure as sale
from bench.sale.connections import Connections
from bench.scale_out.quota import Quota
from bench.visit.visitors import Catalogue
from bench.web.websystem import STOCK
from demo.sandbox.records import ChargeBody

AMPLE, SCARCE, SIGN_INS, CRAWLER = KINDS = "ample", "scarce", "sign-ins", "crawler"
GOODPUT, UNCONFIRMED, P99 = "goodput, % of capacity", "**charged without confirmation**", "p99 of admitted requests, s"
COMPLETED_SHARE, WAITED, HAMMERERS = "buyers confirmed, %", "buyers who saw a waiting page", "hammerers, % of wins"
_HAMMERS_EVERY = 5
_GUESTS_BESIDE = 0.5  # of the capacity, during a storm or a crawl
_CLOSED_LOOP_BUYERS = 24  # enough to keep a core busy, and too few to be sent to a waiting page
_WARMUP_S = 2.0
_LAG_MAX_S = 0.1  # half of a hammerer's pause
_OTHERS_MAX = 0.25  # cores. The provider, the mail server and the kernel's networking need a part of this

_Visit = Callable[[Visitor], Coroutine[None, None, None]]


class Scenario(Struct, frozen=True):
    """`multiple` times the capacity arrive each second: buyers, or sign-ins or crawler requests beside some buyers."""

    kind: str
    multiple: float

    def __str__(self) -> str:
        return f"{self.kind}:{self.multiple:g}"


class Run(Struct, frozen=True, kw_only=True):
    """`capacity` is in purchases a second, and is measured if it is 0. `units` is the stock of a scarce product."""

    scenarios: Sequence[Scenario]
    habits: Habits
    arrivals_s: float
    provider_s: float
    capacity: float
    units: int
    products: int
    page_processes: int
    cores: float


class Result(Struct, kw_only=True):
    """One scenario in one round. The keys of `figures` are the rows of the report."""

    scenario: str
    figures: dict[str, float]
    warnings: list[str]
    is_clean: bool = False
    system: str = ""
    round: int = 0


class _Charges(Struct):
    data: list[ChargeBody]
    has_more: bool


def measure(run: Run, directory: Path, say: Callable[[str], None]) -> list[Result]:
    """Return the result of each scenario. `say` gets lines on the progress. Raises BenchError or ProcessError."""
    quota, shop = Quota(run.cores), ShopBehindCaddy(run.products, run.page_processes)
    with sale.running(shop, sale.Run(has_documents=True), (), directory) as (setup, provider):
        try:
            one_round = _Round(run, shop, quota, Connections(provider.port, 1), sale.provider_key(setup), say)
            results, charges = uvloop.run(one_round.run())
        finally:  # if a process has ended, that is the better message
            provider.check()
            shop.check()
        try:
            say(f"the audit is clean: {shop.audit(charges)}")
        except BenchError as error:  # the figures are still worth reporting, and the command fails at its end
            say(f"THE AUDIT FAILED: {error}")
        else:
            for result in results:
                result.is_clean = True
    return results


def count_unconfirmed(charged: Counter[int], confirmed: set[int]) -> int:
    """Return the number of charges for which nobody saw a confirmation. `charged` counts them by the id of the order.
    Raises BenchError if a confirmed order was not charged."""
    if unpaid := confirmed - charged.keys():
        raise BenchError(f"buyers saw {len(unpaid)} orders as paid that the provider has not charged: {min(unpaid)}")
    return charged.total() - len(confirmed)


class _Round:
    def __init__(
        self,
        run: Run,
        shop: ShopBehindCaddy,
        quota: Quota,
        provider: Connections,
        key: bytes,
        say: Callable[[str], None],
    ) -> None:
        self._run, self._shop, self._quota = run, shop, quota
        self._provider, self._key, self._say = provider, key, say
        self._catalogue = Catalogue(run.products)

    async def run(self) -> tuple[list[Result], int]:
        """Return the results, and the number of all charges."""
        with closing(self._provider):
            capacity = await self._capacity()
            self._say(f"the capacity is {capacity:.1f} purchases a second")
            if self._run.provider_s:
                slow = msgspec.json.encode({"rates": {"slow": 1}, "slow_ms": round(self._run.provider_s * 1000)})
                await self._provider.send(b"PUT /control/failures", self._key, slow)
            crowds = {
                f"crowd-{number}": await self._crowd(scenario, f"crowd-{number}", capacity)
                for number, scenario in enumerate(self._run.scenarios)
            }
            ledger, orders = await self._ledger(), await self._shop.orders()
        for sku, (result, confirmed) in crowds.items():
            charged = Counter({order_id: ledger[reference] for order_id, reference in orders[sku].items()})
            result.figures[UNCONFIRMED] = count_unconfirmed(+charged, confirmed)
        return [result for result, _ in crowds.values()], ledger.total()

    async def _capacity(self) -> float:
        """Warm the shop up, and return the purchases a second of a closed loop, or the capacity that was given."""
        path, seen, run = await self._shop.offer("warm-up", STOCK), Observations(), self._run
        window_s = 0 if run.capacity else run.arrivals_s / 2
        begin_s = time.monotonic() + _WARMUP_S

        async def one_after_another() -> None:
            while time.monotonic() < begin_s + window_s:
                await Visitor(self._shop.port, Habits(0, 60), seen, is_hammerer=True).buy(path)

        with self._limited():
            await asyncio.gather(*(one_after_another() for _ in range(_CLOSED_LOOP_BUYERS)))
        if failed := [one.outcome for one in seen.visitors if one.outcome != COMPLETED]:
            raise BenchError(f"{len(failed)} purchases failed before any crowd came. The first: {failed[0]}")
        if not await self._shop.until_idle(self._provider):
            raise BenchError("the shop did not become idle after the warm-up")
        if run.capacity:
            return run.capacity
        # The buyers finish in waves, so each purchase counts with the share of its time that lies in the window.
        shares = (
            max(0, min(one.ended_s, begin_s + window_s) - max(one.begun_s, begin_s)) / (one.ended_s - one.begun_s)
            for one in seen.visitors
        )
        return sum(shares) / window_s

    async def _crowd(self, scenario: Scenario, sku: str, capacity: float) -> tuple[Result, set[int]]:
        """Run a scenario, and return its result and the ids of the orders whose confirmation was seen."""
        run, buyers, others = self._run, Observations(), Observations()
        path = await self._shop.offer(sku, run.units if scenario.kind == SCARCE else STOCK)
        arrivals = _arrivals(scenario.multiple * capacity, run.arrivals_s)
        groups: list[tuple[Observations, list[float], _Visit]] = []
        if scenario.kind == SIGN_INS:
            await self._shop.register(len(arrivals))
            groups.append((others, arrivals, Visitor.sign_in))
        elif scenario.kind == CRAWLER:
            groups.append((others, arrivals, lambda one: one.crawl(self._catalogue)))
        of_buyers = _arrivals(_GUESTS_BESIDE * capacity, run.arrivals_s) if groups else arrivals
        groups.append((buyers, of_buyers, lambda one: one.buy(path)))
        with self._limited() as cpu_seconds:
            before, busy_s, begun_s = cpu_seconds(), machine.busy_seconds(), time.monotonic()
            await asyncio.gather(*(self._arrive(begun_s, *group) for group in groups))
            used = {role: spent - before[role] for role, spent in cpu_seconds().items()}
            seconds, busy_s = time.monotonic() - begun_s, machine.busy_seconds() - busy_s
        lag_s = percentile(sorted(buyers.lags_s + others.lags_s), 0.99)
        figures = {
            "capacity, purchases a second": capacity,
            **_figures(run, capacity, begun_s, buyers, others),
            "seconds until the last visitor left": seconds,
            **{f"CPU s: {role}": spent for role, spent in used.items()},
            "p99 of the generator's lag, ms": lag_s * 1000,
        }
        outcomes = (one.outcome for one in buyers.visitors + others.visitors)
        warnings = []
        if unexpected := [one for one in outcomes if one not in (COMPLETED, GAVE_UP, SOLD_OUT)]:
            warnings.append(f"{len(unexpected)} visitors left at an unexpected page. The first: {unexpected[0]}")
        if lag_s > _LAG_MAX_S:
            warnings.append(f"the generator fell behind (by {lag_s:.2f} s at p99), so the crowd was too gentle")
        if (cores := (busy_s - sum(used.values())) / seconds) > _OTHERS_MAX:
            warnings.append(f"other processes, with the provider and the mail server, used {cores:.2f} cores")
        if not await self._shop.until_idle(self._provider):
            warnings.append("the shop did not become idle afterwards, which may have disturbed the next scenario")
        confirmed = {one.order_id for one in buyers.visitors if one.order_id}
        self._say(
            f"{scenario}: {len(confirmed):,} of {len(buyers.visitors):,} buyers confirmed in {seconds:.0f} s; "
            f"idle after {time.monotonic() - begun_s:.0f} s"
        )
        return Result(scenario=str(scenario), figures=figures, warnings=warnings), confirmed

    async def _arrive(self, begun_s: float, seen: Observations, arrivals: Sequence[float], visit: _Visit) -> None:
        """Start a visitor at each of these times, however slow the shop is, and wait until all have left."""
        async with asyncio.TaskGroup() as group:
            for number, after_s in enumerate(arrivals, 1):
                await seen.pause_until(begun_s + after_s)
                visitor = Visitor(self._shop.port, self._run.habits, seen, is_hammerer=number % _HAMMERS_EVERY == 0)
                group.create_task(visit(visitor))

    @contextmanager
    def _limited(self) -> Iterator[Callable[[], dict[str, float]]]:
        """Put the shop and Caddy under one quota, and yield a function that returns the CPU time of each role."""
        roles = self._shop.pids()
        gc.collect()
        gc.freeze()  # otherwise the visitors of earlier scenarios would make each collection a long pause
        with self._quota.shared([pid for pids in roles.values() for pid in pids]):
            yield (
                lambda: (
                    {role: machine.cpu_seconds(pids) for role, pids in roles.items()}
                    | {"generator": time.process_time()}
                )
            )

    async def _ledger(self) -> Counter[str]:
        """Return the number of the provider's captured charges for each reference."""
        charges: list[ChargeBody] = []
        page = _Charges([], has_more=True)
        while page.has_more:
            line = f"GET /v1/charges?starting_after={charges[-1].id if charges else ''}"
            page = msgspec.json.decode(await self._provider.send(line.encode(), self._key), type=_Charges)
            charges += page.data
        return Counter(one.reference for one in charges if one.captured)


def _arrivals(per_second: float, seconds: float) -> list[float]:
    """Return the times of independent arrivals, at least one. They are the same in each run with this rate."""
    chance = random.Random(round(per_second * seconds))
    return sorted(chance.uniform(0, seconds) for _ in range(max(1, round(per_second * seconds))))


def _figures(run: Run, capacity: float, begun_s: float, buyers: Observations, others: Observations) -> dict[str, float]:
    winners = [one for one in buyers.visitors if one.outcome == COMPLETED]
    # No confirmation can come before the first buyer has typed and the provider has responded.
    first_s = begun_s + run.habits.typing_s + run.provider_s
    figures = {
        "buyers": len(buyers.visitors),
        GOODPUT: 100 * sum(one.ended_s <= first_s + run.arrivals_s for one in winners) / (capacity * run.arrivals_s),
        "buyers confirmed": len(winners),
        COMPLETED_SHARE: 100 * len(winners) / len(buyers.visitors),
        "buyers who gave up": sum(one.outcome == GAVE_UP for one in buyers.visitors),
        UNCONFIRMED: 0,  # known when the ledger is read, at the end of the round
        P99: percentile(sorted(buyers.latencies_s) or [0], 0.99),
        WAITED: sum(one.has_waited for one in buyers.visitors),
        "waiting pages for buyers": buyers.responses["waiting"],
        "429s for buyers": buyers.responses["limited"],
        "errors for buyers": buyers.responses["error"],
        f"wins of the first {run.units} buyers": sum(one.outcome == COMPLETED for one in buyers.visitors[: run.units]),
    }
    if winners:
        selling_s = max(run.arrivals_s, max(one.ended_s for one in winners) - first_s)
        figures["goodput until the last confirmation, %"] = 100 * len(winners) / (capacity * selling_s)
        figures[HAMMERERS] = 100 * sum(one.is_hammerer for one in winners) / len(winners)
    if others.visitors:
        figures["sign-ins or crawler requests"] = len(others.visitors)
        figures["of these, served"] = sum(one.outcome == COMPLETED for one in others.visitors)
    return figures
