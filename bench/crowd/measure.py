"""Runs one round: start the shop, measure its capacity, run each scenario, and check the provider's ledger.

Each scenario starts on an idle shop and uses its own product, so that even late charges can be attributed to it.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import math
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import uvloop
from msgspec import Struct
from msgspec.structs import replace

from bench.common import machine
from bench.common.results import BenchError, percentile
from bench.crowd.api_bots import ApiBot
from bench.crowd.figures import (
    TIMELINE_STEP_S,
    UNCONFIRMED_CHARGES,
    goodput,
    outcome_figures,
    release_figures,
    sellout_figures,
    units_sold,
)
from bench.crowd.release import Fan, PageBot
from bench.crowd.shop import ShopBehindProxy
from bench.crowd.visitors import (
    ABANDONED,
    COMPLETED,
    GAVE_UP,
    SOLD_OUT,
    TURNED_AWAY,
    Observations,
    Visitor,
    VisitorTiming,
)
from bench.sale import measure as sale
from bench.sale.connections import ConnectionPool
from bench.sale.orders import STOCK
from bench.visit.visitors import Catalogue
from demo.sandbox.records import ChargeBody

AMPLE, SCARCE, LIMITED, SIGN_INS, CRAWLER = KINDS = "ample", "scarce", "limited", "sign-ins", "crawler"
_CAPACITY_LABEL = "capacity, purchases per second"
_BACKGROUND_BUYER_LOAD = 0.5  # as a fraction of the capacity, in the sign-in and crawler scenarios
_CLOSED_LOOP_BUYERS = 24  # enough to keep a core busy, and too few to be sent to a waiting page
_RAMP_UP_S = 3.0  # time for the number of open streams to stabilise
_WARMUP_BUYERS = 4  # per storefront process, so that each is likely to compile its templates
_LAG_MAX_S = 0.1  # half the delay between an aggressive visitor's retries
_OTHER_CORES_MAX = 0.25  # allows for the provider, the mail server and kernel networking
# Assumptions about the buyers of a limited release.
_TYPING_RANGE_S = (20, 90)
_REACTION_RANGE_S = (0.3, 10)  # people's clocks differ, and not everyone is watching
_ABANDON_RATE = 0.15
_POLLING_LEAD_S = 5  # bots know the start time, so they poll only shortly before it
_SELL_OUT_NOTICE_S = 30  # two polls of the waiting page
_BOT_RETRY_S = 1.0  # fifteen times as often as the waiting page polls

_Visit = Callable[[Any], Coroutine[None, None, None]]  # takes the kind of `Visitor` that its group consists of
_Group = tuple[Iterator[Visitor], list[float], _Visit]  # who arrives, when, and what they do


class Scenario(Struct, frozen=True):
    """A crowd of buyers, or of sign-ins or crawler requests alongside some buyers.

    Its size is either a `multiple` of the capacity or a total number of `people`. A non-zero `arrivals_s` overrides the
    run's.
    """

    name: str
    kind: str
    multiple: float
    people: int
    arrivals_s: float


class Run(Struct, frozen=True, kw_only=True):
    """The command-line options. See `--help` for their meaning."""

    scenarios: Sequence[Scenario]
    timing: VisitorTiming
    arrivals_s: float
    drain_s: float
    window_s: float
    provider_s: float
    capacity: float
    units: int
    products: int
    page_processes: int
    service_processes: int
    leader_kills_s: Sequence[float]
    cores: int
    proxy: str
    has_tls: bool
    photos: int
    connections: int
    via_cart: bool
    bots: int
    api_bots: int
    polling_bots: int
    pay_within_minutes: float
    hammerers_percent: int


class Result(Struct, kw_only=True):
    """The result of one scenario in one round.

    `figures` is keyed by report row, and each timeline contains one value per `TIMELINE_STEP_S`. `has_kept_up` is
    false if the generator fell behind or ran out of descriptors.
    """

    scenario: str
    figures: dict[str, float]
    warnings: list[str]
    timelines: dict[str, list[float]] = {}
    has_kept_up: bool = True
    is_clean: bool = False
    system: str = ""
    round: int = 0


class _Charges(Struct):
    data: list[ChargeBody]
    has_more: bool


def measure(run: Run, directory: Path, log: Callable[[str], None]) -> list[Result]:
    shop = ShopBehindProxy(
        run.products,
        run.page_processes,
        run.proxy,
        run.cores,
        has_tls=run.has_tls,
        has_hosted_page=any(scenario.kind == LIMITED for scenario in run.scenarios),
        pay_within_minutes=run.pay_within_minutes,
    )
    options = sale.Run(has_documents=True, workers=run.service_processes)
    with sale.running(shop, options, (), directory) as (setup, provider):
        try:
            machine.pin([provider.pid], os.sched_getaffinity(0))
            runner = _Round(run, shop, ConnectionPool(provider.port, 1), sale.provider_auth(setup), log)
            results, charges = uvloop.run(runner.run())
        finally:  # if a process crashed, report that instead
            provider.check()
            shop.check()
        try:
            log(f"the audit is clean: {shop.audit(charges)}")
        except BenchError as error:  # still report the figures; the command fails afterwards
            log(f"THE AUDIT FAILED: {error}")
        else:
            for result in results:
                result.is_clean = True
    return results


def count_unconfirmed(charge_counts: Counter[int], confirmed_ids: set[int]) -> int:
    """Count the charges whose confirmation no buyer saw.

    `charge_counts` counts the charges per order id. Raises BenchError if a confirmed order was never charged.
    """
    if unpaid_ids := confirmed_ids - charge_counts.keys():
        raise BenchError(
            f"{len(unpaid_ids)} orders were shown as paid but never charged, such as order {min(unpaid_ids)}"
        )
    return charge_counts.total() - len(confirmed_ids)


class _Round:
    def __init__(
        self, run: Run, shop: ShopBehindProxy, provider: ConnectionPool, auth_header: bytes, log: Callable[[str], None]
    ) -> None:
        self._run = run
        self._shop = shop
        self._pids = shop.pids()
        self._provider = provider
        self._provider_auth = auth_header
        self._log = log
        self._catalogue = Catalogue(run.products)
        self._new_visitor = self._visitor_factory(Visitor)

    def _visitor_factory(self, kind: type[Visitor]) -> partial[Visitor]:
        run = self._run
        return partial(kind, self._shop.port, has_tls=run.has_tls, via_cart=run.via_cart, connections=run.connections)

    async def run(self) -> tuple[list[Result], int]:
        """Return the results and the total number of charges."""
        with closing(self._provider):
            path = await self._warm_up()
            baseline = [] if self._run.capacity else [await self._measure_capacity(path)]
            capacity = self._run.capacity or baseline[0].figures[_CAPACITY_LABEL]
            self._log(f"the capacity is {capacity:.1f} purchases per second")
            if self._run.provider_s:
                faults = msgspec.json.encode({"rates": {"slow": 1}, "slow_ms": round(self._run.provider_s * 1000)})
                await self._provider.send(b"PUT /control/failures", self._provider_auth, faults)
            crowds = {
                f"crowd-{number}": await self._run_scenario(scenario, f"crowd-{number}", capacity)
                for number, scenario in enumerate(self._run.scenarios)
            }
            if baseline and crowds and not self._run.provider_s:  # shows how far the machine's speed has drifted
                await self._warm_up()  # these buyers wait until the abandoned tickets have been skipped
                rerun = await self._measure_capacity(path)
                baseline[0].figures["capacity after the crowds"] = rerun.figures[_CAPACITY_LABEL]
            ledger, orders = await self._read_ledger(), await self._shop.orders()
        for sku, (result, confirmed) in crowds.items():
            charged = Counter({order.id: ledger[f"Order {order.number}"] for order in orders[sku]})
            result.figures[UNCONFIRMED_CHARGES] = count_unconfirmed(+charged, confirmed)
        return baseline + [result for result, _ in crowds.values()], ledger.total()

    async def _warm_up(self) -> str:
        """Sell a few units of a new product, and return the path of its page."""
        path = await self._shop.add_product("warm-up", STOCK, self._run.photos)
        observations = Observations()
        count = _WARMUP_BUYERS * self._run.page_processes
        timing = VisitorTiming(0, 60, reading_s=0.2)
        await asyncio.gather(*(self._new_visitor(timing, observations).buy(path) for _ in range(count)))
        await self._check_and_drain(observations)
        return path

    async def _check_and_drain(self, observations: Observations) -> None:
        observations.close()
        if failed := [buyer.outcome for buyer in observations.visitors if buyer.outcome != COMPLETED]:
            raise BenchError(f"{len(failed)} purchases failed under normal load. First failure: {failed[0]}")
        if not await self._shop.wait_until_idle(self._provider):
            raise BenchError("the shop did not become idle")

    async def _measure_capacity(self, path: str) -> Result:
        """Measure closed-loop purchases per second, and the CPU time per purchase, including its email and invoice."""
        observations = Observations()
        window_start = time.monotonic() + _RAMP_UP_S
        window_end = window_start + self._run.window_s

        async def buy_in_loop() -> None:
            while time.monotonic() < window_end:
                buyer = self._new_visitor(VisitorTiming(0, 60), observations, is_aggressive=True)
                group.create_task(buyer.buy(path))
                await buyer.has_ended.wait()  # the stream stays open while the next buyer starts

        with self._measure_cpu() as (cpu_s, warnings):
            async with asyncio.TaskGroup() as group:
                for _ in range(_CLOSED_LOOP_BUYERS):
                    group.create_task(buy_in_loop())
            await self._check_and_drain(observations)
        # Buyers finish in waves, so weight each purchase by the fraction of its duration that falls within the window.
        shares = (
            max(0, min(buyer.ended_at, window_end) - max(buyer.started_at, window_start))
            / (buyer.ended_at - buyer.started_at)
            for buyer in observations.visitors
        )
        costs_ms = {
            f"CPU ms per purchase: {role}": 1000 * cpu_s[role] / len(observations.visitors) for role in self._pids
        }
        figures = {
            _CAPACITY_LABEL: sum(shares) / self._run.window_s,
            "**CPU ms per purchase**": sum(costs_ms.values()),
            **costs_ms,
            "streamed pages per purchase": observations.responses.pop("streamed page", 0) / len(observations.visitors),
            "images and stylesheets per purchase": observations.responses.pop("file", 0) / len(observations.visitors),
        }
        if observations.responses:
            warnings.append(
                f"some requests were not served, which distorts the figures: {dict(observations.responses)}"
            )
        return Result(scenario="capacity", figures=figures, warnings=warnings)

    async def _run_scenario(self, scenario: Scenario, sku: str, capacity: float) -> tuple[Result, set[int]]:
        """Run a scenario, and return its result and the ids of the orders whose confirmation was seen."""
        run = self._run
        buyers = Observations()
        others = Observations()
        units = run.units if scenario.kind in (SCARCE, LIMITED) else STOCK
        path = await self._shop.add_product(sku, units, run.photos)
        arrivals_s = scenario.arrivals_s or run.arrivals_s
        arrivals = _arrival_times(scenario.people / arrivals_s or scenario.multiple * capacity, arrivals_s)
        groups: list[_Group] = []
        if scenario.kind == SIGN_INS:
            await self._shop.register(len(arrivals))
            groups.append((self._visitors(others), arrivals, Visitor.sign_in))
        elif scenario.kind == CRAWLER:
            groups.append((self._visitors(others), arrivals, lambda crawler: crawler.crawl(self._catalogue)))
        buyer_arrivals = _arrival_times(_BACKGROUND_BUYER_LOAD * capacity, arrivals_s) if groups else arrivals
        if scenario.kind == LIMITED:
            groups += await self._prepare_release(sku, path, arrivals, arrivals_s, buyers)
            starts_s = await self._announce_release(sku, arrivals_s, buyers)
        else:
            groups.append((self._visitors(buyers), buyer_arrivals, lambda buyer: buyer.buy(path)))
        bots = await self._prepare_bots(sku, path, buyers) if scenario.kind == SCARCE else []
        # The bots arrive too late to win fairly, but early enough to win by jumping the queue.
        bot_delay_s = arrivals[min(2 * run.units, len(arrivals) - 1)]
        groups.append((iter(bots), [bot_delay_s + n / len(bots) for n in range(len(bots))], lambda bot: bot.buy(path)))
        if scenario.kind == SCARCE:
            api_arrivals = [bot_delay_s + number / run.api_bots for number in range(run.api_bots)]
            api_bots = (ApiBot(self._shop.port, run.timing, buyers, has_tls=run.has_tls) for _ in api_arrivals)
            groups.append((api_bots, api_arrivals, lambda bot: bot.order(sku, *self._shop.orders_api)))
        memory_mb: list[float] = []
        descriptors: list[int] = []
        with closing(buyers), closing(others), self._measure_cpu() as (cpu_s, warnings):
            started_at = time.monotonic()
            buyers.closes_at = others.closes_at = started_at + arrivals_s + run.drain_s
            visits = (_start_visitors(started_at, buyers, *group) for group in groups)
            crowd = asyncio.gather(*visits, self._kill_leaders(started_at))
            while not crowd.done():
                await asyncio.wait([crowd], timeout=started_at + len(memory_mb) + 1 - time.monotonic())
                memory_mb.append(machine.resident_bytes(self._pids["proxy"]) / 1e6)
                descriptors.append(machine.open_descriptors(self._pids["proxy"]))
                if buyers.may_units_return and sum(buyer.outcome == COMPLETED for buyer in buyers.visitors) >= units:
                    buyers.end_release(_SELL_OUT_NOTICE_S)
            await crowd
        seconds = time.monotonic() - started_at
        lag_s = percentile(sorted(buyers.lags_s + others.lags_s), 0.99)
        responses = buyers.responses + others.responses
        sale_figures, steps = goodput(
            buyers.visitors, capacity, started_at + run.timing.typing_s + run.provider_s, arrivals_s
        )
        steps_label = "goodput, %"
        if scenario.kind == SCARCE:
            sale_figures = sellout_figures(buyers.visitors, bots, started_at)
        elif scenario.kind == LIMITED:
            orders = await self._shop.orders()
            sold_early = sum(order.created_ms < 1000 * starts_s for order in orders[sku])
            sale_figures = {"**units sold before the start**": sold_early, **release_figures(buyers, units)}
            steps_label = "units sold"
            steps = units_sold(buyers.visitors, buyers.opens_at, seconds - arrivals_s)
        timelines = {
            steps_label: steps,
            "proxy, MB": [
                max(memory_mb[start : start + TIMELINE_STEP_S]) for start in range(0, len(memory_mb), TIMELINE_STEP_S)
            ],
        }
        figures = {
            _CAPACITY_LABEL: capacity,
            **sale_figures,
            **outcome_figures(buyers),
            "peak memory of the proxy, MB": max(memory_mb),
            "peak descriptors of the proxy": max(descriptors),
            "idle connections that the generator closed early": responses["closed early"],
            "seconds until the last visitor left": seconds,
            **{f"CPU s: {role}": spent for role, spent in cpu_s.items()},
            "p99 of the generator's lag, ms": lag_s * 1000,
        }
        if others.visitors:
            figures["sign-ins or crawler requests"] = len(others.visitors)
            figures["of these, served"] = sum(visitor.outcome == COMPLETED for visitor in others.visitors)
        all_outcomes = (visitor.outcome for visitor in buyers.visitors + others.visitors)
        if unexpected := [
            outcome for outcome in all_outcomes if outcome not in (COMPLETED, ABANDONED, GAVE_UP, SOLD_OUT, TURNED_AWAY)
        ]:
            warnings.append(f"{len(unexpected)} visitors reached an unexpected page, such as: {unexpected[0]}")
        if lag_s > _LAG_MAX_S:
            warnings.append(f"the generator fell behind by {lag_s:.2f} s at p99, so the load was too light")
        if unsent_count := responses["no descriptor"]:
            warnings.append(
                f"the generator ran out of file descriptors, causing {unsent_count:,} errors. Raise `ulimit -Hn`"
            )
        if not await self._shop.wait_until_idle(self._provider):
            warnings.append("the shop did not become idle afterwards, which may have disturbed the next scenario")
        confirmed = {buyer.order_id for buyer in buyers.visitors if buyer.order_id}
        self._log(
            f"{scenario.name}: {len(confirmed):,} of {len(buyers.visitors):,} buyers confirmed in {seconds:.0f} s; "
            f"idle after {time.monotonic() - started_at:.0f} s; {steps_label} {[round(step) for step in steps]}"
        )
        result = Result(
            scenario=scenario.name,
            figures=figures,
            warnings=warnings,
            timelines=timelines,
            has_kept_up=lag_s <= _LAG_MAX_S and not unsent_count,
        )
        return result, confirmed

    def _visitors(self, observations: Observations) -> Iterator[Visitor]:
        for number in itertools.count(1):
            yield self._new_visitor(self._run.timing, observations, is_aggressive=self._is_hammerer(number))

    def _is_hammerer(self, number: int) -> bool:
        percent = self._run.hammerers_percent
        return number * percent % 100 < percent

    async def _prepare_release(
        self, sku: str, path: str, arrivals: list[float], arrivals_s: float, buyers: Observations
    ) -> list[_Group]:
        """Return the people, bots and API bots of a limited release, each with their own account."""
        run = self._run
        accounts = await self._shop.create_signed_in_accounts(
            len(arrivals) + run.bots + run.api_bots + 2 * run.polling_bots
        )
        rng = random.Random(len(arrivals))
        new_fan = self._visitor_factory(Fan)
        people = (
            new_fan(
                replace(run.timing, typing_s=rng.uniform(*_TYPING_RANGE_S), reaction_s=rng.uniform(*_REACTION_RANGE_S)),
                buyers,
                account=accounts.pop(),
                is_aggressive=self._is_hammerer(number),
                will_abandon=rng.random() < _ABANDON_RATE,
            )
            for number in itertools.count(1)
        )

        def bot_group(kind: type[Visitor], count: int, delay_s: float, retry_s: float) -> _Group:
            new_bot = self._visitor_factory(kind)
            timing = replace(run.timing, typing_s=0, retry_s=retry_s)
            times = [delay_s + retry_s * number / count for number in range(count)]
            bots = (new_bot(timing, buyers, account=accounts.pop(), is_aggressive=True, is_bot=True) for _ in times)
            return bots, times, lambda bot: bot.order(sku, *self._shop.orders_api) if kind is ApiBot else bot.buy(path)

        early_s = max(0, arrivals_s - _POLLING_LEAD_S)
        late_s = arrivals_s + max(_REACTION_RANGE_S) + 1  # the start is rounded up to a whole second
        return [
            (people, arrivals, lambda person: person.buy(path)),
            bot_group(PageBot, run.polling_bots, early_s, run.timing.retry_s),
            bot_group(ApiBot, run.polling_bots, early_s, run.timing.retry_s),
            bot_group(PageBot, run.bots, late_s, _BOT_RETRY_S),
            bot_group(ApiBot, run.api_bots, late_s, _BOT_RETRY_S),
        ]

    async def _announce_release(self, sku: str, arrivals_s: float, buyers: Observations) -> int:
        """Schedule the release for the end of the arrivals, and return its start as a Unix time."""
        starts_s = math.ceil(time.time() + arrivals_s)
        buyers.opens_at = time.monotonic() + starts_s - time.time()
        buyers.may_units_return = True
        await self._shop.announce_release(sku, starts_s)
        return starts_s

    async def _kill_leaders(self, started_at: float) -> None:
        for offset_s in sorted(self._run.leader_kills_s):
            await asyncio.sleep(started_at + offset_s - time.monotonic())
            name = await self._shop.kill_leader()
            self._pids = self._shop.pids()
            self._log(f"killed the leader ({name}) at {offset_s:g} s, and restarted it")

    async def _prepare_bots(self, sku: str, path: str, observations: Observations) -> list[Visitor]:
        other_path = await self._shop.add_product(f"decoy-{sku}", STOCK)
        timing = replace(self._run.timing, typing_s=0)
        bots = [self._new_visitor(timing, observations, is_aggressive=True, is_bot=True) for _ in range(self._run.bots)]
        for bot in bots:
            await bot.prepare(other_path, path)
        observations.latencies_s.clear()
        return bots

    @contextmanager
    def _measure_cpu(self) -> Iterator[tuple[dict[str, float], list[str]]]:
        """Yield the CPU seconds by role and a list of warnings. Both are filled in when the block exits."""
        roles = self._pids | {"generator": [os.getpid()]}
        cpu_s = dict[str, float]()
        warnings = list[str]()
        gc.collect()
        gc.disable()  # with thousands of visitors, each collection would be a long pause
        before = {role: machine.cpu_seconds(pids) for role, pids in roles.items()}
        busy_s = machine.busy_seconds()
        started_at = time.monotonic()
        try:
            yield cpu_s, warnings
        finally:
            gc.enable()
        if roles["nodes"] != self._pids["nodes"]:  # a killed node's CPU time is lost, or is added to its parent's
            return
        cpu_s |= {role: machine.cpu_seconds(pids) - before[role] for role, pids in roles.items()}
        cores = (machine.busy_seconds() - busy_s - sum(cpu_s.values())) / (time.monotonic() - started_at)
        if cores > _OTHER_CORES_MAX:
            warnings.append(f"other processes, including the provider and the mail server, used {cores:.2f} cores")

    async def _read_ledger(self) -> Counter[str]:
        """Count the provider's captured charges by reference."""
        charges: list[ChargeBody] = []
        page = _Charges([], has_more=True)
        while page.has_more:
            line = f"GET /v1/charges?starting_after={charges[-1].id if charges else ''}"
            page = msgspec.json.decode(await self._provider.send(line.encode(), self._provider_auth), type=_Charges)
            charges += page.data
        return Counter(charge.reference for charge in charges if charge.captured)


def _arrival_times(per_second: float, seconds: float) -> list[float]:
    """Return sorted random arrival times, at least one. The same arguments always produce the same times."""
    rng = random.Random(round(per_second * seconds))
    return sorted(rng.uniform(0, seconds) for _ in range(max(1, round(per_second * seconds))))


async def _start_visitors(
    started_at: float, observations: Observations, visitors: Iterator[Visitor], arrivals: Sequence[float], visit: _Visit
) -> None:
    """Start a visitor at each arrival time, regardless of the shop's speed, and wait for all of them to leave."""
    async with asyncio.TaskGroup() as group:
        for offset_s in arrivals:
            await observations.sleep_until(started_at + offset_s)
            group.create_task(visit(next(visitors)))
