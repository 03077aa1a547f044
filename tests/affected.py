"""Runs the tests nearest to your change, for about half a minute: `python -m tests.affected`, a part of `make check`.

The change is what differs from the last commit. If nothing does, it is what your branch adds to main, or else the last
commit. Edited test files run first and in full, however long they take. Then come the test modules that import a
changed module, directly or through others, nearest first, until the time is up. The last lines say what was left out.

    python -m tests.affected --since HEAD~3        what changed after that commit
    python -m tests.affected --seconds 300         more tests
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Container, Iterable
from typing import Final

import pytest

from tests.support.imports import ROOT, imported_modules, modules, relative_path

# The rest of the minute is for ruff, mypy and the start of pytest.
SECONDS: Final = 35
# It takes time to import a test module, also if none of its tests runs.
MODULES_MAX: Final = 25
# Each of these tests starts processes or simulates clusters for many seconds. They run only if they were changed.
SLOW: Final = (
    "tests/cluster/",
    "tests/campaigns/simulation/test_slice.py",
    "tests/campaigns/hardships/",
    "tests/campaigns/fuzz/",
)
# It reads all sources, so it is near to every change of one.
LAYERS: Final = "tests.repository.test_layers"


def changed_files(since: str = "") -> list[str]:
    """Return the paths that differ from `since`, new files included. Raises CalledProcessError if git knows no such
    commit."""
    untracked = _git("ls-files", "--others", "--exclude-standard")
    if since:
        return [*_git("diff", "--name-only", since), *untracked]
    for branch in ("HEAD", "origin/main", "main", "HEAD~1"):
        if _git("rev-parse", "--verify", "--quiet", branch, check=False):
            (base,) = _git("merge-base", "HEAD", branch)
            tracked = _git("diff", "--name-only", base)
            if tracked or any(name.endswith(".py") for name in untracked):  # a stray file must not hide a commit
                return [*tracked, *untracked]
    return untracked


def _git(*arguments: str, check: bool = True) -> list[str]:
    command = ["git", "-c", "core.quotePath=false", *arguments]
    ran = subprocess.run(command, cwd=ROOT, check=check, stdout=subprocess.PIPE, text=True)
    return ran.stdout.splitlines()


def near_tests(changed: Iterable[str]) -> dict[str, int]:
    """Return the test modules that a change can reach, the nearest first, each with its distance: 0 if it was changed
    itself, 1 if it imports a changed module, and so on.

    A file that is not Python counts as imported by the modules of tests that name it in a string. If two test modules
    are equally near, the one that imports less comes first, because it says more about the change.
    """
    known = modules("kvstore", "services", "demo", "bench", "tests")
    needs = {name: imported_modules(path, known) for name, path in known.items()}
    for name in known:
        folder = name.rpartition(".")[0]
        while folder:  # a conftest.py serves all tests of its folder and below
            needs[name] |= {f"{folder}.conftest"} & known.keys() - {name}
            folder = folder.rpartition(".")[0]
    names = {relative_path(path): name for name, path in known.items()}
    reached = {names.get(file, file) for file in changed}
    needs[LAYERS] |= reached & known.keys()
    texts = {file.rpartition("/")[2]: file for file in reached - known.keys()}
    if texts:
        pattern = re.compile(rf'["/]({"|".join(map(re.escape, texts))})"')
        for name, path in known.items():
            if name.startswith("tests."):
                needs[name] |= {texts[found] for found in pattern.findall(path.read_text(encoding="utf-8"))}
    distances: dict[str, int] = {}
    while reached:
        distances |= dict.fromkeys(reached, max(distances.values(), default=-1) + 1)
        reached = {name for name in known.keys() - distances.keys() if needs[name] & reached}
    tests = [name for name in distances if name.rpartition(".")[2].startswith("test_")]
    tests.sort(key=lambda name: (distances[name], name == LAYERS, len(needs[name]), name))
    return {relative_path(known[name]): distances[name] for name in tests}


class Budget:
    """A pytest plugin that skips and counts the remaining tests once the time is up, except those in `edited` files.
    The time begins with the first test. Slow tests run only in `edited` files."""

    def __init__(self, seconds: float, edited: Container[str]) -> None:
        self._seconds = seconds
        self._edited = edited
        self._ends_s: float | None = None
        self.left_out: Counter[str] = Counter()

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        slow = [
            item for item in items if item.get_closest_marker("slow") and relative_path(item.path) not in self._edited
        ]
        config.hook.pytest_deselected(items=slow)
        items[:] = [item for item in items if item not in slow]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> bool | None:
        if self._ends_s is None:
            self._ends_s = time.monotonic() + self._seconds
        if time.monotonic() < self._ends_s or relative_path(item.path) in self._edited:
            return None  # pytest runs it
        self.left_out[relative_path(item.path)] += 1
        return True


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.affected", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--since", default="", metavar="COMMIT", help="what changed after this commit")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="begin no test after that (%(default)s)")
    parser.add_argument("--modules", type=int, default=MODULES_MAX, help="most unedited test modules (%(default)s)")
    options = parser.parse_args(arguments)
    changed = changed_files(options.since)
    found = near_tests(changed)
    edited = [file for file, distance in found.items() if distance == 0]
    slow = [file for file in found if file not in edited and file.startswith(SLOW)]
    quick = [file for file in found if file not in edited and file not in slow]
    files, further = [*edited, *quick[: options.modules]], quick[options.modules :]
    print(f"{len(changed)} changed files, {len(found)} test modules that they can reach")
    if not files:
        print("No test is near. `make test` runs all.")
        return 0
    budget = Budget(options.seconds, edited)
    status = pytest.main(["-q", "-m", "", "-p", "no:xdist", "-p", "no:cacheprovider", *files], plugins=[budget])
    for why, left_out in {
        f"{options.seconds:g} s are over": list(budget.left_out),
        "further away": further,
        "slow": slow,
    }.items():
        if left_out:
            more = f" and {len(left_out) - 3} more" if len(left_out) > 3 else ""
            print(f"left out ({why}): {' '.join(left_out[:3])}{more}")
    return 0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else int(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
