"""`make check` runs every edited test file first, regardless of its time budget."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bench.rig.environment import ROOT
from tests.campaigns.verify.history import git
from tests.repository.commits import commit
from tests.support.skips import needs_git

pytestmark = needs_git

# `tests/conftest.py` lists this file name as slow.
AFFECTED_FILE = "tests/test_demo.py"
# Tests in this directory are selected only if they were edited.
EDITED_FILE = "tests/cluster/test_edited.py"
SLOW_MARKER = "import pytest\n@pytest.mark.slow\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "is_committed", "expected"),
    [
        (
            [],
            False,
            [
                f"FAILED {EDITED_FILE}::test_broken",
                f"PASSED {EDITED_FILE}::test_good",
                f"PASSED {AFFECTED_FILE}::test_near",
            ],
        ),
        (["--seconds", "0"], False, [f"FAILED {EDITED_FILE}::test_broken", f"PASSED {EDITED_FILE}::test_good"]),
        (["--modules", "0"], True, [f"FAILED {EDITED_FILE}::test_broken", f"PASSED {EDITED_FILE}::test_good"]),
    ],
    ids=["default", "no time", "no modules, and committed"],
)
def test_broken_test_file_fails_the_check(
    tmp_path: Path, options: list[str], is_committed: bool, expected: list[str]
) -> None:
    for name in ("tests/support", "bench/rig"):
        shutil.copytree(ROOT / name, tmp_path / name)
    shutil.copy(ROOT / "bench/__init__.py", tmp_path / "bench")
    for name in (".gitignore", "pyproject.toml", "tests/__init__.py", "tests/affected.py", "tests/conftest.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in (EDITED_FILE, "tests/repository/test_layers.py"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).touch()
    (tmp_path / EDITED_FILE).write_text("def test_good(): pass\n")
    (tmp_path / AFFECTED_FILE).write_text(
        f"import tests.helper\ndef test_near(): pass\n{SLOW_MARKER}def test_slow(): pass\n"
    )
    git(tmp_path, "init", "-q")
    commit(tmp_path)

    (tmp_path / "tests/helper.py").touch()
    (tmp_path / EDITED_FILE).write_text(f"{SLOW_MARKER}def test_broken(): assert False\ndef test_good(): pass\n")
    if is_committed:
        commit(tmp_path)
        (tmp_path / "notes.txt").touch()
    command = ["env", "PYTEST_ADDOPTS=-vv", sys.executable, "-m", "tests.affected", *options]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    outcomes = re.findall(r"^(\S+::\w+)\S* (PASSED|FAILED)", result.stdout, re.MULTILINE)
    assert [f"{outcome} {test}" for test, outcome in outcomes] == expected, result.stdout + result.stderr
    assert result.returncode == 1
