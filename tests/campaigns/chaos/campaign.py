"""Injects faults into a cluster under load, and evaluates the results.

Each fault is measured in isolation, because the next one waits until the cluster is healthy.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from random import Random
from typing import Annotated, Literal

import msgspec

from bench.common.results import percentile
from bench.rig.cluster import CLI_MODULE, until
from bench.rig.patience import PATIENCE_S
from tests.campaigns.chaos.cluster import ProxiedCluster
from tests.campaigns.chaos.faults import SCRUB_INTERVAL_S, Disaster, DiskFault, Fault, KillLeader
from tests.campaigns.chaos.features.base import Feature, FeatureContext
from tests.campaigns.chaos.features.gateway import Gateway
from tests.campaigns.chaos.features.jobs import Jobs
from tests.campaigns.chaos.features.restores import Restores
from tests.campaigns.chaos.features.rights import Rights
from tests.campaigns.chaos.load import Load
from tests.campaigns.chaos.meter import FaultSpan, Meter, longest_gap, max_latency
from tests.campaigns.chaos.report import PLOT_FILENAME, Statistics, compute_statistics, render_details
from tests.campaigns.chaos.schedule import ROUND, PlannedFault, filter_names, only_leader_kills, schedule
from tests.campaigns.runner import (
    Campaign,
    Criterion,
    Violation,
    checking,
    format_duration,
    option,
    run_concurrently,
    shuffled_rounds,
    table,
)
from tests.cluster.programs import hanging_disk

# Writes resume as soon as a majority is connected. The margin covers a client waiting on a half-open connection (2 s),
# a node starting (1 s), and a busy machine.
RESUME_TIMEOUT_S = 15.0
RECOVERY_TIMEOUT_S = 40.0
# 30 kills in 20 minutes. A campaign that falls short is extended by up to `OVERTIME_FRACTION_MAX` of its duration.
LEADER_KILLS_PER_MINUTE = 1.5
OVERTIME_FRACTION_MAX = 0.25
# A campaign this long has time for the whole schedule (`ROUND`), so every kind of fault and event must occur.
FULL_COVERAGE_MINUTES = 10
DATA_LOSS_MAX_S = 2.0  # the recovery point objective in docs/operate/backups.md
CONVERGE_TIMEOUT_S = 60.0
# Allows 20 s for in-flight calls to time out, plus the time to read a few hundred thousand small records.
FINISH_TIMEOUT_S = 180.0
# Catches unbounded growth. With small limits, the data directories need only a few megabytes.
DISK_BYTES_MAX = 4 * 1024**3
_POLL_INTERVAL_S = 0.05
_ALARM_POLL_INTERVAL_S = 0.5
# Small limits make nodes compact their logs, flush and send snapshots constantly.
NODE_MODULES = {"small": "tests.cluster.programs.small_limits", "product": CLI_MODULE}
_WITHOUT_MODULE = "tests.campaigns.chaos.without"
NODE_ARGUMENTS = ("--scrub-interval", f"{SCRUB_INTERVAL_S:g}")
EVENTS = [event for feature in (Rights, Restores, Jobs, Gateway) for event in feature.events]
SCRUB_EVENT = "a scrub compares the replicas"
KINDS = [*(entry.fault.kind for entry in ROUND), *EVENTS]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    minutes: Annotated[float, option("how long to inject faults")] = 20.0
    seed: Annotated[int, option("random seed for the order of faults and events")] = 1
    nodes: Annotated[Literal[3, 5], option("number of nodes: 3 or 5")] = 3
    limits: Annotated[
        Literal["small", "product"], option("small: nodes compact and flush constantly; product: the defaults")
    ] = "small"
    only: Annotated[str, option("select faults and events by comma-separated substrings, such as 'put back,key'")] = ""
    without: Annotated[
        Literal["", "proof", "waiting", "removals", "owners"],
        option("disable a safeguard to check that the campaign fails: proof, waiting, removals or owners"),
    ] = ""
    lifecycle: Annotated[
        bool, option("instead of faults, join, leave, move, restore and recover 1 to 5 nodes with the product's limits")
    ] = False
    plan: Annotated[int, option("print this many scheduled faults and exit")] = 0
    workers: int = 2
    """The number of workers for each workload in tests/support/workloads. 0 also disables the one-off backups."""
    pause_s: float = 0.02
    """A worker's mean delay between steps."""
    pace: float = 1.0
    """Scales the delays between feature events, and the duration of long jobs."""
    main: str = ""
    """The module that nodes run. Overrides `limits`."""

    def __post_init__(self) -> None:
        if self.lifecycle and (self.only or self.without):
            raise ValueError("--lifecycle cannot be combined with --only or --without")
        for pattern in self.only.split(","):
            if not filter_names(KINDS, pattern):
                raise ValueError(f"no fault or event matches {pattern!r}. Choose from: {'; '.join(KINDS)}")

    @property
    def leader_kills_min(self) -> int:
        return 0 if self.only or self.lifecycle else int(LEADER_KILLS_PER_MINUTE * self.minutes)


class Chaos(Campaign[Options]):
    title = "The store under faults"

    def __init__(self, options: Options, out: Path, plan: Sequence[PlannedFault] | None = None) -> None:
        """Create a campaign that follows the seeded schedule, or `plan` if one is given.

        A plan runs to completion, without targets for unavailability. Each event selected by `options.only` occurs
        once, and no others do.
        """
        super().__init__(options, out)
        self._plan = plan
        self._events = filter_names(EVENTS, options.only) if plan is None or options.only else []
        self.counts: Counter[str] = Counter()
        """How often each fault and event occurred, and how many items the features checked."""
        self.losses_s: list[float] = []
        """Seconds of acknowledged writes missing from the backup after each `KillAllAndBackup`."""
        self.meter = Meter()
        self.spans: list[FaultSpan] = []
        self.checked_histories: dict[str, int] = {}
        self.digest = ""
        self.lasted_s = 0.0
        self.longest_lag_s = 0.0
        self.longest_calm_s = 0.0
        """The longest gap between acknowledged writes while no fault was active."""
        self._fault: Fault | None = None

    def schedule(self) -> Iterator[PlannedFault]:
        return schedule(self.options.seed, self.options.only)

    async def execute(self) -> None:
        options = self.options
        command = _WITHOUT_MODULE if options.without else CLI_MODULE
        environment = {"WITHOUT": options.without} if options.without else {}
        cluster = self._build_cluster(environment)
        context = FeatureContext(
            self.path, lambda: cluster.endpoints, command, environment, options.seed, options.pace, self.counts
        )
        async with cluster:
            self.started_at = time.monotonic()
            load = Load(
                lambda: cluster.endpoints, self.meter, self.now,
                seed=options.seed, workers=options.workers, pause_s=options.pause_s,
                backup_dir=self.path / "backups" if options.workers else None, features=self._build_features(context),
            )  # fmt: skip
            try:
                await load.start()
                with checking("a fault could not be completed"):
                    monitors = (self._watch_processes(cluster), self._watch_alarms(cluster), _watch_load(load))
                    await run_concurrently(self._run_faults(cluster, load), background=monitors)
                self.lasted_s = self.now()
                await run_concurrently(self._run_final_checks(cluster, load), background=[self._watch_alarms(cluster)])
            except Violation as violation:
                raise Violation(violation.rule, violation.message + self._active_fault_suffix()) from violation
            finally:
                self.lasted_s = self.lasted_s or self.now()
                self.longest_lag_s = load.longest_lag_s
                self.checked_histories = dict(load.checked_histories)
                self.counts[SCRUB_EVENT] = cluster.count_compared_scrubs()
                await load.close()

    def _build_cluster(self, environment: Mapping[str, str]) -> ProxiedCluster:
        options = self.options
        main = _WITHOUT_MODULE if options.without else options.main or NODE_MODULES[options.limits]
        return ProxiedCluster(
            self.path, options.nodes, seed=options.seed, main=hanging_disk.MAIN, arguments=NODE_ARGUMENTS,
            environment={**environment, "KVSTORE_TEST_MAIN": main},
        )  # fmt: skip

    def _build_features(self, context: FeatureContext) -> dict[Feature, Iterator[str]]:
        rights = Rights(context)
        features = [feature for feature in (Jobs(context), Gateway(context)) if set(feature.events) & set(self._events)]
        has_disaster = any(issubclass(fault, Disaster) for fault in self._fault_types)
        if has_disaster or set(self._events) & {*Rights.events, *Restores.events}:
            features[:0] = rights, Restores(context, rights, self.losses_s)
        return {feature: self._schedule_events(feature) for feature in features}

    def _schedule_events(self, feature: Feature) -> Iterator[str]:
        per_round = {event: 1 for event in feature.events if event in self._events}
        if per_round and self._plan is None:
            return shuffled_rounds(Random(f"{self.options.seed}/{per_round}"), per_round)
        return iter(per_round)

    @property
    def _fault_types(self) -> list[type[Fault]]:
        if self._plan is not None:
            return [planned.fault for planned in self._plan]
        return [entry.fault for entry in ROUND if filter_names([entry.fault.kind], self.options.only)]

    @property
    def _missing_kinds(self) -> list[str]:
        return [kind for kind in (*(fault.kind for fault in self._fault_types), *self._events) if not self.counts[kind]]

    def _active_fault_suffix(self) -> str:
        fault = self._fault
        return f" (during: {fault.kind}, {fault.note})" if fault else ""

    async def _run_faults(self, cluster: ProxiedCluster, load: Load) -> None:
        async def all_occurred() -> bool:
            return not self._missing_kinds

        if self._plan is not None:
            for planned in self._plan:
                await self._run_fault(cluster, load, planned)
            await until(all_occurred, PATIENCE_S, "every selected event to occur")
            return
        options = self.options
        duration_s = 60 * options.minutes
        faults = self.schedule()
        # Run for up to twice as long if a slow machine has not yet covered every kind.
        while self.now() < duration_s * (2 if options.minutes >= FULL_COVERAGE_MINUTES and self._missing_kinds else 1):
            planned = next(faults, None)
            await (self._run_fault(cluster, load, planned) if planned else asyncio.sleep(_POLL_INTERVAL_S))
        deadline = self.now() + duration_s * OVERTIME_FRACTION_MAX
        extra_kills = only_leader_kills(options.seed, len(self.spans))
        while self.leader_kills < options.leader_kills_min and self.now() < deadline:
            await self._run_fault(cluster, load, next(extra_kills))

    @property
    def leader_kills(self) -> int:
        return sum(span.kind == KillLeader.kind for span in self.spans)

    async def _run_fault(self, cluster: ProxiedCluster, load: Load, planned: PlannedFault) -> None:
        leader = await self._wait_until_healthy(cluster, "before a fault")
        await self._wait_for_write(self.now(), "before a fault")
        healthy_since = self.spans[-1].whole_at if self.spans else 0.0
        fault = self._fault = planned.fault(cluster, load, leader, Random(planned.seed), self.now)
        try:
            async with asyncio.timeout(fault.timeout_s):
                await fault.inject()
                self.longest_calm_s = max(
                    self.longest_calm_s, longest_gap(self.meter.probe_acknowledged_at, healthy_since, fault.struck_at)
                )
                await asyncio.sleep(planned.duration_s)
                if isinstance(fault, KillLeader):
                    # Restart the node only once the others have elected a leader without it.
                    await self._wait_for_write(fault.struck_at, fault.kind)
                await fault.heal()
        except TimeoutError:
            raise Violation("a fault could not be completed", f"timed out after {fault.timeout_s:g} s") from None
        ended_at = self.now()
        await self._wait_for_write(ended_at, fault.kind)
        await self._wait_until_healthy(cluster, "after the fault")
        recovered_at = self.now()
        gap_s = longest_gap(self.meter.probe_acknowledged_at, fault.struck_at, recovered_at)
        slowest_s = max_latency(self.meter.acknowledged_at, self.meter.latency_s, fault.struck_at, recovered_at)
        self.spans.append(
            FaultSpan(planned.number, fault.kind, fault.note, fault.struck_at, ended_at, recovered_at, gap_s, slowest_s)
        )
        self._fault = None
        self.counts[fault.kind] += 1
        duration_s = ended_at - fault.struck_at
        self.log(f"#{planned.number:<4}{fault.kind} ({fault.note})  lasted {duration_s:.1f} s, write gap {gap_s:.2f} s")
        if cluster.disk_bytes() > DISK_BYTES_MAX:
            raise Violation("disk usage is bounded", f"the data directories exceed {DISK_BYTES_MAX} bytes")
        await asyncio.sleep(planned.cooldown_s)

    async def _wait_for_write(self, since: float, context: str) -> None:
        """Wait until a write that started after `since` is acknowledged."""
        start_times = self.meter.probe_started_at
        while not start_times or start_times[-1] < since:
            if self.now() - since > RESUME_TIMEOUT_S:
                raise Violation("writes resume", f"no write was acknowledged for {RESUME_TIMEOUT_S:g} s ({context})")
            await asyncio.sleep(_POLL_INTERVAL_S / 5)

    async def _wait_until_healthy(self, cluster: ProxiedCluster, context: str) -> str:
        try:
            return await cluster.wait_until_healthy(RECOVERY_TIMEOUT_S)
        except AssertionError as error:
            raise Violation("the cluster recovers", f"{error} ({context})") from None

    async def _watch_processes(self, cluster: ProxiedCluster) -> None:
        while True:
            for name, node in list(cluster.nodes.items()):
                code = node.process.poll() if node.process is not None else None
                if code is not None and not (self._fault is not None and name in self._fault.expected_exits):
                    raise Violation(
                        "no node exits unexpectedly", f"{name} exited with {code}; its log:\n{node.log()[-3000:]}"
                    )
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _watch_alarms(self, cluster: ProxiedCluster) -> None:
        while True:
            previous_fault = self._fault
            alarms = await cluster.alarms()
            expected = {alarm for fault in (previous_fault, self._fault) if fault for alarm in fault.expected_alarms}
            for alarm in alarms - expected:
                if alarm.startswith(("replicas_differ", "state_damaged")):
                    raise Violation("damage does not spread", f"unexpected alarm {alarm}")
            await asyncio.sleep(_ALARM_POLL_INTERVAL_S)

    async def _run_final_checks(self, cluster: ProxiedCluster, load: Load) -> None:
        self.log("faults finished; checking histories and comparing replicas")
        with checking("the final histories are consistent"):
            async with asyncio.timeout(FINISH_TIMEOUT_S):
                await load.stop()
                await load.finish()
        await self._wait_until_healthy(cluster, "at the end")
        with checking("replicas are equal"):
            self.digest = await cluster.converged(CONVERGE_TIMEOUT_S)
            cluster.check_never_diverged()

    def status(self) -> str:
        acknowledged = self.meter.acknowledged_at
        per_second = len(acknowledged) - bisect_left(acknowledged, self.now() - 1)
        gap_s, kind = max(((span.unavailable_s, span.kind) for span in self.spans), default=(0.0, "none yet"))
        return (
            f"of {format_duration(60 * self.options.minutes)}  {per_second:5} ops/s  {len(self.spans)} faults, "
            f"{self.leader_kills} leader kills  worst gap {gap_s:.2f} s ({kind}){self._active_fault_suffix()}"
        )

    def pass_criteria(self) -> list[Criterion]:
        comparison = f"digest `{self.digest[:16]}…` on all nodes" if self.digest else "not compared"
        results = evaluate_availability(self.spans, self.options) if self._plan is None else []
        if self._plan is None and self.options.minutes >= FULL_COVERAGE_MINUTES:
            missing = "; ".join(self._missing_kinds)
            results.append(
                Criterion("every kind of fault and event occurs", f"missing: {missing or 'none'}", not missing)
            )
            results.append(Criterion(SCRUB_EVENT, f"{self.counts[SCRUB_EVENT]} times", self.counts[SCRUB_EVENT] > 0))
        if self._plan is None and self.losses_s:
            text = f"at most {DATA_LOSS_MAX_S:g} s of writes are lost if all nodes fail"
            lost_s = max(self.losses_s)
            results.append(Criterion(text, f"{lost_s:.2f} s", lost_s <= DATA_LOSS_MAX_S))
        return [
            *results,
            *(
                Criterion(f"`{name}` histories are consistent", f"{n} checked", True)
                for name, n in sorted(self.checked_histories.items())
            ),
            Criterion("replicas equal at the end", comparison, bool(self.digest)),
        ]

    def statistics(self) -> Statistics:
        return compute_statistics(self.meter, self.spans, self.lasted_s, self.longest_calm_s, self.longest_lag_s)

    def details(self) -> list[str]:
        counts = {**dict.fromkeys(self._missing_kinds, 0), **self.counts}
        return [*table("Faults and events", "kind | count", sorted(counts.items())), *render_details(self.statistics())]

    def write_report(self) -> None:
        from tests.campaigns.chaos.plot import draw  # matplotlib is slow to import, and short tests do not plot

        super().write_report()
        nodes = "1 to 5" if self.options.lifecycle else self.options.nodes
        draw(self.statistics(), f"{nodes} nodes, seed {self.options.seed}", self.out / PLOT_FILENAME)


async def _watch_load(load: Load) -> None:
    with checking("a client got an unexpected error"):
        await asyncio.shield(load.failure)  # the future must survive this task's cancellation


FAILOVER_P95_S = 1.5
FAILOVER_MAX_S = 3.0
# With fewer kills, the p95 would simply be the maximum.
KILLS_FOR_P95 = 20
DISK_FAULT_OUTAGE_MAX_S = 5.0


def evaluate_availability(spans: Sequence[FaultSpan], options: Options) -> list[Criterion]:
    kill_gaps = sorted(span.unavailable_s for span in spans if span.kind == KillLeader.kind)
    results = []
    if kills_min := options.leader_kills_min:
        results.append(
            Criterion(f"at least {kills_min} leader kills", str(len(kill_gaps)), len(kill_gaps) >= kills_min)
        )
    if len(kill_gaps) >= KILLS_FOR_P95:
        p95_s = percentile(kill_gaps, 0.95)
        text = f"p95 unavailability after a leader kill is under {FAILOVER_P95_S:g} s"
        results.append(Criterion(text, f"{p95_s:.2f} s", p95_s < FAILOVER_P95_S))
    if kill_gaps:
        text = f"unavailability after a leader kill is never over {FAILOVER_MAX_S:g} s"
        results.append(Criterion(text, f"longest {kill_gaps[-1]:.2f} s", kill_gaps[-1] <= FAILOVER_MAX_S))
    disk_kinds = {entry.fault.kind for entry in ROUND if issubclass(entry.fault, DiskFault)}
    if gaps := [span.unavailable_s for span in spans if span.kind in disk_kinds]:
        text = f"writes resume within {DISK_FAULT_OUTAGE_MAX_S:g} s when a disk hangs or is damaged"
        results.append(
            Criterion(text, f"longest {max(gaps):.2f} s of {len(gaps)}", max(gaps) <= DISK_FAULT_OUTAGE_MAX_S)
        )
    return results
