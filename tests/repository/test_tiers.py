"""The two tiers together contain every test exactly once."""

from __future__ import annotations

import subprocess

from tests.support.imports import ROOT
from tests.support.rig.process import python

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
