"""A violation, a missed target or a crash makes a campaign fail."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path
from typing import Annotated, Literal

import msgspec
import pytest

from tests.campaigns.runner import Campaign, Criterion, option, run_concurrently

pytestmark = pytest.mark.slow


class Options(msgspec.Struct, frozen=True):
    end: Annotated[Literal["well", "found", "missed", "crash", "signal"], option("how it ends")] = "well"


class FakeCampaign(Campaign[Options]):
    title = "An invented campaign"

    async def execute(self) -> None:
        if self.options.end == "found":
            self.add_violation("a rule", "it is broken")
        await run_concurrently(self._work(), background=[self._watch()])

    async def _work(self) -> None:
        try:
            if self.options.end in ("crash", "signal"):
                await asyncio.Event().wait()
        finally:
            self.log("cleaned up")

    async def _watch(self) -> None:
        if self.options.end == "crash":
            raise KeyError("a bug")
        if self.options.end == "signal":
            signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    def pass_criteria(self) -> list[Criterion]:
        return [Criterion("enough", "3", self.options.end != "missed")]


@pytest.mark.parametrize(
    ("end", "code", "text"),
    [
        ("well", 0, "PASSED."),
        ("found", 1, "VIOLATION a rule: it is broken"),
        ("missed", 1, "NOT KEPT: enough: 3"),
        ("crash", 1, "KeyError: 'a bug'"),
        ("signal", 130, "interrupted"),
    ],
)
def test_campaign_cleans_up_and_sets_exit_code(end: str, code: int, text: str, tmp_path: Path) -> None:
    (tmp_path / "report.md").write_text("an old report")
    command = [sys.executable, "-m", __name__, "--end", end, "--out", str(tmp_path)]
    result = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert (result.returncode, result.stderr) == (code, "")
    assert text in result.stdout
    assert "cleaned up" in result.stdout
    expected_files = {0: {"report.md", "report.json"}, 1: {"report.md", "report.json", "files"}, 130: {"files"}}
    assert {path.name for path in tmp_path.iterdir()} == expected_files[code]


if __name__ == "__main__":
    sys.exit(FakeCampaign.parse(Options).main())
