"""Searches for a smaller run with the same violation: fewer nodes, fewer kinds of fault or less time.

Changing any setting changes the random sequence, and thus the whole run. Each reduction is therefore tried with several
seeds in parallel, and accepted if any of them breaks the same rule.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing

import msgspec
from rich.console import Console

from tests.campaigns.simulation.faults.nemesis import FAULTS
from tests.campaigns.simulation.report.outcome import Options, Outcome
from tests.campaigns.simulation.report.pool import Run, run_in_pool
from tests.campaigns.simulation.report.terminal import print_violation
from tests.campaigns.simulation.report.violations import replay_command

# Additional seeds to try for each reduction.
EXTRA_SEEDS = range(1, 20)
DURATION_MIN_S = 1.0


def shrink(run: Run, options: Options, jobs: int, console: Console) -> int:
    """Print the smallest violation that was found. Return 1, or 0 if the run has no violation."""
    best = _first_violation([options], run, jobs, rule="")
    if best is None:
        console.print(f"{replay_command(options)}: no violation, so there is nothing to shrink")
        return 0
    rule = best.rule
    _print_progress(console, f"shrinking “{rule}”", best)
    if options.nodes > 3:
        best = _try_reduction(best, {"nodes": 3}, run, jobs, console) or best
    improved = True
    while improved:
        improved = False
        for kind in _fault_kinds(best):
            without = tuple(fault for fault in FAULTS if fault not in _fault_kinds(best) or fault == kind)
            smaller = _try_reduction(best, {"without": without}, run, jobs, console)
            if smaller is not None:
                best = smaller
                improved = True
                break
    while best.options.duration_s > DURATION_MIN_S:
        # A shorter run also reaches the final checks sooner.
        shorter_s = round(min(best.at_s, best.options.duration_s) / 2, 1)
        smaller = _try_reduction(best, {"duration_s": shorter_s}, run, jobs, console)
        if smaller is None:
            break
        best = smaller
    console.print()
    print_violation(console, best, with_story=True)
    return 1


def _fault_kinds(outcome: Outcome) -> list[str]:
    return [kind for kind in FAULTS if outcome.counts.faults.get(kind)]


def _try_reduction(best: Outcome, change: dict[str, object], run: Run, jobs: int, console: Console) -> Outcome | None:
    """Return a run with `change` applied that breaks the same rule, or None if no seed does."""
    options = msgspec.structs.replace(best.options, **change)
    seeds = [options.seed, *(seed for seed in EXTRA_SEEDS if seed != options.seed)]
    outcome = _first_violation([msgspec.structs.replace(options, seed=seed) for seed in seeds], run, jobs, best.rule)
    if outcome is not None:
        _print_progress(console, "smaller", outcome)
    return outcome


def _print_progress(console: Console, label: str, outcome: Outcome) -> None:
    options = outcome.options
    size = f"seed {options.seed}, {options.nodes} nodes, {options.duration_s:g} s"
    kinds = ", ".join(_fault_kinds(outcome)) or "no fault"
    console.print(f"{label}: {size}: at {outcome.at_s:.2f} s with {kinds}", highlight=False, soft_wrap=True)


def _first_violation(runs: Iterable[Options], run: Run, jobs: int, rule: str) -> Outcome | None:
    """Return the first outcome that breaks `rule`, or any rule if `rule` is empty."""
    with closing(run_in_pool(run, runs, jobs)) as results:
        for outcome in results:
            if outcome.rule and (not rule or outcome.rule == rule):
                return outcome
    return None
