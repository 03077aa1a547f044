"""Replays each mutant's recorded seed and updates docs/develop/mutants.md (`make verify NAME=mutants`).

    python -m tests.campaigns.simulation.report.mutation_table                   all mutants; writes the table
    python -m tests.campaigns.simulation.report.mutation_table --only NAME …     update only these rows
    python -m tests.campaigns.simulation.report.mutation_table --check           replay only; a stale seed fails

A run catches a mutant if it ends in a violation and the same run without the mutant passes. Hangs and crashes of the
simulation itself do not count. If the recorded seed no longer catches the mutant, seeds 1 to `SEEDS_MAX` are tried, and
the exit code is 1 if it survives them all. Rows are written as they complete, so an interruption loses little.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from msgspec import Struct, field, structs

from tests.campaigns.simulation.faults.aims import options_for_aim
from tests.campaigns.simulation.faults.mutants import MUTANTS, Mutant
from tests.campaigns.simulation.faults.mutants.rules import PAGE as RULES_PAGE
from tests.campaigns.simulation.faults.mutants.rules import read_rules
from tests.campaigns.simulation.report.outcome import Options, Outcome
from tests.campaigns.simulation.report.pool import RUN_RAISED, WORKER_DIED, WORKER_HUNG, Run, run_in_pool
from tests.campaigns.simulation.report.violations import replay_command

SEEDS_MAX = 200
PAGE = Path(__file__).parents[4] / "docs/develop/mutants.md"
BEGIN = "<!-- mutation table: begin -->"
END = "<!-- mutation table: end -->"
_TABLE_HEADER = "| mutant | seed | caught by |\n|---|---|---|\n"
_ROW = re.compile(r"^\| `(\w+)` \|")
_HARNESS_FAILURES = frozenset({WORKER_DIED, WORKER_HUNG, RUN_RAISED})


class Trial(Struct):
    """The search for a seed that catches one mutant."""

    mutant: Mutant
    recorded: int = 0  # its seed in the table; 0 if it has none
    tried: list[int] = field(default_factory=list)  # seeds, in the order started
    in_flight: set[int] = field(default_factory=set)  # seeds that are running
    caught: Outcome | None = None  # the run with the lowest seed that caught it so far
    inconclusive: list[Outcome] = field(default_factory=list)  # runs that failed for reasons unrelated to the mutant

    @property
    def is_stale(self) -> bool:
        return self.caught is None or self.caught.options.seed != self.recorded

    def _next_seed(self, seeds: int) -> int:
        """Return the recorded seed first, then 1 to `seeds`, then 0."""
        return next((seed for seed in (self.recorded, *range(1, seeds + 1)) if seed and seed not in self.tried), 0)

    def needs_run(self, seeds: int) -> bool:
        return self.caught is None and self.recorded not in self.in_flight and self._next_seed(seeds) > 0

    def next_options(self, seeds: int) -> Options:
        seed = self._next_seed(seeds)
        self.tried.append(seed)
        self.in_flight.add(seed)
        return options_for_aim(self.mutant.aim, seed, self.mutant.name)

    def record(self, outcome: Outcome, control_passed: bool) -> None:
        """Record a run's outcome, and whether the same run passed without the mutant."""
        seed = outcome.options.seed
        self.in_flight.discard(seed)
        if outcome.rule and (outcome.rule in _HARNESS_FAILURES or not control_passed):
            self.inconclusive.append(outcome)
        elif outcome.rule and (self.caught is None or seed < self.caught.options.seed):
            self.caught = outcome

    def is_finished(self, seeds: int) -> bool:
        return not self.in_flight and not self.needs_run(seeds)


class ControlRuns:
    """Control runs of the unmodified product, one for each mutant run that found a violation."""

    def __init__(self) -> None:
        self.queued: list[Options] = []
        self.failed: list[Outcome] = []
        self._passed: dict[Options, bool | None] = {}  # None while pending
        self._waiting: list[Outcome] = []

    def record(self, outcome: Outcome) -> list[tuple[Outcome, bool]]:
        """Record an outcome. Return (outcome, control passed) for each mutant run that is now decided."""
        if outcome.options.mutant:
            self._waiting.append(outcome)
            control = _without_mutant(outcome.options)
            if outcome.rule and control not in self._passed:
                self._passed[control] = None
                self.queued.append(control)
        else:
            self._passed[outcome.options] = not outcome.rule
            if outcome.rule:
                self.failed.append(outcome)
        verdicts = [(run, self._verdict(run)) for run in self._waiting]
        self._waiting = [run for run, verdict in verdicts if verdict is None]
        return [(run, verdict) for run, verdict in verdicts if verdict is not None]

    def _verdict(self, outcome: Outcome) -> bool | None:
        return self._passed[_without_mutant(outcome.options)] if outcome.rule else True


def _without_mutant(options: Options) -> Options:
    return structs.replace(options, mutant="")


def run_trials(
    run: Run, all_trials: Sequence[Trial], seeds: int, jobs: int, on_finished: Callable[[Trial], None]
) -> list[Outcome]:
    """Try each mutant on its recorded seed, then on 1 to `seeds`, until it is caught.

    Call `on_finished` for each completed trial, and return the control runs that failed.
    """
    trials = {trial.mutant.name: trial for trial in all_trials}
    controls = ControlRuns()

    def next_runs() -> Iterator[Options]:
        # The pool consumes this lazily, so each choice reflects the latest results. Mutants with no run in flight go
        # first, because a run in flight may make another unnecessary.
        while True:
            if controls.queued:
                yield controls.queued.pop()
                continue
            waiting = [trial for trial in trials.values() if trial.needs_run(seeds)]
            idle = next((trial for trial in waiting if not trial.in_flight), None)
            if idle is None and not waiting:
                return
            yield (idle or waiting[0]).next_options(seeds)

    def rounds() -> Iterator[Outcome]:
        # If a control run was requested after the pool had asked for its last run, another round is needed.
        while controls.queued or any(trial.needs_run(seeds) for trial in trials.values()):
            with closing(run_in_pool(run, next_runs(), jobs)) as results:
                yield from results

    for outcome in rounds():
        for decided, control_passed in controls.record(outcome):
            trial = trials[decided.options.mutant]
            trial.record(decided, control_passed)
            if trial.is_finished(seeds):
                on_finished(trial)
    return controls.failed


def format_row(trial: Trial, seeds: int) -> str:
    name = trial.mutant.name
    caught = trial.caught
    if caught is None:
        return f"| `{name}` | **not within {seeds}** | |\n"
    return f"| `{name}` | {caught.options.seed} | {caught.rule} |\n"


def _split_page(page: str) -> tuple[str, dict[str, str], str]:
    """Return the text before the table, the table's rows by mutant name, and the text after it."""
    before, begin, rest = page.partition(BEGIN)
    table, end, after = rest.partition(END)
    if not begin or not end:
        raise ValueError(f"the table markers are missing: {BEGIN} … {END}")
    return before, {row[1]: line for line in table.splitlines(keepends=True) if (row := _ROW.match(line))}, after


def recorded_seeds(page: str) -> dict[str, int]:
    cells = {name: row.split(" | ")[1] for name, row in _split_page(page)[1].items()}
    return {name: int(cell) for name, cell in cells.items() if cell.isdigit()}


def update_table(page: str, trials: Sequence[Trial], seeds: int) -> str:
    before, rows, after = _split_page(page)
    rows |= {trial.mutant.name: format_row(trial, seeds) for trial in trials}
    order = [rule.mutant for rule in read_rules(RULES_PAGE.read_text(encoding="utf-8")).values() if rule.mutant in rows]
    table = "".join(rows[name] for name in order)
    return f"{before}{BEGIN}\n\n{_TABLE_HEADER}{table}\n{END}{after}"


def _summary(trials: Sequence[Trial]) -> str:
    caught = [trial.caught for trial in trials if trial.caught is not None]
    by_check = ", ".join(f"{rule} {count}" for rule, count in Counter(outcome.rule for outcome in caught).most_common())
    stale = sum(trial.is_stale for trial in trials)
    runs = sum(len(trial.tried) for trial in trials)
    return (
        f"by check: {by_check}\n{len(caught)} of {len(trials)} caught in {runs} runs; {stale} seeds were stale or "
        "missing"
    )


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.simulation.report.mutation_table", description=__doc__
    )
    parser.add_argument("--only", nargs="+", metavar="NAME", choices=sorted(MUTANTS), help="run only these mutants")
    parser.add_argument(
        "--seeds", type=int, default=SEEDS_MAX, help="give up after this many seeds (default: %(default)s)"
    )
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of processes (default: one per core)"
    )
    parser.add_argument("--check", action="store_true", help="only replay the recorded seeds, and write nothing")
    options = parser.parse_args(arguments)
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Re-execute with a fixed hash seed, so that sets of strings iterate in a reproducible order.
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(
            sys.executable, [sys.executable, "-m", "tests.campaigns.simulation.report.mutation_table", *sys.argv[1:]]
        )
    from tests.campaigns.simulation.cluster.world import run

    mutants = [MUTANTS[name] for name in options.only] if options.only else list(MUTANTS.values())
    recorded = recorded_seeds(PAGE.read_text(encoding="utf-8"))
    trials = [Trial(mutant, recorded.get(mutant.name, 0)) for mutant in mutants]
    seeds = 0 if options.check else options.seeds
    started_at = time.monotonic()
    finished_count = 0

    def on_finished(trial: Trial) -> None:
        nonlocal finished_count
        finished_count += 1
        caught = trial.caught
        status = "NOT CAUGHT"
        if caught is not None:
            status = f"seed {caught.options.seed} ({caught.options.nodes} nodes) at {caught.at_s:.1f} s: {caught.rule}"
        if trial.is_stale:
            status += f" (seed {trial.recorded} is stale)" if trial.recorded else " (no seed was recorded)"
        if not options.check:
            PAGE.write_text(update_table(PAGE.read_text(encoding="utf-8"), [trial], seeds), encoding="utf-8")
        elapsed_s = time.monotonic() - started_at
        print(
            f"{elapsed_s:6.0f} s {finished_count:3}/{len(mutants)}  "
            f"{trial.mutant.rule:5} {trial.mutant.name}: {status}",
            flush=True,
        )
        for outcome in trial.inconclusive:
            first_line = outcome.violation.splitlines()[0]
            print(f"        seed {outcome.options.seed} is inconclusive: {outcome.rule}: {first_line}", flush=True)

    failed_controls = run_trials(run, trials, seeds, options.jobs, on_finished)
    for trial in trials:
        if not trial.tried:
            on_finished(trial)
    print(_summary(trials))
    for outcome in failed_controls:
        print(f"fails without a mutant: {outcome.rule}: {outcome.violation}\n    {replay_command(outcome.options)}")
    return 0 if not failed_controls and all(trial.caught is not None for trial in trials) else 1


if __name__ == "__main__":
    sys.exit(main())
