"""The runner of `make verify`, with tiny lines in a repository of their own; and the real table of lines."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.campaigns.verify import NOT_RUN, page
from tests.campaigns.verify.__main__ import parse
from tests.campaigns.verify.code import Checkout, git
from tests.campaigns.verify.lines import LINES, Line
from tests.campaigns.verify.page import Row
from tests.campaigns.verify.runner import LIMIT_S, Run, verify
from tests.support.imports import ROOT
from tests.support.patience import PATIENCE_S

GOOD = Line("good", "{size} things, seed {seed}", "echo {size} {seed} >> build/runs", ("tests/good.py",), 1, 10)
OTHER = Line("other", "all", "echo other >> build/runs", ("other",), 1)
# It starts a process that has a session of its own and ignores Ctrl-C. Both wait until the file `build/go` is there.
_WAIT = "until test -e build/go; do sleep 0.01; done"
WAITS = OTHER._replace(name="waits", command=f"setsid sh -c 'echo $$ > build/pid; {_WAIT}' & {_WAIT}")
_RUNNER = """
import pathlib, signal, sys
from tests.campaigns.verify.lines import Line
from tests.campaigns.verify.runner import Run, verify
signal.signal(signal.SIGINT, signal.default_int_handler)
verify(pathlib.Path(sys.argv[1]), eval(sys.argv[2]), Run(grace_s=0.0))
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    files = {".gitignore": "/build/", page.PAGE: "# Verified\n\n", "constraints.txt": "", "other/one.txt": ""}
    files |= {"tests/good.py": "import tests.helper", "tests/helper.py": '"tests.started"', "tests/started.py": ""}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    git(tmp_path, "init", "-q")
    commit(tmp_path)
    return tmp_path


def commit(root: Path) -> None:
    git(root, "add", "-A")
    git(root, "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm.", "--no-gpg-sign")


def row_after(root: Path, line: Line, **chosen: object) -> Row:
    verify(root, [line], Run([line.name], **chosen))  # type: ignore[arg-type]
    return page.update(root, [line], {})[line.name]


def until(condition: Callable[[], object]) -> None:
    ends_s = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < ends_s
        time.sleep(0.01)


def waiting_process(root: Path) -> Path:
    """Wait until `WAITS` has started its second process, and return its folder in /proc."""
    pid = root / "build/pid"
    until(lambda: pid.exists() and pid.read_text())
    return Path("/proc", pid.read_text().strip())


def test_each_result_is_recorded_and_only_lines_without_a_proof_run_again(root: Path) -> None:
    lines = [
        OTHER._replace(name="fails", command="echo fails >> build/runs; pwd; exit 3"),
        GOOD,
        OTHER._replace(name="lacks", needs=("sh", "no-such-program")),
        OTHER._replace(name="offline", install="false"),
        OTHER._replace(name="unasked", command=f"exit {NOT_RUN}", unless="nobody answers"),
    ]
    assert [verify(root, lines, Run()), verify(root, lines, Run(["good", "lacks"], seed=7))] == [1, NOT_RUN]
    assert verify(root, lines, Run()) == 1
    assert (root / "build/runs").read_text().splitlines() == ["fails", "10 1", "10 7", "fails"]
    rows = page.update(root, lines, {})
    assert [row.result for row in rows.values()] == [
        "**FAILED**: exit code 3",
        "passed",
        "not run: no-such-program must be installed",
        "not run: its packages could not be installed",
        "not run: nobody answers",
    ]
    assert rows["good"][1:4] == ("yes", "10 things, seed 7", Checkout(root).commit)
    assert str(root) in (root / "build/verify/fails.log").read_text()
    assert (root / page.PAGE).read_text().startswith("# Verified\n\n| line |")


def test_a_smaller_run_is_not_a_proof_and_replaces_none(root: Path) -> None:
    assert row_after(root, GOOD, size=0.5)[:3] == (page.PARTIAL, "yes", "0.5 things, seed 1 (a full run has 10)")
    assert row_after(root, GOOD, options=f"--scratch {root}").result == page.PARTIAL
    assert str(root) not in (root / page.PAGE).read_text()
    proof = row_after(root, GOOD, size=20.0)
    assert proof.is_proof
    assert row_after(root, GOOD, size=1.0) == row_after(root, GOOD._replace(needs=("no-such-program",))) == proof
    failure = row_after(root, GOOD, size=1.0, options="; false")
    assert failure.result.startswith(page.FAILED)
    assert row_after(root, GOOD, size=1.0) == failure


def test_a_line_is_current_while_its_code_is_unchanged(root: Path) -> None:
    def current(*lines: Line) -> list[str]:
        return [name for name, row in page.update(root, lines or [GOOD, OTHER], {}).items() if row.is_proof]

    assert verify(root, [GOOD, OTHER], Run()) == 0
    changes = {"docs/more.md": ["good", "other"], "other/new.txt": ["good"], "tests/started.py": ["other"]}
    for name, left in (changes | {"constraints.txt": []}).items():
        (root / name).write_text("# changed")
        assert current() == left, name
        assert (root / page.PAGE).read_text().count("| **no** |") == 2 - len(left)
        git(root, "checkout", "-q", "tests", "constraints.txt")
        git(root, "clean", "-qf")
    commit(root)
    assert current() == ["good", "other"]
    assert current(GOOD._replace(size=11), OTHER._replace(command="true")) == []


def test_a_run_claims_no_commit_that_it_has_not_tested(root: Path) -> None:
    (root / "tests/helper.py").write_text("")
    assert row_after(root, GOOD).commit == f"{Checkout(root).commit} with changes"
    assert row_after(root, OTHER).commit == Checkout(root).commit
    (root / "other/one.txt").unlink()
    assert row_after(root, OTHER).commit.endswith("with changes")
    os.utime(root / "constraints.txt", (0, 0))
    for command in ("echo 1 > constraints.txt; : > constraints.txt", "echo 1 > other/one.txt"):
        row = row_after(root, OTHER._replace(command=command))
        assert (row.commit, row.is_proof) == ("none: the code changed during the run", False)


def test_a_line_fails_at_the_time_limit(root: Path) -> None:
    assert row_after(root, WAITS, limit_s=0.01, grace_s=0.0).result == "**FAILED**: over the time limit"


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL])
def test_after_a_stop_no_process_stays_and_the_next_run_goes_on(root: Path, stop: signal.Signals) -> None:
    lines = [GOOD, WAITS]
    with subprocess.Popen([sys.executable, "-c", _RUNNER, root, repr(lines)], cwd=ROOT) as runner:
        try:
            process = waiting_process(root)
        finally:
            runner.send_signal(stop)
    until(lambda: not process.exists())
    assert page.update(root, lines, {})["waits"] == Row()
    (root / "build/go").touch()
    assert verify(root, lines, Run()) == 0
    assert (root / "build/runs").read_text() == "10 1\n"


def test_two_runs_at_once_share_the_lines_and_keep_all_rows(root: Path) -> None:
    lines = [WAITS, GOOD]
    with subprocess.Popen([sys.executable, "-c", _RUNNER, root, repr(lines)], cwd=ROOT):
        try:
            waiting_process(root)
            assert verify(root, lines, Run()) == NOT_RUN
        finally:
            (root / "build/go").touch()
    assert all(row.is_proof for row in page.update(root, lines, {}).values())
    assert (root / "build/runs").read_text() == "10 1\n"


@pytest.mark.parametrize("arguments", ["smi", "--size 5", "sim chaos --options=-x", "audit --size 5", "sim --size 0"])
def test_wrong_arguments_are_refused(arguments: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse(arguments.split())


def test_the_real_lines_name_what_exists_and_the_page_has_them_all() -> None:
    for line in LINES:
        assert line.minutes * 60 < LIMIT_S
        assert ("{size}" in line.command) == ("{size}" in line.says) == bool(line.size), line.name
        assert [path for path in line.paths if not (ROOT / path).exists()] == []
        for module in re.findall(r"-m ((?:tests|bench)[\w.]*)", line.command):
            path = ROOT / module.replace(".", "/")
            assert path.with_suffix(".py").exists() or (path / "__main__.py").exists()
    names = re.findall(r"^\| `(\S+)` \|", (ROOT / page.PAGE).read_text(), re.MULTILINE)
    assert names == [line.name for line in LINES], "run `python -m tests.campaigns.verify --refresh`"


def test_the_simulation_depends_on_its_helpers_but_not_on_the_shop_or_the_docs() -> None:
    files = Checkout(ROOT).files_of(next(line for line in LINES if line.name == "sim"))
    assert {
        "kvstore/raft/node.py",
        "tests/support/workloads/transactions/bank.py",
        "tests/support/fakes/files.py",
        "constraints.txt",
    } <= files
    assert [name for name in files if name.startswith(("services/", "docs/"))] == []
