"""Run the tests closest to your changes for about 30 seconds. `make check` calls this.

By default it looks at uncommitted changes, falling back to what the branch adds to main and then to the last commit.
Edited test files run first and always to completion. Test modules that import a changed module, directly or indirectly,
follow in order of distance until time runs out. Skipped files are listed at the end.

    python -m tests.affected --since HEAD~3        compare against that commit
    python -m tests.affected --seconds 300         run more tests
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

# `make check` should finish within a minute, including ruff, mypy and pytest's startup.
SECONDS: Final = 35
# Importing a test module takes time even if none of its tests run.
MODULES_MAX: Final = 25
# These tests start processes or simulate clusters for many seconds, so they run only when edited.
SLOW: Final = (
    "tests/cluster/",
    "tests/campaigns/simulation/test_slice.py",
    "tests/campaigns/hardships/",
    "tests/campaigns/fuzz/",
)
# This test reads every source file, so it depends on all of them.
LAYERS: Final = "tests.repository.test_layers"


def changed_files(since: str = "") -> list[str]:
    """Return the paths changed since the commit `since`, including untracked files.

    Raise CalledProcessError if the commit does not exist.
    """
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
    """Map each affected test file to its distance from the change, nearest first.

    The distance is 0 for a changed test, 1 for a test that imports a changed module, and so on. A non-Python file
    counts as imported by any module under tests/ that mentions it in a string. Ties go to the module with fewer
    imports, which is likely to be more specific.
    """
    known = modules("kvstore", "services", "demo", "bench", "tests")
    needs = {name: imported_modules(path, known) for name, path in known.items()}
    for name in known:
        folder = name.rpartition(".")[0]
        while folder:  # a conftest.py applies to its package and all subpackages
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
    """A pytest plugin that deselects slow tests and skips the remaining tests once time runs out.

    Tests in `edited` files always run. The clock starts with the first test.
    """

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
            return None  # let pytest run the test
        self.left_out[relative_path(item.path)] += 1
        return True


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.affected", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--since", default="", metavar="COMMIT", help="compare against this commit")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="time budget (default: %(default)s)")
    parser.add_argument(
        "--modules",
        type=int,
        default=MODULES_MAX,
        help="maximum number of unedited test modules (default: %(default)s)",
    )
    options = parser.parse_args(arguments)
    changed = changed_files(options.since)
    found = near_tests(changed)
    edited = [file for file, distance in found.items() if distance == 0]
    slow = [file for file in found if file not in edited and file.startswith(SLOW)]
    quick = [file for file in found if file not in edited and file not in slow]
    files, further = [*edited, *quick[: options.modules]], quick[options.modules :]
    print(f"{len(changed)} changed files affect {len(found)} test modules")
    if not files:
        print("No tests selected. Run `make test` for the whole suite.")
        return 0
    budget = Budget(options.seconds, edited)
    status = pytest.main(["-q", "-m", "", "-p", "no:xdist", "-p", "no:cacheprovider", *files], plugins=[budget])
    for why, left_out in {
        f"{options.seconds:g} s budget exhausted": list(budget.left_out),
        "too far from the change": further,
        "slow": slow,
    }.items():
        if left_out:
            more = f" and {len(left_out) - 3} more" if len(left_out) > 3 else ""
            print(f"skipped ({why}): {' '.join(left_out[:3])}{more}")
    return 0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else int(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
