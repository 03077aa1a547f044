"""`make verify` records every run, and neither a later run nor another checkout hides a failure."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench.rig.environment import ROOT
from tests.campaigns.verify import NOT_RUN, history, page
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.failures import FAILURES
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
    (tmp_path / FAILURES).parent.mkdir(parents=True)
    start_release(tmp_path, day=1)
    commit(tmp_path)
    return tmp_path


def start_release(root: Path, *, day: int, entries: str = "") -> None:
    (root / FAILURES).write_text(f'previous_release = "1.0.0"\nreleased_at = 2020-01-{day:02}T00:00:00Z\n{entries}')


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
    latest, listed_failure = report_rows(root)
    assert (latest[0], latest[1], latest[4], latest[-1]) == ("passed", head, str(success.seed), "**1** of 2")
    assert listed_failure == ["1", "**unexplained**", "none", head, f"`{replay}`"]


def test_partial_or_skipped_run_does_not_replace_failure(root: Path) -> None:
    (root / "uncommitted").touch()
    verify(root, [FLAKY], Overrides(seed=7))
    (root / ".verify/fixed").touch()
    assert verify(root, [FLAKY], Overrides(size=1)) == verify(root, [FLAKY], Overrides(options="# fewer faults")) == 0
    assert verify(root, [FLAKY._replace(needs=("no-such-program",))], Overrides()) == NOT_RUN
    result, tested_commit, _, _, seed, _, failed_runs = report_rows(root)[0]
    assert (result, seed, failed_runs) == ("**failed**: exit code 1", "7", "**1** of 3")
    assert tested_commit.endswith(" (modified)")


def test_another_checkout_keeps_results_and_causes(root: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    add_run(root, "failed", day=2)
    add_run(root, "passed", day=3)
    page.write(root, [FLAKY])
    entries = (root / FAILURES).read_text()
    (root / FAILURES).write_text(entries.replace('cause = ""\nfix = ""', 'cause = "A race"\nfix = "commit3"'))
    page.write(root, [FLAKY])
    commit(root)

    clone = tmp_path_factory.mktemp("clone")
    git(root, "clone", "-q", ".", str(clone))
    page.write(clone, [FLAKY])
    assert git(clone, "status", "--porcelain") == ""
    assert report_rows(clone) == [
        ["passed", "commit3", "2020-01-03 00:00", "", "3", "0:00", "**1** of 2"],
        ["1", "A race", "commit3", "commit2", f"`make verify NAME={FLAKY.name} SEED=2`"],
    ]

    add_run(clone, "passed", day=4)
    assert report_rows(clone)[0] == ["passed", "commit4", "2020-01-04 00:00", "", "4", "0:00", "**1** of 3"]


def test_runs_with_one_cause_share_a_line(root: Path) -> None:
    labels = [add_run(root, "failed", day=2).label, add_run(root, "unfinished", day=3).label]
    add_run(root, "failed", day=4)
    start_release(root, day=1, entries=f'[[failures]]\nruns = {labels}\ncause = "a |\\nb"')
    latest, explained, unexplained = report_rows(root)
    assert latest[-1] == "**2** of 3 (1 unfinished)"
    assert explained[:4] == ["2", r"a \| b", "none", "commit2"]
    assert unexplained[:4] == ["1", "**unexplained**", "none", "commit4"]


def test_new_release_keeps_only_the_latest_result(root: Path) -> None:
    failure = add_run(root, "failed", day=2)
    success = add_run(root, "passed", day=3)
    start_release(root, day=4, entries=f'[[failures]]\nruns = ["{failure.label}"]')
    with pytest.raises(SystemExit, match="not a failed or unfinished run since release"):
        page.write(root, [FLAKY])

    start_release(root, day=4)
    page.write(root, [FLAKY])
    (root / history.HISTORY).unlink()
    assert history.read(root) == [success]
    assert report_rows(root) == [["passed", "commit3", "2020-01-03 00:00", "", "3", "0:00", "0 of 0"]]


def test_run_that_was_recorded_while_running_gets_its_result(root: Path) -> None:
    run = add_run(root, "unfinished", day=2)
    page.write(root, [FLAKY])
    history.append(root, replace(run, result="failed"))
    assert report_rows(root)[0][-1] == "**1** of 1"


def test_recording_omits_options_and_does_not_mark_runs_as_modified(root: Path) -> None:
    verify(root, [FLAKY], Overrides(options="# /home/private"))
    page.write(root, [FLAKY])
    assert "private" not in (root / RECORDED).read_text() + (root / page.PAGE).read_text()

    verify(root, [FLAKY], Overrides())
    assert not history.read(root)[-1].is_modified
