from __future__ import annotations

import subprocess

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from bench.rig.process import python
from tests.campaigns.damage.cases import Case

CASES = {
    7: "deletion of log on 1 of 3",
    285: "truncation of manifest on 1 of 3",
    26: "random-flip of table on 1 of 1",
    391: "header-flip of manifest on 1 of 1",
    141: "read-errors of table on 1 of 1",
}


def test_each_fault_is_handled_without_further_harm() -> None:
    for seed, description in CASES.items():
        assert description in str(Case.from_seed(seed)), "the combinations have changed: choose new seeds"
    command = python("tests.campaigns.damage", *map(str, CASES), f"--patience={PATIENCE_S}")
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{len(CASES)} cases in" in result.stdout
