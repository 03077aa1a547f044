"""One campaign: a cluster under load, one fault after the other, and the results.

The next fault comes when the cluster is whole again, so each is measured by itself. Its unavailability is the prober's
longest time without an acknowledged write, from the first effect of the fault until all nodes are together again.

These are violations:
- a node's process ends by itself;
- no write is acknowledged within `WRITES_AGAIN_S` after the end of a fault, or the cluster is not
  whole within `WHOLE_S`;
- a worker gets an error that clients must never get;
- at the end, the replicas differ, a history is contradictory, or a promise about leader kills is broken.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Annotated, Literal

import msgspec

from bench.results import percentile
from tests.campaign import Campaign, Promise, Violation, checking, clock, option, together
from tests.chaos.cluster import ProxiedCluster
from tests.chaos.faults import Fault, KillLeader
from tests.chaos.load import Load
from tests.chaos.meter import Meter, Span, longest_gap, slowest
from tests.chaos.report import PLOT, Statistics, details_of, statistics_of
from tests.chaos.schedule import Planned, only_leader_kills, schedule
from tests.cluster.harness import COMMAND

# Writes go on as soon as a majority is connected. But a client may first wait for a deaf connection (2 s), a node may
# have to start (1 s), and the machine may be busy.
WRITES_AGAIN_S = 15.0
WHOLE_S = 40.0
# Thirty in 20 minutes. If a campaign has fewer, it goes on for up to this share of its time.
LEADER_KILLS_PER_MINUTE = 1.5
LONGER_MAX = 0.25
# Joining and rolling restarts are the longest faults. If one takes longer than this, something hangs.
FAULT_S = 120.0
CONVERGE_S = 60.0
# Calls in doubt end after 20 s. Then a few hundred thousand small records are read.
FINISH_S = 180.0
# With small limits, the logs and stores take a few megabytes. A store that grows without end is also a fault.
DISK_BYTES_MAX = 4 * 1024**3
_LOOK_S = 0.05
# With small limits, logs are cut, stores flushed and snapshots sent all the time.
MAINS = {"small": "tests.cluster.small_limits", "product": COMMAND}


class Options(msgspec.Struct, frozen=True, kw_only=True):
    minutes: Annotated[float, option("minutes with faults")] = 20.0
    seed: Annotated[int, option("decides the order of the faults")] = 1
    nodes: Annotated[Literal[3, 5], option("3 or 5")] = 3
    limits: Annotated[
        Literal["small", "product"], option("small: nodes cut logs and flush all the time; product: the usual limits")
    ] = "small"
    only: Annotated[str, option("use only kinds of fault whose names contain this")] = ""
    plan: Annotated[int, option("print this many faults of the schedule, and run nothing")] = 0
    workers: int = 2
    """The number of workers in each workload that comes in epochs."""
    pause_s: float = 0.02
    """A worker's pause between two steps."""
    main: str = ""
    """The program of a node, in place of the one that `limits` chooses."""

    def __post_init__(self) -> None:
        next(schedule(self.seed, self.only))  # raises ValueError if `only` leaves nothing


class Chaos(Campaign[Options]):
    title = "The store under faults"

    def __init__(self, options: Options, out: Path, plan: Sequence[Planned] | None = None) -> None:
        """`plan`: run these faults, however long they take, and promise nothing about them. None: the seed chooses."""
        super().__init__(options, out)
        self._plan = plan
        self.meter = Meter()
        self.spans: list[Span] = []
        self.judged: dict[str, int] = {}
        """Workload -> the number of its histories that were checked and are valid."""
        self.digest = ""
        self.lasted_s = 0.0
        self.longest_lag_s = 0.0
        self.longest_calm_s = 0.0
        """The longest time without an acknowledged write while there was no fault."""
        self._fault: Fault | None = None

    async def play(self) -> None:
        options = self.options
        main = options.main or MAINS[options.limits]
        async with ProxiedCluster(self.path, options.nodes, seed=options.seed, main=main) as cluster:
            self.began = time.monotonic()
            load = Load(
                lambda: cluster.endpoints, self.meter, self.now,
                seed=options.seed, workers=options.workers, pause_s=options.pause_s,
                backups=self.path / "backups",
            )  # fmt: skip
            try:
                await load.start()
                with checking("a fault could not be completed"):
                    await together(self._faults(cluster), beside=(self._watch(cluster), _failure_of(load)))
                self.lasted_s = self.now()
                await self._end(cluster, load)
            except Violation as violation:
                raise Violation(violation.rule, violation.message + self._during()) from violation
            finally:
                self.lasted_s = self.lasted_s or self.now()
                self.longest_lag_s = load.longest_lag_s
                self.judged = dict(load.judged)
                await load.close()

    # --- faults -------------------------------------------------------------------------------------------------------

    def _during(self) -> str:
        fault = self._fault
        return f" (during: {fault.kind}, {fault.note})" if fault else ""

    async def _faults(self, cluster: ProxiedCluster) -> None:
        if self._plan is not None:
            for planned in self._plan:
                await self._one(cluster, planned)
            return
        options = self.options
        lasts_s = 60 * options.minutes
        kills_min = 0 if options.only else int(LEADER_KILLS_PER_MINUTE * options.minutes)
        faults = schedule(options.seed, options.only)
        while self.now() < lasts_s:
            await self._one(cluster, next(faults))
        more = only_leader_kills(options.seed, len(self.spans))
        while self.leader_kills < kills_min and self.now() < lasts_s * (1 + LONGER_MAX):
            await self._one(cluster, next(more))

    @property
    def leader_kills(self) -> int:
        return sum(span.kind == KillLeader.kind for span in self.spans)

    async def _one(self, cluster: ProxiedCluster, planned: Planned) -> None:
        leader = await self._whole(cluster, "before a fault")
        await self._writes_since(self.now(), "before a fault")
        calm_from = self.spans[-1].whole_at if self.spans else 0.0
        fault = self._fault = planned.fault(cluster, leader, Random(planned.chance_seed), self.now)
        try:
            async with asyncio.timeout(FAULT_S):
                await fault.begin()
                self.longest_calm_s = max(
                    self.longest_calm_s, longest_gap(self.meter.probe_acknowledged_at, calm_from, fault.struck_at)
                )
                await asyncio.sleep(planned.holds_s)
                if isinstance(fault, KillLeader):
                    # The other two must elect a leader without the third, so it starts only after that.
                    await self._writes_since(fault.struck_at, fault.kind)
                await fault.end()
        except TimeoutError:
            raise Violation("a fault could not be completed", f"it hung for {FAULT_S:g} s") from None
        ended_at = self.now()
        await self._writes_since(ended_at, fault.kind)
        await self._whole(cluster, "after the fault")
        whole_at = self.now()
        gap_s = longest_gap(self.meter.probe_acknowledged_at, fault.struck_at, whole_at)
        slowest_s = slowest(self.meter.acknowledged_at, self.meter.latency_s, fault.struck_at, whole_at)
        self.spans.append(
            Span(planned.number, fault.kind, fault.note, fault.struck_at, ended_at, whole_at, gap_s, slowest_s)
        )
        self._fault = None
        held_s = ended_at - fault.struck_at
        self.say(f"#{planned.number:<4}{fault.kind} ({fault.note})  held {held_s:.1f} s, no write for {gap_s:.2f} s")
        if cluster.disk_bytes() > DISK_BYTES_MAX:
            raise Violation("bounded disk", f"the nodes' directories hold more than {DISK_BYTES_MAX} bytes")
        await asyncio.sleep(planned.calm_s)

    async def _writes_since(self, moment: float, what: str) -> None:
        """Wait until a write that began after `moment` is acknowledged."""
        began = self.meter.probe_began_at
        while not began or began[-1] < moment:
            if self.now() - moment > WRITES_AGAIN_S:
                raise Violation("writes go on", f"no write was acknowledged for {WRITES_AGAIN_S:g} s ({what})")
            await asyncio.sleep(_LOOK_S / 5)

    async def _whole(self, cluster: ProxiedCluster, when: str) -> str:
        try:
            return await cluster.whole(WHOLE_S)
        except AssertionError as error:
            raise Violation("the cluster comes together", f"{error} ({when})") from None

    async def _watch(self, cluster: ProxiedCluster) -> None:
        """Check that processes end only if a fault ends them."""
        while True:
            for name, node in list(cluster.nodes.items()):
                code = node.process.poll() if node.process is not None else None
                if code is not None and not (self._fault is not None and name in self._fault.may_end):
                    raise Violation(
                        "no node ends by itself", f"{name} ended with {code}; its log:\n{node.log()[-3000:]}"
                    )
            await asyncio.sleep(_LOOK_S)

    # --- the end ------------------------------------------------------------------------------------------------------

    async def _end(self, cluster: ProxiedCluster, load: Load) -> None:
        self.say("no more faults; reading everything, and comparing the replicas")
        with checking("the last histories"):
            async with asyncio.timeout(FINISH_S):
                await load.stop()
                await load.finish()
        await self._whole(cluster, "at the end")
        with checking("replicas are equal"):
            self.digest = await cluster.converged(CONVERGE_S)

    # --- the output ---------------------------------------------------------------------------------------------------

    def status(self) -> str:
        acknowledged = self.meter.acknowledged_at
        per_second = len(acknowledged) - bisect_left(acknowledged, self.now() - 1)
        gap_s, kind = max(((span.unavailable_s, span.kind) for span in self.spans), default=(0.0, "none yet"))
        return (
            f"of {clock(60 * self.options.minutes)}  {per_second:5} ops/s  {len(self.spans)} faults, "
            f"{self.leader_kills} leader kills  worst gap {gap_s:.2f} s ({kind}){self._during()}"
        )

    def promises(self) -> list[Promise]:
        same = f"digest `{self.digest[:16]}…` on all" if self.digest else "not compared"
        return [
            *(promises(self.spans, self.options) if self._plan is None else []),
            *(Promise(f"histories of `{name}` hold", f"{n} judged", True) for name, n in sorted(self.judged.items())),
            Promise("replicas equal at the end", same, bool(self.digest)),
        ]

    def statistics(self) -> Statistics:
        return statistics_of(self.meter, self.spans, self.lasted_s, self.longest_calm_s, self.longest_lag_s)

    def details(self) -> list[str]:
        return details_of(self.statistics())

    def write_report(self) -> None:
        from tests.chaos.plot import draw  # matplotlib is slow to import, and the short tests draw nothing

        super().write_report()
        draw(self.statistics(), f"{self.options.nodes} nodes, seed {self.options.seed}", self.out / PLOT)


async def _failure_of(load: Load) -> None:
    """Wait until a worker fails, and raise that as a Violation."""
    with checking("a client got an unexpected error"):
        await asyncio.shield(load.failure)  # the load still needs its future after the faults


LEADER_KILL_P95_S, LEADER_KILL_MAX_S = 1.5, 3.0
# With fewer kills, the p95 would simply be the maximum.
KILLS_FOR_P95 = 20


def promises(spans: Sequence[Span], options: Options) -> list[Promise]:
    times = sorted(span.unavailable_s for span in spans if span.kind == KillLeader.kind)
    least = int(LEADER_KILLS_PER_MINUTE * options.minutes)
    found = []
    if not options.only:
        found.append(Promise(f"at least {least} leader kills", str(len(times)), len(times) >= least))
    if len(times) >= KILLS_FOR_P95:
        p95_s = percentile(times, 0.95)
        text = f"p95 of unavailability after a leader kill under {LEADER_KILL_P95_S:g} s"
        found.append(Promise(text, f"{p95_s:.2f} s", p95_s < LEADER_KILL_P95_S))
    if times:
        text = f"no unavailability after a leader kill over {LEADER_KILL_MAX_S:g} s"
        found.append(Promise(text, f"longest {times[-1]:.2f} s", times[-1] <= LEADER_KILL_MAX_S))
    return found
