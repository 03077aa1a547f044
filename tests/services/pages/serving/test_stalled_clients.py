"""Runs `stalled_clients.py` in a network namespace, behind the shipped proxies and firewall rule."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.rig.environment import ROOT
from tests.support.namespaces import isolated_shell, run


@pytest.mark.slow
@pytest.mark.parametrize("selection", ["caddy", "nginx", "firewall"])
def test_stalled_clients_cannot_stop_sales(selection: str, tmp_path: Path) -> None:
    command = (
        f"python -m pytest tests/services/pages/serving/stalled_clients.py -k {selection} --basetemp '{tmp_path}/tests'"
    )
    with isolated_shell(tmp_path, "caddy", "nginx", "nft") as shell:
        output = run(shell, f"cd '{ROOT}' && {command}; echo exit code $?", tmp_path / "output")
    assert output.endswith("exit code 0\n"), output
