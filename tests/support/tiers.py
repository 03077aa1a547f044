"""A pytest plugin that splits the tests between `make test` (`--tier quick`) and `make test-integration`.

Every test is in exactly one tier. Without `--tier`, pytest runs both.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from bench.rig.environment import ROOT

_BENCHMARKS = ROOT / "bench"
_INTEGRATION_DIRECTORIES = frozenset(
    ROOT / name
    for name in (
        "bench/micro",
        "tests/bench",
        "tests/campaigns",
        "tests/cluster",
        "tests/compatibility",
        "tests/demo",
        "tests/examples",
        "tests/repository",
        "tests/selftests",
        "tests/services/admin",
    )
)
# A test that can be skipped needs a program or a privilege that a newcomer may lack.
_INTEGRATION_MARKERS = frozenset({"integration", "may_skip", "skipif", "slow"})


def is_integration(item: pytest.Item) -> bool:
    return _is_in_integration_directory(item.path) or any(
        marker.name in _INTEGRATION_MARKERS for marker in item.iter_markers()
    )


@cache
def _is_in_integration_directory(path: Path) -> bool:
    return not _INTEGRATION_DIRECTORIES.isdisjoint(path.parents)


def pytest_addoption(parser: pytest.Parser) -> None:
    help_text = "Run only the tests of `make test` (quick), or of `make test-integration`."
    parser.addoption("--tier", choices=("quick", "integration"), help=help_text)


def pytest_configure(config: pytest.Config) -> None:
    """Time the micro-benchmarks only if nothing else is selected. Among tests, each runs once, to keep it working."""
    if config.getoption("benchmark_only"):
        if config.args_source is pytest.Config.ArgsSource.TESTPATHS:
            config.args = [str(_BENCHMARKS)]  # instead of collecting and skipping every test
    elif not all(Path(argument).resolve().is_relative_to(_BENCHMARKS) for argument in config.args):
        config.option.benchmark_disable = True


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Avoid importing modules whose tests would all be deselected."""
    if config.getoption("tier") == "quick" and _is_in_integration_directory(collection_path):
        return True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("tier"):
        tiers: dict[str, list[pytest.Item]] = {"quick": [], "integration": []}
        for item in items:
            tiers["integration" if is_integration(item) else "quick"].append(item)
        items[:] = tiers.pop(tier)
        (others,) = tiers.values()
        config.hook.pytest_deselected(items=others)
