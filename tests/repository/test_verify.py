"""`make verify` records every run, and no later run hides a failure."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.campaigns.verify import NOT_RUN, history, page
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.history import git
from tests.campaigns.verify.runner import Overrides, verify
from tests.repository.commits import commit
from tests.support.imports import ROOT
from tests.support.skips import needs_git

pytestmark = needs_git

FLAKY = Campaign("flaky", "echo seed {seed}, size {size}; test -e .verify/fixed", 1, 10, "things")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    git(tmp_path, "init", "-q")
    (tmp_path / ".gitignore").write_text((ROOT / ".gitignore").read_text())
    commit(tmp_path)
    return tmp_path


def report_rows(root: Path) -> list[list[str]]:
    """Return the cells of the latest result, followed by those of each failure."""
    return [row.split(" | ") for row in re.findall(r"^\| `flaky` \| (.*) \|$", page.render(root, [FLAKY]), re.M)]


def test_report_shows_failure_and_later_pass(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert verify(root, [FLAKY], Overrides()) == 1
    (root / ".verify/fixed").touch()
    assert verify(root, [FLAKY], Overrides()) == 0
    assert git(root, "status", "--porcelain") == ""

    failure, success = history.read(root)
    assert failure.seed != success.seed
    assert f"seed {failure.seed}, size 10\n" in (root / failure.log).read_text()
    replay = f"make verify NAME={FLAKY.name} SIZE=10 SEED={failure.seed}"
    head = git(root, "rev-parse", "--short=8", "HEAD")
    assert replay in capsys.readouterr().out
    assert [(row[0], row[1], row[4], row[-1]) for row in report_rows(root)] == [
        ("passed", head, str(success.seed), "**1** of 2"),
        ("**failed**: exit code 1", head, str(failure.seed), f"`{replay}`"),
        ("passed", head, str(success.seed), f"`{success.replay}`"),
    ]


def test_partial_or_skipped_run_does_not_replace_failure(root: Path) -> None:
    (root / "uncommitted").touch()
    verify(root, [FLAKY], Overrides(seed=7))
    (root / ".verify/fixed").touch()
    assert verify(root, [FLAKY], Overrides(size=1)) == verify(root, [FLAKY], Overrides(options="# fewer faults")) == 0
    assert verify(root, [FLAKY._replace(needs=("no-such-program",))], Overrides()) == NOT_RUN
    result, tested_commit, _, _, seed, _, failed_runs = report_rows(root)[0]
    assert (result, seed, failed_runs) == ("**failed**: exit code 1", "7", "**1** of 3")
    assert tested_commit.endswith(" (modified)")
    assert [row[0] for row in report_rows(root)[1:]] == ["**failed**: exit code 1", "passed (partial run)"]
