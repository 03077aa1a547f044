"""Nothing may run the shop in the checkout, where `data/` and `my-shop/` hold the developer's own data."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest

from bench.rig.cluster import run_command
from bench.rig.environment import ROOT
from bench.rig.process import Process
from tests.campaigns.runner import Campaign

# These match code that imports or starts the shop, and code that uses the checkout as a working directory.
_USES_SHOP = re.compile(r"""^from (tests\.)?services\b|["']services["'.]""", re.MULTILINE)
_RUNS_IN_CHECKOUT = re.compile(r"(cwd=|directory ?= ?|chdir\()(_?ROOT|CHECKOUT|Path\(__file__\)\S*)[,)\s]")
# These files only inspect the shop's imports or list the repository's files.
_EXEMPT_FILES = {
    "tests/repository/test_layers.py",
    "tests/repository/test_package.py",
    "tests/repository/test_venv.py",
    "tests/affected.py",
    "bench/rig/forks.py",  # each child changes to its own directory
}


def test_tests_run_outside_the_checkout() -> None:
    assert Path.cwd() != ROOT


async def test_campaigns_and_subprocesses_run_outside_the_checkout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a command could read the `data/users-cluster-id` left by `make run`, and reject the test cluster."""
    directories: list[str] = []

    class RecordingCampaign(Campaign[msgspec.Struct]):
        async def execute(self) -> None:
            directories.append(str(Path.cwd()))

    monkeypatch.chdir(ROOT)  # as under `make`
    await RecordingCampaign(msgspec.Struct(), tmp_path / "out").run()
    directories.append((await run_command(wrapper=("sh", "-c", "pwd; cat")))[1].strip())
    process = Process(tmp_path / "log", ["sh", "-c", "pwd"])
    process.start().reap()
    directories.append(process.log().strip())
    assert [Path(path).is_absolute() and not Path(path).samefile(ROOT) for path in directories] == [True] * 3


def test_no_file_starts_the_shop_in_the_checkout() -> None:
    texts = {
        str(path.relative_to(ROOT)): path.read_text()
        for top in ("tests", "bench")
        for path in (ROOT / top).rglob("*.py")
        if path != Path(__file__)
    }
    matches = {name for name, text in texts.items() if _USES_SHOP.search(text) and _RUNS_IN_CHECKOUT.search(text)}
    assert matches <= _EXEMPT_FILES, "pass cwd=working_directory(), from bench/rig/environment.py"
