"""The two tiers together contain every test exactly once, and do not time the micro-benchmarks."""

from __future__ import annotations

import os
import subprocess

import pytest

from bench.rig.environment import ROOT
from bench.rig.process import python

# An integration directory, and a file with both marked and unmarked tests.
PATHS = ("tests/repository/test_make.py", "tests/kvstore/raft/log/test_sync.py")


def collect(*options: str) -> list[str]:
    command = python("pytest", "--collect-only", "-q", *options, *PATHS)
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return [line for line in output.splitlines() if "::" in line]


def test_tiers_partition_the_tests() -> None:
    quick = collect("--tier", "quick")
    integration = collect("--tier", "integration")
    assert sorted(quick + integration) == sorted(collect())
    assert {test.partition("::")[0] for test in quick} == {PATHS[1]}
    assert {test.partition("::")[0] for test in integration} == set(PATHS)


@pytest.mark.slow
@pytest.mark.parametrize(("arguments", "is_timed"), [("bench", True), ("--benchmark-only", True), ("", False)])
def test_micro_benchmarks_are_timed_only_on_request(arguments: str, is_timed: bool) -> None:
    options = ("-k", "test_decode_put", "--benchmark-max-time=0.01", "--ignore-glob=tests/*")
    command = python("pytest", *options, *arguments.split())
    # pytest-benchmark disables timing if it detects an xdist worker.
    environment = os.environ | {"PYTEST_XDIST_WORKER": ""}
    output = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True).stdout
    assert "1 passed" in output
    assert ("Median" in output) == is_timed
