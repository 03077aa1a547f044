"""Runs many seeds and aggregates their results.

A campaign is *full* if it runs at least a thousand seeds of the unmodified product, with both cluster sizes and the
full duration. A full campaign also fails if it exercised too little (see `Summary.floors`). The floors for
runs that grow and shrink the cluster apply from `LIFECYCLE_SEEDS_MIN` seeds on.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

import msgspec
from msgspec import Struct, field

from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome
from tests.campaigns.simulation.report.pool import Run, run_in_pool

CLUSTER_SIZES = (3, 5)
FULL_SEEDS = 1000
FULL_DURATION_S = 60.0
# Minimums for each seed of a full campaign.
SEED_VIRTUAL_S_MIN = 60.0
SEED_OPERATIONS_MIN = 500
SEED_FAULT_KINDS_MIN = 4
# Minimum totals per thousand seeds.
PER_THOUSAND_MIN = {"elections": 5000, "crashes": 2500, "snapshot_installs": 250, "membership_changes": 250}
# Minimum virtual seconds per real second on one core, for three nodes.
SPEED_MIN = 10.0
# A cluster that is always down would pass every safety check. These floors allow for losing the leader a few times a
# minute, and occasionally the quorum.
LEADER_PERCENT_MIN = 60.0
ACKNOWLEDGED_PERCENT_MIN = 90.0
# Field of `Counts` -> (what it shows, the minimum percentage of the runs with a lifecycle in which it is not 0). In
# 1,000 such runs they were 99, 37 and 12 %. With these floors, chance fails fewer than one in a thousand
# campaigns of `LIFECYCLE_SEEDS_MIN` seeds.
LIFECYCLE_PERCENT_MIN = {
    "shrinks_to_one": ("shrink to a sole voter", 80.0),
    "old_configurations": ("have a joiner in an old configuration", 18.0),
    "reused_names": ("have a joiner under a former sole voter's name", 1.0),
}
LIFECYCLE_SEEDS_MIN = 200
# The share of an ordinary campaign's runs that must have a lifecycle.
LIFECYCLE_RUNS_PERCENT_MIN = 25.0


class Minimum(Struct):
    """The smallest value among the completed runs, and the seed of that run."""

    value: float = float("inf")
    seed: int = 0

    def record(self, value: float, seed: int) -> None:
        if value < self.value:
            self.value = value
            self.seed = seed


class Floor(Struct, frozen=True):
    """A measured `value` and its required minimum, `least`. For a per-seed floor, `seed` is the worst run."""

    what: str
    value: float
    least: float
    seed: int = 0

    @property
    def is_met(self) -> bool:
        return self.value >= self.least


class Summary(Struct, kw_only=True):
    seeds: int
    duration_s: float = FULL_DURATION_S
    jobs: int = 1
    is_standard: bool = True  # no mutant, aim or excluded fault, and both cluster sizes
    expects_lifecycles: bool = True  # ordinary or lifecycle seeds, with no mutant or excluded fault
    counts: dict[int, Counts] = field(default_factory=dict)  # nodes -> sum of the counts
    real_s: dict[int, float] = field(default_factory=dict)  # nodes -> real seconds, summed over the processes
    cpu_s: dict[int, float] = field(default_factory=dict)  # nodes -> CPU seconds
    runs_with_fault: Counter[str] = field(default_factory=Counter)  # kind of fault -> runs in which it happened
    lifecycles_with: Counter[str] = field(default_factory=Counter)  # key of `LIFECYCLE_PERCENT_MIN` -> runs
    virtual_s: Minimum = field(default_factory=Minimum)
    operations: Minimum = field(default_factory=Minimum)
    kinds: Minimum = field(default_factory=Minimum)
    violations: list[Outcome] = field(default_factory=list)
    elapsed_s: float = 0.0
    is_interrupted: bool = False

    def record(self, outcome: Outcome) -> None:
        counts = outcome.counts
        nodes = outcome.options.nodes
        seed = outcome.options.seed
        self.counts.setdefault(nodes, Counts()).add(counts)
        self.real_s[nodes] = self.real_s.get(nodes, 0.0) + outcome.real_s
        self.cpu_s[nodes] = self.cpu_s.get(nodes, 0.0) + outcome.cpu_s
        kinds = [kind for kind, count in counts.faults.items() if count]
        self.runs_with_fault.update(kinds)
        if counts.lifecycles:
            self.lifecycles_with.update(name for name in LIFECYCLE_PERCENT_MIN if getattr(counts, name))
        if outcome.rule:
            self.violations.append(outcome)
            return  # an aborted run would distort the minimums
        self.virtual_s.record(counts.virtual_s, seed)
        self.operations.record(counts.client_operations, seed)
        self.kinds.record(len(kinds), seed)

    @property
    def total(self) -> Counts:
        total = Counts()
        for counts in self.counts.values():
            total.add(counts)
        return total

    @property
    def runs(self) -> int:
        return sum(counts.runs for counts in self.counts.values())

    def speed(self, nodes: int | None = None, *, cpu_time: bool = False) -> float:
        """Return virtual seconds per real second on one core, or per CPU second if `cpu_time` is set."""
        sizes = [nodes] if nodes is not None else list(self.counts)
        virtual_s = sum(self.counts[size].virtual_s for size in sizes if size in self.counts)
        spent_s = self.cpu_s if cpu_time else self.real_s
        seconds = sum(spent_s.get(size, 0.0) for size in sizes)
        return virtual_s / seconds if seconds else 0.0

    @property
    def is_full(self) -> bool:
        """Whether all floors are enforced for this campaign."""
        return self.is_standard and self.seeds >= FULL_SEEDS and self.duration_s >= FULL_DURATION_S

    def floors(self) -> list[Floor]:
        """Return each floor with its measured value. Totals are scaled to a thousand seeds."""
        total = self.total
        runs = max(1, self.runs)
        floors = [
            Floor("virtual seconds per seed", self.virtual_s.value, SEED_VIRTUAL_S_MIN, self.virtual_s.seed),
            Floor("client operations per seed", self.operations.value, SEED_OPERATIONS_MIN, self.operations.seed),
            Floor("kinds of fault per seed", self.kinds.value, SEED_FAULT_KINDS_MIN, self.kinds.seed),
        ]
        for name, minimum in PER_THOUSAND_MIN.items():
            per_thousand = getattr(total, name) * 1000 / runs
            floors.append(Floor(f"{name.replace('_', ' ')} per 1,000 seeds", per_thousand, minimum))
        leader_percent = 100.0 * total.led_s / max(1.0, total.faulty_s)
        acknowledged_percent = 100.0 * total.acknowledged / max(1, total.client_operations)
        floors.append(Floor("percent of the fault phase with a leader", leader_percent, LEADER_PERCENT_MIN))
        floors.append(Floor("percent of operations acknowledged", acknowledged_percent, ACKNOWLEDGED_PERCENT_MIN))
        if 3 in self.counts:
            floors.append(Floor("cluster-seconds per core-second, 3 nodes", self.speed(3), SPEED_MIN))
        return floors + self._lifecycle_floors()

    def _lifecycle_floors(self) -> list[Floor]:
        lifecycles = self.total.lifecycles
        run_percent = 100.0 * lifecycles / max(1, self.runs)
        floors = [Floor("percent of runs with a lifecycle", run_percent, LIFECYCLE_RUNS_PERCENT_MIN)]
        for name, (what, minimum) in LIFECYCLE_PERCENT_MIN.items():
            percent = 100.0 * self.lifecycles_with[name] / max(1, lifecycles)
            floors.append(Floor(f"percent of lifecycles that {what}", percent, minimum))
        return floors

    def enforced_floors(self) -> list[Floor]:
        if self.is_interrupted:
            return []
        if self.is_full:
            return self.floors()
        is_large = self.seeds >= LIFECYCLE_SEEDS_MIN and self.duration_s >= FULL_DURATION_S
        return self._lifecycle_floors() if is_large and self.expects_lifecycles else []

    @property
    def exit_code(self) -> int:
        """1 after a violation or a missed floor, 130 if interrupted, and 0 otherwise."""
        if self.violations or not all(floor.is_met for floor in self.enforced_floors()):
            return 1
        return 130 if self.is_interrupted else 0

    def to_json(self) -> bytes:
        report: dict[str, Any] = {
            "seeds": self.seeds,
            "duration_s": self.duration_s,
            "jobs": self.jobs,
            "elapsed_s": self.elapsed_s,
            "interrupted": self.is_interrupted,
            "total": self.total,
            "by_nodes": {str(nodes): counts for nodes, counts in sorted(self.counts.items())},
            "cluster_s_per_core_s": {str(nodes): self.speed(nodes) for nodes in sorted(self.counts)},
            "cluster_s_per_cpu_s": {str(nodes): self.speed(nodes, cpu_time=True) for nodes in sorted(self.counts)},
            "runs_with_fault": dict(self.runs_with_fault),
            # Minimums are infinite until a run completes, which JSON cannot represent.
            "floors": [floor for floor in self.floors() if floor.value != float("inf")],
            "violations": self.violations,
            "exit_code": self.exit_code,
        }
        return msgspec.json.format(msgspec.json.encode(report), indent=2)


def campaign(
    run: Run,
    runs: Sequence[Options],
    jobs: int,
    *,
    on_outcome: Callable[[Summary, Outcome], None] = lambda _summary, _outcome: None,
    tick: Callable[[Summary], None] = lambda _summary: None,
    fail_fast: bool = False,
) -> Summary:
    """Execute `runs` until done or interrupted, calling `on_outcome` after each and `tick` a few times a second."""
    first = runs[0]
    summary = Summary(
        seeds=len(runs),
        duration_s=first.duration_s,
        jobs=jobs,
        is_standard=not (first.mutant or first.without or first.aim)
        and {options.nodes for options in runs} >= set(CLUSTER_SIZES),
        expects_lifecycles=first.aim in ("", "lifecycle") and not (first.mutant or first.without),
    )
    started_at = time.monotonic()

    def on_tick() -> None:
        summary.elapsed_s = time.monotonic() - started_at
        tick(summary)

    try:
        with closing(run_in_pool(run, runs, jobs, tick=on_tick)) as results:
            for outcome in results:
                summary.record(outcome)
                summary.elapsed_s = time.monotonic() - started_at
                on_outcome(summary, outcome)
                if fail_fast and outcome.rule:
                    summary.is_interrupted = summary.runs < len(runs)
                    break
    except KeyboardInterrupt:
        summary.is_interrupted = True
    summary.elapsed_s = time.monotonic() - started_at
    return summary
