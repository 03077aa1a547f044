"""Tests the search for the mutants' seeds, and the table that is written."""

from __future__ import annotations

import pytest

from tests.campaigns.simulation.faults.mutants import MUTANTS, Mutant
from tests.campaigns.simulation.report.mutation_table import (
    BEGIN,
    END,
    Trial,
    recorded_seeds,
    row_of,
    try_all,
    write_table,
)
from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome
from tests.campaigns.simulation.report.pool import RAISED

EARLY, LATE, NEVER, RAISES = (
    Mutant(name, "G1a", "Breaks it.", lambda _patches: None) for name in ("early", "late", "never", "raises")
)
_CAUGHT_AT = {"early": 1, "late": 4}
UNSOUND = 3  # a seed at which the unchanged product fails


def run(options: Options) -> Outcome:
    """Run one seed. Each mutant is caught from its own seed on. One mutant raises inside the simulation, and
    one seed fails for all."""
    if options.mutant == "raises":
        raise RuntimeError("a bug of the simulation")
    outcome = Outcome(options=options, counts=Counts(), at_s=12.34)
    if options.seed == UNSOUND or options.seed >= _CAUGHT_AT.get(options.mutant, 100):
        outcome.rule = "log matching"
    return outcome


@pytest.mark.parametrize("jobs", [1, 2])
def test_a_mutant_is_tried_until_a_seed_catches_it(jobs: int) -> None:
    over: list[str] = []
    trials = [Trial(mutant) for mutant in (EARLY, LATE, NEVER, RAISES)]
    failed = try_all(run, trials, 6, jobs, lambda trial: over.append(trial.mutant.name))
    caught = {trial.mutant.name: trial.caught.options.seed if trial.caught else None for trial in trials}
    assert caught == {"early": 1, "late": 4, "never": None, "raises": None}
    assert sorted(over) == ["early", "late", "never", "raises"]
    assert [outcome.rule for outcome in trials[3].odd] == [RAISED] * 6
    assert [outcome.options.seed for outcome in trials[1].odd] == [UNSOUND]
    assert len(trials[1].tried) <= 4 + jobs, "after a catch, only the runs that had begun are completed"
    assert [(outcome.options.seed, outcome.options.mutant) for outcome in failed] == [(UNSOUND, "")]


@pytest.mark.parametrize("jobs", [1, 2])
def test_the_recorded_seed_is_replayed_and_only_a_stale_one_leads_to_a_search(jobs: int) -> None:
    fresh, stale = Trial(EARLY, recorded=9), Trial(LATE, recorded=2)
    try_all(run, [fresh, stale], 6, jobs, lambda _trial: None)
    assert (fresh.tried, fresh.is_stale) == ([9], False)
    assert (stale.tried[:4], stale.is_stale) == ([2, 1, 3, 4], True)
    assert "| 4 | 5 |" in row_of(stale, 6)


def test_without_a_search_a_stale_seed_catches_nothing() -> None:
    """A seed at which the unchanged product fails is also stale."""
    trials = [Trial(EARLY, recorded=UNSOUND), Trial(LATE, recorded=2), Trial(NEVER)]
    try_all(run, trials, 0, 1, lambda _trial: None)
    assert [(trial.tried, trial.caught) for trial in trials] == [([UNSOUND], None), ([2], None), ([], None)]


def test_the_lowest_seed_counts_even_if_a_higher_one_ends_first() -> None:
    trial = Trial(LATE)
    first, second = trial.next_options(200), trial.next_options(200)
    assert [(options.seed, options.nodes) for options in (first, second)] == [(1, 3), (2, 5)]
    trial.note(Outcome(options=second, counts=Counts(), rule="one vote"), True)
    assert not trial.is_over(200), "a run with a lower seed has not ended"
    trial.note(Outcome(options=first, counts=Counts(), rule="log matching"), True)
    assert trial.is_over(200)
    assert trial.caught is not None
    assert trial.caught.rule == "log matching"


def test_the_page_has_a_row_for_each_mutant_in_the_order_of_the_rules() -> None:
    page = f"# Testing\n\n{BEGIN}\nold\n{END}\n\nmore\n"
    names = ["no_leader_stickiness", "acknowledgements_of_other_terms"]
    trials = [Trial(MUTANTS[name]) for name in names]
    trials[0].caught = Outcome(options=Options(seed=7, nodes=5), counts=Counts(), rule="one vote", at_s=12.34)
    written = write_table(page, trials, 200)
    assert recorded_seeds(written) == {"no_leader_stickiness": 7}
    rows = [line for line in written.splitlines() if line.startswith("| G")]
    assert [row.split("|")[1].strip() for row in rows] == ["G1a", "G5d"]
    assert rows[1].endswith("| 7 | 5 | one vote | 12.3 |")
    assert "**not within 200**" in rows[0]
    assert written.startswith("# Testing\n")
    assert written.endswith("\n\nmore\n")
    assert "old" not in written

    again = write_table(written, [Trial(MUTANTS["no_pre_vote"])], 200)
    rows = [line for line in again.splitlines() if line.startswith("| G")]
    assert [row.split("|")[1].strip() for row in rows] == ["G1a", "G5c", "G5d"], "others stay"


def test_a_page_without_marks_for_the_table_is_refused() -> None:
    with pytest.raises(ValueError, match="no marks"):
        write_table("# Testing\n", [], 200)


def test_a_row_says_how_the_mutant_was_caught() -> None:
    assert row_of(Trial(NEVER), 6) == "| G1a | `never` | Breaks it. | **not within 6** | | | |\n"
