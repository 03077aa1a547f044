"""`--fail-on-skip` fails a run that skips a test unexpectedly."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from bench.rig.process import python

SKIPPED_TEST = "def test_skipped(): pytest.skip()"


@pytest.mark.parametrize(
    ("source", "options", "exit_code"),
    [
        (SKIPPED_TEST, "", 0),
        (SKIPPED_TEST, "--fail-on-skip", 1),
        ("pytest.importorskip('missing')", "--fail-on-skip", 1),
        (f"@pytest.mark.may_skip\n{SKIPPED_TEST}", "--fail-on-skip", 0),
    ],
    ids=["default", "test", "module", "expected"],
)
def test_exit_code_after_a_skip(tmp_path: Path, source: str, options: str, exit_code: int) -> None:
    (tmp_path / "test_passing.py").write_text("def test_passing(): pass")
    (tmp_path / "test_skipped.py").write_text(f"import pytest\n{source}")
    environment = os.environ | {"PYTEST_ADDOPTS": options, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = python("pytest", "-p", "tests.support.skips")
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert (result.returncode, result.stdout.count("unexpected skip")) == (exit_code, exit_code), result.stdout
