"""A one-seed campaign that runs in every `make test-integration`.

The slow tests check determinism, and add seeds until every fault and statistic has occurred. `make sim SEEDS=1000` runs
a full campaign.
"""

from __future__ import annotations

from functools import cache
from random import Random
from typing import Any

import pytest

from tests.campaigns.simulation.faults.aims import AIMS, options_for_aim
from tests.campaigns.simulation.faults.nemesis import FAULTS, KINDS_MIN
from tests.campaigns.simulation.report.outcome import Options
from tests.campaigns.simulation.report.terminal import ROWS
from tests.campaigns.simulation.subprocesses import CAMPAIGN_SCRIPT, format_violations, read_result, start
from tests.support.length import length

SEEDS = range(1, 1 + length(short=1, long=24))
# Each batch is a test of its own, because all seeds together can exceed a test's time limit on shared cores.
BATCH_SIZE = 4
BATCHES = [SEEDS[index : index + BATCH_SIZE] for index in range(0, len(SEEDS), BATCH_SIZE)]
# Extra seeds are run in pairs, up to this one, until everything has occurred.
SEED_MAX = 40
EXTRA_RUN_DURATION_S = length(short=30.0, long=60.0)  # virtual seconds

_SEQUENTIAL_SCRIPT = """
import gc, sys
gc.set_threshold(50_000, 20, 50)  # as in a campaign
import msgspec
from tests.campaigns.simulation.report.outcome import Options
from tests.campaigns.simulation.cluster.world import run

for options in msgspec.json.decode(sys.stdin.buffer.read(), type=list[Options]):
    outcome = run(options)
outcome.real_s = outcome.cpu_s = 0.0
sys.stdout.buffer.write(msgspec.json.encode(outcome))
"""


def find_missing(reports: list[dict[str, Any]]) -> tuple[list[str], list[str]]:
    """Return the faults, and the other statistics, whose count is still zero."""
    totals = [report["total"] for report in reports]
    faults = [kind for kind in FAULTS if not any(total["faults"].get(kind) for total in totals)]
    return faults, [label for name, label in ROWS if not any(total[name] for total in totals)]


@cache
def run_batch(seeds: range) -> dict[str, Any]:
    runs = [options_for_aim("", seed) for seed in seeds]
    return read_result(start(CAMPAIGN_SCRIPT, runs))


@pytest.fixture
def reports() -> list[dict[str, Any]]:
    """Return the reports for `SEEDS`, plus reports of extra runs that focus on the missing faults."""
    all_reports = [run_batch(seeds) for seeds in BATCHES]
    for first in range(len(SEEDS) + 1, SEED_MAX, 2):
        faults, others = find_missing(all_reports)
        if format_violations(all_reports) or not (faults or others):
            break
        extra_runs = []
        for seed in (first, first + 1):
            # A run enables at least KINDS_MIN faults, so offering only that many forces it to enable them all.
            padding = Random(seed).sample(list(FAULTS), KINDS_MIN)
            enabled = list(dict.fromkeys([*faults, *padding]))[: max(len(faults), KINDS_MIN)] if faults else FAULTS
            without = tuple(kind for kind in FAULTS if kind not in enabled)
            extra_runs.append(
                Options(seed=seed, nodes=AIMS[""].nodes_for(seed), duration_s=EXTRA_RUN_DURATION_S, without=without)
            )
        print(f"running seeds {first} and {first + 1} to cover {faults + others}")
        all_reports.append(read_result(start(CAMPAIGN_SCRIPT, extra_runs)))
    return all_reports


@pytest.mark.parametrize("seeds", BATCHES, ids=lambda seeds: f"seeds {seeds[0]} to {seeds[-1]}")
def test_campaign_finds_no_violation(seeds: range) -> None:
    report = run_batch(seeds)
    assert not (violations := format_violations([report])), violations
    assert report["total"]["runs"] == len(seeds)
    seed_floors = {floor["what"]: floor for floor in report["floors"] if "per seed" in floor["what"]}
    assert len(seed_floors) == 3
    assert all(floor["value"] >= floor["least"] for floor in seed_floors.values()), seed_floors


def test_indexes_survive_faults() -> None:
    """The first seeds of a campaign have no indexes."""
    report = read_result(start(CAMPAIGN_SCRIPT, [options_for_aim("indexes", 1)]))
    assert not (violations := format_violations([report])), violations
    assert report["total"]["crashes"]


@pytest.mark.slow
def test_every_fault_and_statistic_occurs(reports: list[dict[str, Any]]) -> None:
    assert not (violations := format_violations(reports)), violations
    assert find_missing(reports) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [Options(seed=2, nodes=5, duration_s=length(short=12.0, long=25.0)), Options(seed=3, nodes=3, duration_s=25.0)],
)
def test_same_seed_gives_same_outcome(options: Options) -> None:
    """The outcome is the same even if the process has run another seed first. Seed 3 includes Redis clients."""
    warm_up = Options(seed=1, nodes=3, duration_s=5.0)
    alone = start(_SEQUENTIAL_SCRIPT, [options])
    after_others = start(_SEQUENTIAL_SCRIPT, [warm_up, options])
    first = read_result(alone)
    second = read_result(after_others)
    assert first["counts"]["faults"]
    assert first == second
