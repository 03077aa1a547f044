"""A short run of the search, with smaller requests and generous time limits in case the machine is busy."""

from __future__ import annotations

import subprocess
import sys
from typing import get_args

import pytest

from bench.rig.environment import ROOT
from kvstore.protocol import model
from kvstore.redis.internal.listings import LISTED
from kvstore.redis.run import COMMANDS
from tests.campaigns.costs import inputs


def test_every_command_and_request_type_has_inputs() -> None:
    assert set(inputs.SYNTAX) == {name.decode() for name in (*COMMANDS, LISTED)}
    kinds = {*get_args(model.Mutation), *get_args(model.Read)} - {model.Report}  # takes no input and reads no records
    assert set(inputs.NATIVE) == {kind.__name__ for kind in kinds} | {"IndexedWrite"}


@pytest.mark.slow
def test_sample_of_hostile_inputs_stays_within_limits() -> None:
    names = ["SINTERCARD", "ZINTER", "PFADD", "SORT", "KEYS", "LCS", "GEOSEARCH", "XREAD", *inputs.NATIVE]
    command = [sys.executable, "-m", "tests.campaigns.costs", *names, "--minutes=0", "--scale=0.05", "--slack=10"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"The worst of {len(names)} inputs" in result.stdout
