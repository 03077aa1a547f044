"""Tests for `python -m bench` without the packages that only `make test` installs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.environment import working_directory

pytestmark = pytest.mark.slow

_WITHOUT_PACKAGES = """
import runpy, sys
sys.modules.update(dict.fromkeys(["asyncpg", "fastapi", "matplotlib", "pytest", "pytest_benchmark"]))
runpy.run_module("bench", run_name="__main__")
"""
_ADVICE = "make .venv/installed-to-test"


@pytest.mark.parametrize(
    ("arguments", "code", "text"), [("core --help", 0, "--peers"), ("micro", 2, _ADVICE), ("report", 2, _ADVICE)]
)
def test_command_starts_or_says_what_to_install(arguments: str, code: int, text: str) -> None:
    command = [sys.executable, "-c", _WITHOUT_PACKAGES, *arguments.split()]
    result = subprocess.run(command, cwd=working_directory(), capture_output=True, text=True)
    assert result.returncode == code, result.stderr
    assert text in result.stdout
