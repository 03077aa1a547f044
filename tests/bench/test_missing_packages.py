"""Tests for `python -m bench` without the packages that only `make test` installs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.rig.environment import working_directory

pytestmark = pytest.mark.slow

_WITHOUT_PACKAGES = """
import runpy, sys
sys.modules.update(dict.fromkeys(["asyncpg", "fastapi", "matplotlib", "pytest", "pytest_benchmark"]))
runpy.run_module("bench", run_name="__main__")
"""
_ADVICE = "make .venv/installed-to-test"


@pytest.mark.parametrize(
    ("arguments", "code", "text"), [("core --help", 0, "--peers"), ("micro", 2, _ADVICE), ("rough", 2, _ADVICE)]
)
def test_command_starts_or_says_what_to_install(arguments: str, code: int, text: str) -> None:
    command = [sys.executable, "-c", _WITHOUT_PACKAGES, *arguments.split()]
    result = subprocess.run(command, cwd=working_directory(), capture_output=True, text=True)
    assert result.returncode == code, result.stderr
    assert text in result.stdout


def test_report_names_everything_missing_before_it_starts(tmp_path: Path) -> None:
    earlier_results = tmp_path / "core.json"
    earlier_results.touch()
    command = [sys.executable, "-c", _WITHOUT_PACKAGES, "report", f"--out={tmp_path}"]
    directory = working_directory()
    result = subprocess.run(command, cwd=directory, env=os.environ | {"PATH": ""}, capture_output=True, text=True)
    assert result.returncode == 2, result.stderr
    for name in ("caddy", "etcdctl", "redis-server", "asyncpg", "matplotlib", "make bench-deps"):
        assert name in result.stdout
    assert earlier_results.exists()
