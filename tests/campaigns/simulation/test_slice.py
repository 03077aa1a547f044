"""A one-seed campaign that runs in every `make test`.

The slow tests check determinism, and add seeds until every fault and statistic has occurred. `make sim SEEDS=1000` runs
a full campaign.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from tests.campaigns.simulation.faults.nemesis import FAULTS, KINDS_MIN
from tests.campaigns.simulation.report.campaign import nodes_of
from tests.campaigns.simulation.report.outcome import Options
from tests.campaigns.simulation.report.terminal import ROWS
from tests.support.length import length

ROOT = Path(__file__).parents[3]
RUNS = [Options(seed=seed, nodes=nodes_of(seed)) for seed in range(1, 1 + length(short=1, long=24))]
# Extra seeds are run in pairs, up to this one, until everything has occurred.
SEED_MAX = 40
FURTHER_S = length(short=30.0, long=60.0)  # virtual seconds

_CAMPAIGN = """
import os, sys
import msgspec
from tests.campaigns.simulation.report.campaign import campaign
from tests.campaigns.simulation.report.outcome import Options
from tests.campaigns.simulation.cluster.world import run

todo = msgspec.json.decode(sys.stdin.buffer.read(), type=list[Options])
sys.stdout.buffer.write(campaign(run, todo, len(os.sched_getaffinity(0))).to_json())
"""
_ONE_AFTER_THE_OTHER = """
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


def start(script: str, todo: list[Options]) -> subprocess.Popen[bytes]:
    """Start a process with a fixed hash seed, which can only be set when Python starts."""
    process = subprocess.Popen(
        [sys.executable, "-c", script],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert process.stdin is not None
    process.stdin.write(msgspec.json.encode(todo))
    process.stdin.close()
    process.stdin = None
    return process


def result_of(process: subprocess.Popen[bytes]) -> dict[str, Any]:
    with process:
        try:
            out, _ = process.communicate()
        finally:
            process.kill()
    assert process.returncode == 0
    result: dict[str, Any] = msgspec.json.decode(out)
    return result


def missing_in(reports: list[dict[str, Any]]) -> tuple[list[str], list[str]]:
    """Return the faults, and the other statistics, whose count is still zero."""
    totals = [report["total"] for report in reports]
    faults = [kind for kind in FAULTS if not any(total["faults"].get(kind) for total in totals)]
    return faults, [called for name, called in ROWS if not any(total[name] for total in totals)]


def violations_in(reports: list[dict[str, Any]]) -> str:
    return "\n\n".join(
        f"{found['rule']}: {found['options']}\n{found['violation']}\n{found['story']}"
        for report in reports
        for found in report["violations"]
    )


@pytest.fixture(scope="module")
def report() -> dict[str, Any]:
    return result_of(start(_CAMPAIGN, RUNS))


@pytest.fixture
def reports(report: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the report for `RUNS`, plus reports of extra runs that focus on the missing faults."""
    found = [report]
    for first in range(len(RUNS) + 1, SEED_MAX, 2):
        faults, others = missing_in(found)
        if found[-1]["violations"] or not (faults or others):
            break
        more = []
        for seed in (first, first + 1):
            # A run enables at least KINDS_MIN faults, so offering only that many forces it to enable them all.
            filling = Random(seed).sample(list(FAULTS), KINDS_MIN)
            kept = list(dict.fromkeys([*faults, *filling]))[: max(len(faults), KINDS_MIN)] if faults else FAULTS
            without = tuple(kind for kind in FAULTS if kind not in kept)
            more.append(Options(seed=seed, nodes=nodes_of(seed), duration_s=FURTHER_S, without=without))
        print(f"running seeds {first} and {first + 1} to cover {faults + others}")
        found.append(result_of(start(_CAMPAIGN, more)))
    return found


def test_nothing_is_violated(report: dict[str, Any]) -> None:
    assert not (told := violations_in([report])), told
    assert report["total"]["runs"] == len(RUNS)
    each = {floor["what"]: floor for floor in report["floors"] if "each seed" in floor["what"]}
    assert len(each) == 3
    assert all(floor["value"] >= floor["least"] for floor in each.values()), each


@pytest.mark.slow
def test_everything_that_a_campaign_counts_happened(reports: list[dict[str, Any]]) -> None:
    assert not (told := violations_in(reports)), told
    assert missing_in(reports) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    "one",
    [Options(seed=2, nodes=5, duration_s=length(short=12.0, long=25.0)), Options(seed=3, nodes=3, duration_s=12.0)],
)
def test_a_seed_decides_everything(one: Options) -> None:
    """The outcome is the same even if the process has run another seed first. Seed 3 includes Redis clients."""
    warm_up = Options(seed=1, nodes=3, duration_s=5.0)
    alone, after_others = start(_ONE_AFTER_THE_OTHER, [one]), start(_ONE_AFTER_THE_OTHER, [warm_up, one])
    first, second = result_of(alone), result_of(after_others)
    assert first["counts"]["faults"]
    assert first == second
