"""Tests that a simulation campaign reports violations, crashed runs and insufficient coverage."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Client, StartupError, Unavailable
from kvstore.server.node import ServerNode
from tests.campaigns.simulation import __main__ as command
from tests.campaigns.simulation.checks import alarms, conduct, progress
from tests.campaigns.simulation.checks.rules import RULES
from tests.campaigns.simulation.cluster.world import World, run
from tests.campaigns.simulation.faults.aims import AIMS, options_for_aim
from tests.campaigns.simulation.faults.nemesis import FAULTS
from tests.campaigns.simulation.report.campaign import LIFECYCLE_PERCENT_MIN, Summary, campaign
from tests.campaigns.simulation.report.outcome import Counts, Options, Outcome
from tests.campaigns.simulation.report.pool import RUN_RAISED, WORKER_DIED, WORKER_HUNG, run_in_pool

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def passing_run(options: Options) -> Outcome:
    """Return an outcome that just meets every floor."""
    counts = Counts(
        runs=1,
        virtual_s=60.0,
        faulty_s=60.0,
        led_s=36.0,
        elections=5,
        crashes=3,
        snapshot_installs=1,
        membership_changes=1,
        client_operations=500,
        acknowledged=450,
        faults=Counter(kill=3, partition=2, delay=1, reset=1),
    )
    if AIMS[""].has_lifecycle(options.seed):
        counts.lifecycles = counts.shrinks_to_one = counts.old_configurations = counts.reused_names = 1
    return Outcome(options=options, counts=counts, real_s=3.0)


def with_seed(seed: int, special_run: Callable[[Options], Outcome]) -> Callable[[Options], Outcome]:
    return lambda options: special_run(options) if options.seed == seed else passing_run(options)


def violating_run(options: Options) -> Outcome:
    outcome = passing_run(options)
    outcome.rule = "election safety"
    outcome.violation = "n1 and n2 lead in term 4"
    outcome.at_s = 12.5
    return outcome


def build_runs(seeds: int, **overrides: object) -> list[Options]:
    defaults = [options_for_aim("", seed) for seed in range(1, seeds + 1)]
    return [msgspec.structs.replace(options, **overrides) for options in defaults]


def test_campaign_without_violations_exits_with_0() -> None:
    summary = campaign(passing_run, build_runs(8), 2)
    assert (summary.runs, summary.exit_code, summary.violations) == (8, 0, [])


def test_violation_prints_replay_command_and_exits_with_1(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr(command, "_load_runner", lambda: with_seed(7, violating_run))
    report = tmp_path / "report.json"
    assert command.main(["--seeds", "12", "--json", str(report)]) == 1
    output = capsys.readouterr().out
    assert "seed 7, 3 nodes, at 12.50 virtual seconds: election safety" in output
    assert "n1 and n2 lead in term 4" in output
    assert "make sim SEED=7 NODES=3" in output
    assert "12 of 12 seeds" in output
    results = json.loads(report.read_bytes())
    assert [violation["options"]["seed"] for violation in results["violations"]] == [7]
    assert (results["total"]["runs"], results["exit_code"]) == (12, 1)


def killed_run(options: Options) -> Outcome:
    os.kill(os.getpid(), signal.SIGKILL)
    return passing_run(options)


def exiting_run(options: Options) -> Outcome:
    os._exit(3)


def raising_run(options: Options) -> Outcome:
    raise KeyError("the simulation has a bug")


@pytest.mark.parametrize(
    ("run", "rule", "message"),
    [
        (killed_run, WORKER_DIED, "while running seed 3, 4 nodes: killed by SIGKILL"),
        (exiting_run, WORKER_DIED, "while running seed 3, 4 nodes: exit code 3"),
        (raising_run, RUN_RAISED, "KeyError: 'the simulation has a bug'"),
    ],
)
def test_crashed_run_is_reported_with_its_seed(run: Callable[..., Outcome], rule: str, message: str) -> None:
    summary = campaign(with_seed(3, run), build_runs(6), 2)
    assert summary.runs == 6
    (crashed,) = summary.violations
    assert (crashed.options.seed, crashed.rule, crashed.violation) == (3, rule, message)
    assert summary.exit_code == 1


def hanging_run(options: Options) -> Outcome:
    while True:
        time.sleep(0.01)


@pytest.mark.integration
def test_hung_run_is_reported_with_its_stack() -> None:
    def timeout_for(options: Options) -> float:
        return 2.0 if options.seed == 2 else PATIENCE_S  # the worker must have time to reach `hanging_run`

    run = with_seed(2, hanging_run)
    with closing(run_in_pool(run, build_runs(4), 2, timeout_for=timeout_for)) as results:
        by_seed = {outcome.options.seed: outcome for outcome in results}
    assert [by_seed[seed].rule for seed in (1, 2, 3, 4)] == ["", WORKER_HUNG, "", ""]
    assert "hanging_run" in by_seed[2].story


def full_summary(**overrides: object) -> Summary:
    """Return the summary of a fake full campaign, with `overrides` applied to every run."""
    summary = Summary(seeds=1000)
    for options in build_runs(1000):
        outcome = passing_run(options)
        for name, value in overrides.items():
            setattr(outcome.counts if hasattr(outcome.counts, name) else outcome, name, value)
        summary.record(outcome)
    return summary


def test_full_campaign_that_meets_every_floor_passes() -> None:
    summary = full_summary()
    assert summary.is_full
    assert all(floor.is_met for floor in summary.floors())
    assert summary.exit_code == 0


@pytest.mark.parametrize(
    ("overrides", "label"),
    [
        ({"virtual_s": 59.9}, "virtual seconds per seed"),
        ({"client_operations": 499}, "client operations per seed"),
        ({"acknowledged": 449}, "percent of operations acknowledged"),
        ({"led_s": 35.9}, "percent of the fault phase with a leader"),
        ({"faults": Counter(kill=9, delay=9, reset=9, partition=0)}, "kinds of fault per seed"),
        ({"elections": 4}, "elections per 1,000 seeds"),
        ({"crashes": 2}, "crashes per 1,000 seeds"),
        ({"snapshot_installs": 0}, "snapshot installs per 1,000 seeds"),
        ({"membership_changes": 0}, "membership changes per 1,000 seeds"),
        ({"real_s": 6.1}, "cluster-seconds per core-second, 3 nodes"),
    ],
)
def test_full_campaign_that_misses_a_floor_fails(overrides: dict[str, object], label: str) -> None:
    summary = full_summary(**overrides)
    assert [floor.what for floor in summary.floors() if not floor.is_met] == [label]
    assert summary.exit_code == 1


@pytest.mark.parametrize("missing", ["", "lifecycles", *LIFECYCLE_PERCENT_MIN])
def test_campaign_of_200_seeds_fails_if_lifecycles_never_reach_a_situation(missing: str) -> None:
    summary = Summary(seeds=200)
    for options in build_runs(200):
        outcome = passing_run(options)
        if missing:
            setattr(outcome.counts, missing, 0)
        summary.record(outcome)
    assert summary.exit_code == (1 if missing else 0)


def test_one_seed_below_minimum_misses_the_floor() -> None:
    summary = full_summary()
    outcome = passing_run(Options(seed=77))
    outcome.counts.client_operations = 499
    summary.record(outcome)
    (missed,) = [floor for floor in summary.floors() if not floor.is_met]
    assert (missed.what, missed.seed) == ("client operations per seed", 77)


def test_docs_list_exactly_the_existing_faults() -> None:
    page = (ROOT / "docs/develop/simulation.md").read_text(encoding="utf-8")
    table = page.partition("| fault in the simulation |")[2].partition("\n\n")[0]
    documented = [name for row in table.splitlines()[2:] for name in re.findall(r"`([^`]+)`", row.split("|")[1])]
    assert sorted(documented) == sorted(FAULTS)


def test_docs_list_every_check() -> None:
    page = (ROOT / "docs/develop/simulation.md").read_text(encoding="utf-8")
    promises = page.partition("## What is promised")[2].partition("\n## ")[0]
    names = {*RULES, *conduct.RULES, *progress.RULES, *alarms.RULES}
    assert names - set(re.findall(r"(?<!\*)\*([^*|]+)\*(?!\*)", promises)) == set()


def test_documented_replay_prints_documented_report() -> None:
    """If this fails, a code change has altered what the seed does.

    Find another seed by replacing `--seed` with `--seeds 30 --fail-fast`, and paste its report into the page.
    """
    page = (ROOT / "docs/develop/testing.md").read_text(encoding="utf-8")
    section = page.partition("\n## How to replay a failure")[2].partition("\n## ")[0]
    documented = section.partition("```\nVIOLATION")[2].partition("```")[0].splitlines()[1:]
    (replay,) = (line for line in documented if line.startswith("replay it: "))
    arguments = shlex.split(replay.partition("tests.campaigns.simulation ")[2])
    # A separate process, because the hash seed must be set when Python starts.
    result = subprocess.run(
        [sys.executable, "-m", "tests.campaigns.simulation", *arguments], cwd=ROOT, capture_output=True, text=True
    )
    assert result.returncode == 1, result.stdout[-1000:]
    lines = {line.rstrip() for line in result.stdout.splitlines()}
    assert [line for line in documented if line.strip() and line not in lines] == []


def _raising(error: Exception) -> Callable[..., object]:
    async def call(*_arguments: object, **_options: object) -> None:
        raise error

    return call


@pytest.mark.parametrize(
    ("rule", "owner", "name", "replacement"),
    [
        ("liveness", World, "leader", lambda _world: None),
        ("leadership transfer", Client, "transfer_leader", _raising(Unavailable("Nobody answers", code="timeout"))),
        ("starts again", ServerNode, "start", _raising(StartupError("It is damaged", code="wal_damaged"))),
        ("no exception", ServerNode, "start", _raising(RuntimeError("a bug"))),
    ],
)
def test_each_run_level_rule_can_fail(
    rule: str, owner: type, name: str, replacement: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, replacement)
    # With two nodes, the final check always transfers leadership to the other one.
    without = tuple(kind for kind in FAULTS if kind != "clock jump")
    options = Options(seed=1, nodes=2, duration_s=1.0, without=without)
    assert run(options).rule == rule
