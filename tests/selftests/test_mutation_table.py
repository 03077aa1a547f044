"""A mutant is caught only by a real violation that does not also occur without it."""

from __future__ import annotations

import pytest

from tests.campaigns.simulation.faults.mutants import Mutant
from tests.campaigns.simulation.report.mutation_table import (
    Trial,
    run_trials,
)
from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome
from tests.campaigns.simulation.report.pool import RUN_RAISED

pytestmark = pytest.mark.slow

EARLY, LATE, NEVER, RAISES = (
    Mutant(name, "G1a", lambda _patches: None) for name in ("early", "late", "never", "raises")
)
_FIRST_CATCHING_SEED = {"early": 1, "late": 4}
FAILING_SEED = 3  # fails even without a mutant


def run(options: Options) -> Outcome:
    """Fake a run, in which each mutant is caught from its `_FIRST_CATCHING_SEED` seed onwards."""
    if options.mutant == "raises":
        raise RuntimeError("a bug of the simulation")
    outcome = Outcome(options=options, counts=Counts(), at_s=12.34)
    if options.seed == FAILING_SEED or options.seed >= _FIRST_CATCHING_SEED.get(options.mutant, 100):
        outcome.rule = "log matching"
    return outcome


@pytest.mark.parametrize("jobs", [1, 2])
def test_mutant_is_tried_until_a_seed_catches_it(jobs: int) -> None:
    finished: list[str] = []
    trials = [Trial(mutant) for mutant in (EARLY, LATE, NEVER, RAISES)]
    failed = run_trials(run, trials, 6, jobs, lambda trial: finished.append(trial.mutant.name))
    caught = {trial.mutant.name: trial.caught.options.seed if trial.caught else None for trial in trials}
    assert caught == {"early": 1, "late": 4, "never": None, "raises": None}
    assert sorted(finished) == ["early", "late", "never", "raises"]
    assert [outcome.rule for outcome in trials[3].inconclusive] == [RUN_RAISED] * 6
    assert [outcome.options.seed for outcome in trials[1].inconclusive] == [FAILING_SEED]
    assert len(trials[1].tried) <= 4 + jobs, "no new runs should start once the mutant is caught"
    assert [(outcome.options.seed, outcome.options.mutant) for outcome in failed] == [(FAILING_SEED, "")]


def test_stale_seed_is_not_replaced_when_search_is_disabled() -> None:
    """A seed that also fails without the mutant counts as stale."""
    trials = [Trial(EARLY, recorded=FAILING_SEED), Trial(LATE, recorded=2), Trial(NEVER)]
    run_trials(run, trials, 0, 1, lambda _trial: None)
    assert [(trial.tried, trial.caught) for trial in trials] == [([FAILING_SEED], None), ([2], None), ([], None)]
