"""`make verify` records every run, and neither a partial run nor another checkout hides a failure."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench.rig.environment import ROOT
from tests.campaigns.verify import NOT_RUN, history, page
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.history import RECORDED, Result, Run, git
from tests.campaigns.verify.runner import Overrides, verify
from tests.repository.commits import commit
from tests.support.skips import needs_git

pytestmark = needs_git

FLAKY = Campaign("flaky", "echo seed {seed}, size {size}; test -e .verify/fixed", 1, 10, "things")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    git(tmp_path, "init", "-q")
    (tmp_path / ".gitignore").write_text((ROOT / ".gitignore").read_text())
    (tmp_path / page.PAGE).parent.mkdir()
    (tmp_path / page.PAGE).touch()
    (tmp_path / RECORDED).parent.mkdir(parents=True)
    commit(tmp_path)
    return tmp_path


def add_run(root: Path, result: Result, *, day: int) -> Run:
    """Add a full run to the checkout's history, with the day as its seed, and return it."""
    run = Run(
        campaign=FLAKY.name,
        commit=f"commit{day}",
        is_modified=False,
        date=datetime(2020, 1, day, tzinfo=UTC),
        seed=day,
        size=None,
        options="",
        is_full=True,
        result=result,
        log="",
    )
    (root / history.STATE_DIR).mkdir(exist_ok=True)
    history.append(root, run)
    return run


def latest_result(root: Path) -> list[str]:
    """Return the cells of the campaign's only row."""
    (row,) = re.findall(r"^\| `flaky` \| (.*) \|$", page.render(root, [FLAKY]), re.M)
    return row.split(" | ")


def test_full_pass_replaces_failure(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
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
    result, tested_commit, _, _, seed, _ = latest_result(root)
    assert (result, tested_commit, seed) == ("passed", head, str(success.seed))


def test_partial_or_skipped_run_does_not_replace_failure(root: Path) -> None:
    (root / "uncommitted").touch()
    verify(root, [FLAKY], Overrides(seed=7))
    (root / ".verify/fixed").touch()
    assert verify(root, [FLAKY], Overrides(size=1)) == verify(root, [FLAKY], Overrides(options="# fewer faults")) == 0
    assert verify(root, [FLAKY._replace(needs=("no-such-program",))], Overrides()) == NOT_RUN
    result, tested_commit, _, _, seed, _ = latest_result(root)
    assert (result, seed) == ("**failed**: exit code 1", "7")
    assert tested_commit.endswith(" (modified)")


def test_another_checkout_keeps_the_latest_result(root: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    add_run(root, "passed", day=2)
    failure = add_run(root, "failed", day=3)
    page.write(root, [FLAKY])
    commit(root)

    clone = tmp_path_factory.mktemp("clone")
    git(root, "clone", "-q", ".", str(clone))
    page.write(clone, [FLAKY])
    assert git(clone, "status", "--porcelain") == ""
    assert history.read(clone) == [failure]
    assert latest_result(clone) == ["**failed**", "commit3", "2020-01-03 00:00", "", "3", "0:00"]

    add_run(clone, "passed", day=4)
    assert latest_result(clone) == ["passed", "commit4", "2020-01-04 00:00", "", "4", "0:00"]


def test_run_that_was_recorded_while_running_gets_its_result(root: Path) -> None:
    run = add_run(root, "unfinished", day=2)
    page.write(root, [FLAKY])
    history.append(root, replace(run, result="failed"))
    assert latest_result(root)[0] == "**failed**"


def test_recording_omits_options_and_does_not_mark_runs_as_modified(root: Path) -> None:
    verify(root, [FLAKY], Overrides(options="# /home/private"))
    page.write(root, [FLAKY])
    assert "private" not in (root / RECORDED).read_text() + (root / page.PAGE).read_text()

    verify(root, [FLAKY], Overrides())
    assert not history.read(root)[-1].is_modified
