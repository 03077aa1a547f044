"""Nothing may run the shop in the checkout, where `data/` and `my-shop/` hold the developer's own data."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest

from tests.campaigns.runner import Campaign
from tests.support.imports import ROOT
from tests.support.rig.cluster import run_command
from tests.support.rig.process import Process

# These match code that imports or starts the shop, and code that uses the checkout as a working directory.
_HAS_THE_SHOP = re.compile(r"""^from (tests\.)?services\b|["']services["'.]""", re.MULTILINE)
_IN_THE_CHECKOUT = re.compile(r"(cwd=|directory ?= ?|chdir\()(_?ROOT|CHECKOUT|Path\(__file__\)\S*)[,)\s]")
# These files only inspect the shop's imports or list the repository's files.
_RUN_NO_SHOP = {
    "tests/repository/test_layers.py",
    "tests/repository/test_package.py",
    "tests/affected.py",
    "tests/support/rig/forks.py",  # each child changes to its own directory
}


def test_tests_run_outside_the_checkout() -> None:
    assert Path.cwd() != ROOT


async def test_the_rigs_leave_the_checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a command could read the `data/users-cluster-id` left by `make run`, and reject the test cluster."""
    folders: list[str] = []

    class Looking(Campaign[msgspec.Struct]):
        async def play(self) -> None:
            folders.append(str(Path.cwd()))

    monkeypatch.chdir(ROOT)  # as under `make`
    await Looking(msgspec.Struct(), tmp_path / "out").run()
    folders.append((await run_command(wrapper=("sh", "-c", "pwd; cat")))[1].strip())
    process = Process(tmp_path / "log", ["sh", "-c", "pwd"])
    process.start().reap()
    folders.append(process.log().strip())
    assert [Path(folder).is_absolute() and not Path(folder).samefile(ROOT) for folder in folders] == [True] * 3


def test_no_file_starts_the_shop_in_the_checkout() -> None:
    texts = {
        str(path.relative_to(ROOT)): path.read_text()
        for top in ("tests", "bench")
        for path in (ROOT / top).rglob("*.py")
        if path != Path(__file__)
    }
    found = {name for name, text in texts.items() if _HAS_THE_SHOP.search(text) and _IN_THE_CHECKOUT.search(text)}
    assert found <= _RUN_NO_SHOP, "pass cwd=working_directory(), from tests/support/environment.py"
