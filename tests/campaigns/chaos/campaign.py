"""One campaign: a cluster under load, one fault after the other, and the results.

The next fault comes when the cluster is whole again, so each is measured by itself. Its unavailability is the prober's
longest time without an acknowledged write, from the first effect of the fault until all nodes are together again.

These are violations:
- a node's process ends by itself;
- no write is acknowledged within `WRITES_AGAIN_S` after the end of a fault, or the cluster is not
  whole within `WHOLE_S`;
- no alarm names a node whose disk hangs, or a damaged node does not repair itself;
- a node reports that the replicas differ, or reports damage that no fault has caused;
- a worker gets an error that clients must never get, or a check of a feature fails (`features/`);
- at the end, the replicas differ, a history is contradictory, a promise about leader kills, sick disks or the loss of
  writes is broken, or a kind of fault or event has never happened.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Annotated, Literal

import msgspec

from bench.common.results import percentile
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.faults import SCRUB_S, Disaster, Fault, KillLeader, SickDisk
from tests.campaigns.chaos.features.base import Feature, Site
from tests.campaigns.chaos.features.gateway import Gateway
from tests.campaigns.chaos.features.jobs import Jobs
from tests.campaigns.chaos.features.restores import Restores
from tests.campaigns.chaos.features.rights import Rights
from tests.campaigns.chaos.load import Load
from tests.campaigns.chaos.meter import Meter, Span, longest_gap, slowest
from tests.campaigns.chaos.report import PLOT, Statistics, details_of, statistics_of
from tests.campaigns.chaos.schedule import ROUND, Planned, chosen, only_leader_kills, schedule
from tests.campaigns.runner import (
    Campaign,
    Promise,
    Violation,
    checking,
    format_duration,
    option,
    run_concurrently,
    shuffled_rounds,
    table,
)
from tests.cluster.programs import hanging_disk
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import CLI_MODULE, until

# Writes go on as soon as a majority is connected. But a client may first wait for a deaf connection (2 s), a node may
# have to start (1 s), and the machine may be busy.
WRITES_AGAIN_S = 15.0
WHOLE_S = 40.0
# Thirty in 20 minutes. If a campaign has fewer, it goes on for up to this share of its time.
LEADER_KILLS_PER_MINUTE = 1.5
LONGER_MAX = 0.25
# A campaign of this length must have had each kind of fault and event. It has time for more than one round.
ALL_KINDS_MINUTES = 10
LOSS_MAX_S = 2.0  # docs/operate/backups.md promises it
CONVERGE_S = 60.0
# Calls with an unknown outcome end after 20 s. Then a few hundred thousand small records are read.
FINISH_S = 180.0
# With small limits, the logs and stores take a few megabytes. A store that grows without end is also a fault.
DISK_BYTES_MAX = 4 * 1024**3
_LOOK_S = 0.05
_ALARMS_LOOK_S = 0.5
# With small limits, logs are cut, stores flushed and snapshots sent all the time.
MAINS = {"small": "tests.cluster.programs.small_limits", "product": CLI_MODULE}
EVENTS = [event for feature in (Rights, Restores, Jobs, Gateway) for event in feature.events]
SCRUBS = "a scrub compares the replicas"
KINDS = [*(entry.fault.kind for entry in ROUND), *EVENTS]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    minutes: Annotated[float, option("minutes with faults")] = 20.0
    seed: Annotated[int, option("decides the order of the faults and events")] = 1
    nodes: Annotated[Literal[3, 5], option("3 or 5")] = 3
    limits: Annotated[
        Literal["small", "product"], option("small: nodes cut logs and flush all the time; product: the usual limits")
    ] = "small"
    only: Annotated[str, option("only faults and events whose names contain one of these texts: 'put back,key'")] = ""
    without: Annotated[
        Literal["", "proof", "waiting", "removals", "owners"],
        option("take out a protection, which the campaign must notice: proof, waiting, removals or owners"),
    ] = ""
    plan: Annotated[int, option("print this many faults of the schedule, and run nothing")] = 0
    workers: int = 2
    """The number of workers in each workload that comes in epochs. 0: none of these, and no single backups."""
    pause_s: float = 0.02
    """A worker's pause between two steps."""
    pace: float = 1.0
    """Multiplies the pauses between the events of features, and the time of long jobs."""
    main: str = ""
    """The program of a node, in place of the one that `limits` chooses."""

    def __post_init__(self) -> None:
        for text in self.only.split(","):
            if not chosen(KINDS, text):
                raise ValueError(f"no kind of fault or event has {text!r} in its name. There are: {'; '.join(KINDS)}")


class Chaos(Campaign[Options]):
    title = "The store under faults"

    def __init__(self, options: Options, out: Path, plan: Sequence[Planned] | None = None) -> None:
        """`plan`: run these faults, however long they take, and promise nothing about them. Each event that
        `only` chooses then happens once; without `only`, none does. None: the seed chooses."""
        super().__init__(options, out)
        self._plan = plan
        self._events = chosen(EVENTS, options.only) if plan is None or options.only else []
        self.happened: Counter[str] = Counter()
        """How often each kind of fault and event has happened, and how much the features have checked."""
        self.losses_s: list[float] = []
        """For each kill of all nodes and the backup: the seconds of acknowledged writes that the backup lacked."""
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
        command, environment = CLI_MODULE, {}
        if options.without:
            main = command = "tests.campaigns.chaos.without"
            environment = {"WITHOUT": options.without}
        cluster = ProxiedCluster(
            self.path, options.nodes, seed=options.seed, main=hanging_disk.MAIN,
            arguments=("--scrub-interval", f"{SCRUB_S:g}"), environment={**environment, "KVSTORE_TEST_MAIN": main},
        )  # fmt: skip
        site = Site(
            self.path, lambda: cluster.endpoints, command, environment, options.seed, options.pace, self.happened
        )
        async with cluster:
            self.started_at = time.monotonic()
            load = Load(
                lambda: cluster.endpoints, self.meter, self.now,
                seed=options.seed, workers=options.workers, pause_s=options.pause_s,
                backups=self.path / "backups" if options.workers else None, features=self._features(site),
            )  # fmt: skip
            try:
                await load.start()
                with checking("a fault could not be completed"):
                    watches = (self._watch(cluster), self._watch_alarms(cluster), _failure_of(load))
                    await run_concurrently(self._faults(cluster, load), background=watches)
                self.lasted_s = self.now()
                await run_concurrently(self._end(cluster, load), background=[self._watch_alarms(cluster)])
            except Violation as violation:
                raise Violation(violation.rule, violation.message + self._during()) from violation
            finally:
                self.lasted_s = self.lasted_s or self.now()
                self.longest_lag_s = load.longest_lag_s
                self.judged = dict(load.judged)
                self.happened[SCRUBS] = cluster.compared_scrubs()
                await load.close()

    def _features(self, site: Site) -> dict[Feature, Iterator[str]]:
        """Return the features that the chosen faults and events need, each with its chosen events."""
        rights = Rights(site)
        features = [one for one in (Jobs(site), Gateway(site)) if set(one.events) & set(self._events)]
        if set(self._events) & {*Rights.events, *Restores.events} or any(issubclass(f, Disaster) for f in self._kinds):
            features[:0] = rights, Restores(site, rights, self.losses_s)
        return {feature: self._events_of(feature) for feature in features}

    def _events_of(self, feature: Feature) -> Iterator[str]:
        times = {event: 1 for event in feature.events if event in self._events}
        return (
            shuffled_rounds(Random(f"{self.options.seed}/{times}"), times)
            if times and self._plan is None
            else iter(times)
        )

    @property
    def _kinds(self) -> list[type[Fault]]:
        if self._plan is not None:
            return [planned.fault for planned in self._plan]
        return [entry.fault for entry in ROUND if chosen([entry.fault.kind], self.options.only)]

    @property
    def _missing(self) -> list[str]:
        """The chosen kinds of fault and event that have not happened."""
        return [kind for kind in (*(fault.kind for fault in self._kinds), *self._events) if not self.happened[kind]]

    # --- faults -------------------------------------------------------------------------------------------------------

    def _during(self) -> str:
        fault = self._fault
        return f" (during: {fault.kind}, {fault.note})" if fault else ""

    async def _faults(self, cluster: ProxiedCluster, load: Load) -> None:
        async def all_have_happened() -> bool:
            return not self._missing

        if self._plan is not None:
            for planned in self._plan:
                await self._one(cluster, load, planned)
            await until(all_have_happened, PATIENCE_S, "each chosen event has happened")
            return
        options = self.options
        lasts_s = 60 * options.minutes
        kills_min = 0 if options.only else int(LEADER_KILLS_PER_MINUTE * options.minutes)
        faults = schedule(options.seed, options.only)
        # A slow machine gets up to twice the time for the kinds that are missing.
        while self.now() < lasts_s * (2 if options.minutes >= ALL_KINDS_MINUTES and self._missing else 1):
            planned = next(faults, None)
            await (self._one(cluster, load, planned) if planned else asyncio.sleep(_LOOK_S))
        ends_s = self.now() + lasts_s * LONGER_MAX
        more = only_leader_kills(options.seed, len(self.spans))
        while self.leader_kills < kills_min and self.now() < ends_s:
            await self._one(cluster, load, next(more))

    @property
    def leader_kills(self) -> int:
        return sum(span.kind == KillLeader.kind for span in self.spans)

    async def _one(self, cluster: ProxiedCluster, load: Load, planned: Planned) -> None:
        leader = await self._whole(cluster, "before a fault")
        await self._writes_since(self.now(), "before a fault")
        calm_from = self.spans[-1].whole_at if self.spans else 0.0
        fault = self._fault = planned.fault(cluster, load, leader, Random(planned.chance_seed), self.now)
        try:
            async with asyncio.timeout(fault.within_s):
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
            raise Violation("a fault could not be completed", f"it hung for {fault.within_s:g} s") from None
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
        self.happened[fault.kind] += 1
        held_s = ended_at - fault.struck_at
        self.log(f"#{planned.number:<4}{fault.kind} ({fault.note})  held {held_s:.1f} s, no write for {gap_s:.2f} s")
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

    async def _watch_alarms(self, cluster: ProxiedCluster) -> None:
        """Check that no scrub finds different replicas, and that only the node that a fault has damaged says so."""
        while True:
            before = self._fault
            alarms = await cluster.alarms()
            expected = {alarm for fault in (before, self._fault) if fault for alarm in fault.expected_alarms}
            for alarm in alarms - expected:
                if alarm.startswith(("replicas_differ", "state_damaged")):
                    raise Violation("damage does not spread", f"a node has the alarm {alarm}")
            await asyncio.sleep(_ALARMS_LOOK_S)

    # --- the end ------------------------------------------------------------------------------------------------------

    async def _end(self, cluster: ProxiedCluster, load: Load) -> None:
        self.log("no more faults; reading everything, and comparing the replicas")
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
            f"of {format_duration(60 * self.options.minutes)}  {per_second:5} ops/s  {len(self.spans)} faults, "
            f"{self.leader_kills} leader kills  worst gap {gap_s:.2f} s ({kind}){self._during()}"
        )

    def promises(self) -> list[Promise]:
        same = f"digest `{self.digest[:16]}…` on all" if self.digest else "not compared"
        found = promises(self.spans, self.options) if self._plan is None else []
        if self._plan is None and self.options.minutes >= ALL_KINDS_MINUTES:
            missing = "; ".join(self._missing)
            found.append(Promise("each kind of fault and event happens", f"missing: {missing or 'none'}", not missing))
            found.append(Promise(SCRUBS, f"{self.happened[SCRUBS]} times", self.happened[SCRUBS] > 0))
        if self._plan is None and self.losses_s:
            text, lost_s = f"with all nodes, at most {LOSS_MAX_S:g} s of writes are lost", max(self.losses_s)
            found.append(Promise(text, f"{lost_s:.2f} s", lost_s <= LOSS_MAX_S))
        return [
            *found,
            *(Promise(f"histories of `{name}` hold", f"{n} judged", True) for name, n in sorted(self.judged.items())),
            Promise("replicas equal at the end", same, bool(self.digest)),
        ]

    def statistics(self) -> Statistics:
        return statistics_of(self.meter, self.spans, self.lasted_s, self.longest_calm_s, self.longest_lag_s)

    def details(self) -> list[str]:
        counts = {**dict.fromkeys(self._missing, 0), **self.happened}
        return [*table("Faults and events", "what | times", sorted(counts.items())), *details_of(self.statistics())]

    def write_report(self) -> None:
        from tests.campaigns.chaos.plot import draw  # matplotlib is slow to import, and the short tests draw nothing

        super().write_report()
        draw(self.statistics(), f"{self.options.nodes} nodes, seed {self.options.seed}", self.out / PLOT)


async def _failure_of(load: Load) -> None:
    """Wait until a worker fails, and raise that as a Violation."""
    with checking("a client got an unexpected error"):
        await asyncio.shield(load.failure)  # the load still needs its future after the faults


LEADER_KILL_P95_S, LEADER_KILL_MAX_S = 1.5, 3.0
# With fewer kills, the p95 would simply be the maximum.
KILLS_FOR_P95 = 20
SICK_DISK_MAX_S = 5.0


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
    sick = {entry.fault.kind for entry in ROUND if issubclass(entry.fault, SickDisk)}
    if gaps := [span.unavailable_s for span in spans if span.kind in sick]:
        text = f"writes resume within {SICK_DISK_MAX_S:g} s when a disk hangs or is damaged"
        found.append(Promise(text, f"longest {max(gaps):.2f} s of {len(gaps)}", max(gaps) <= SICK_DISK_MAX_S))
    return found
