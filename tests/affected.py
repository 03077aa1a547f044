"""Run the tests closest to your changes within a time budget. `make check` calls this.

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

from bench.rig.environment import ROOT
from tests.support.imports import imported_modules, modules, relative_path

# `make check` should finish within a minute, including ruff, mypy and pytest's startup.
TIME_BUDGET_S: Final = 35
# Importing a test module takes time even if none of its tests run.
MODULES_MAX: Final = 25
# These tests start processes or simulate clusters for many seconds, so they run only when edited.
SLOW_PATHS: Final = (
    "tests/cluster/",
    "tests/campaigns/simulation/test_slice.py",
    "tests/campaigns/hardships/",
    "tests/campaigns/fuzz/",
)
# This test reads every source file, so it depends on all of them.
LAYERS_TEST: Final = "tests.repository.test_layers"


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
    result = subprocess.run(command, cwd=ROOT, check=check, stdout=subprocess.PIPE, text=True)
    return result.stdout.splitlines()


def affected_tests(changed: Iterable[str]) -> dict[str, int]:
    """Map each affected test file to its distance from the change, nearest first.

    The distance is 0 for a changed test, 1 for a test that imports a changed module, and so on. A non-Python file
    counts as imported by any module under tests/ that mentions it in a string. Ties go to the module with fewer
    imports, which is likely to be more specific.
    """
    module_paths = modules("kvstore", "services", "demo", "bench", "tests")
    imports = {name: imported_modules(path, module_paths) for name, path in module_paths.items()}
    for name in module_paths:
        package = name.rpartition(".")[0]
        while package:  # a conftest.py applies to its package and all subpackages
            imports[name] |= {f"{package}.conftest"} & module_paths.keys() - {name}
            package = package.rpartition(".")[0]
    names = {relative_path(path): name for name, path in module_paths.items()}
    frontier = {names.get(file, file) for file in changed}
    imports[LAYERS_TEST] |= frontier & module_paths.keys()
    data_files = {file.rpartition("/")[2]: file for file in frontier - module_paths.keys()}
    if data_files:
        pattern = re.compile(rf'["/]({"|".join(map(re.escape, data_files))})"')
        for name, path in module_paths.items():
            if name.startswith("tests."):
                imports[name] |= {
                    data_files[filename] for filename in pattern.findall(path.read_text(encoding="utf-8"))
                }
    distances: dict[str, int] = {}
    while frontier:
        distances |= dict.fromkeys(frontier, max(distances.values(), default=-1) + 1)
        frontier = {name for name in module_paths.keys() - distances.keys() if imports[name] & frontier}
    tests = [name for name in distances if name.rpartition(".")[2].startswith("test_")]
    tests.sort(key=lambda name: (distances[name], name == LAYERS_TEST, len(imports[name]), name))
    return {relative_path(module_paths[name]): distances[name] for name in tests}


class TimeBudget:
    """A pytest plugin that deselects slow tests and skips the remaining tests once time runs out.

    Tests in `edited` files always run. The clock starts with the first test.
    """

    def __init__(self, seconds: float, edited: Container[str]) -> None:
        self._seconds = seconds
        self._edited = edited
        self._deadline_s: float | None = None
        self.skipped: Counter[str] = Counter()

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        slow = [
            item for item in items if item.get_closest_marker("slow") and relative_path(item.path) not in self._edited
        ]
        config.hook.pytest_deselected(items=slow)
        items[:] = [item for item in items if item not in slow]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> bool | None:
        if self._deadline_s is None:
            self._deadline_s = time.monotonic() + self._seconds
        if time.monotonic() < self._deadline_s or relative_path(item.path) in self._edited:
            return None  # let pytest run the test
        self.skipped[relative_path(item.path)] += 1
        return True


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.affected", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--since", default="", metavar="COMMIT", help="compare against this commit")
    parser.add_argument("--seconds", type=float, default=TIME_BUDGET_S, help="time budget (default: %(default)s)")
    parser.add_argument(
        "--modules",
        type=int,
        default=MODULES_MAX,
        help="maximum number of unedited test modules (default: %(default)s)",
    )
    options = parser.parse_args(arguments)
    changed = changed_files(options.since)
    distances = affected_tests(changed)
    edited = [file for file, distance in distances.items() if distance == 0]
    slow = [file for file in distances if file not in edited and file.startswith(SLOW_PATHS)]
    quick = [file for file in distances if file not in edited and file not in slow]
    files = [*edited, *quick[: options.modules]]
    distant = quick[options.modules :]
    print(f"{len(changed)} changed files affect {len(distances)} test modules")
    if not files:
        print("No tests selected. Run `make test test-integration` for the whole suite.")
        return 0
    budget = TimeBudget(options.seconds, edited)
    pytest_options = ["-q", "-m", "", "-p", "no:xdist", "-p", "no:cacheprovider", "--benchmark-disable"]
    status = pytest.main([*pytest_options, *files], plugins=[budget])
    for reason, skipped in {
        f"{options.seconds:g} s budget exhausted": list(budget.skipped),
        "only indirectly affected": distant,
        "slow": slow,
    }.items():
        if skipped:
            more = f" and {len(skipped) - 3} more" if len(skipped) > 3 else ""
            print(f"skipped ({reason}): {' '.join(skipped[:3])}{more}")
    return 0 if status == pytest.ExitCode.NO_TESTS_COLLECTED else int(status)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
