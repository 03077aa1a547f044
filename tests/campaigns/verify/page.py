"""Turns the history into docs/verified.md."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.campaigns.verify import history
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.history import Run

PAGE: Final = Path("docs/verified.md")
_COLUMNS: Final = ("campaign", "result", "commit", "date (UTC)", "size", "seed", "duration")


def write(root: Path, campaigns: Sequence[Campaign]) -> None:
    """Write the page, and record the runs that it shows."""
    latest_runs = _latest_runs(history.read(root))
    history.record(root, sorted(latest_runs.values(), key=lambda run: run.date))
    (root / PAGE).write_text(render(root, campaigns), encoding="utf-8")


def render(root: Path, campaigns: Sequence[Campaign]) -> str:
    """Return the page, with the latest result of each campaign."""
    latest_runs = _latest_runs(history.read(root))
    rows = []
    for campaign in campaigns:
        run = latest_runs.get(campaign.name)
        rows.append([f"`{campaign.name}`", "not run", *[""] * 5] if run is None else _cells(run, campaign.unit))

    return f"""# Campaign results

`.venv/bin/python -m tests.campaigns.verify --write-page` generates this page from the history of `make verify`.
[testing.md](develop/testing.md#campaigns) describes the campaigns.
A release may omit Redis campaigns, because the gateway is finished.

Each result applies to the commit shown. A failure stays until a newer full run has passed.

{_table(_COLUMNS, rows)}
"""


def _latest_runs(runs: Sequence[Run]) -> dict[str, Run]:
    """Return the run to show for each campaign, which is the newest of its most significant runs."""
    return {run.campaign: run for run in sorted(runs, key=lambda run: (_significance(run), run.date))}


def _significance(run: Run) -> int:
    """Rank runs, so that a partial or unfinished one hides neither a full run nor a failure."""
    return {"failed": 2, "passed": 2 if run.is_full else 1}.get(run.result, 0)


def _cells(run: Run, unit: str) -> list[str]:
    result = {"failed": "**failed**", "passed": "passed" if run.is_full else "passed (partial run)"}
    size = ["" if run.size is None else f"{run.size:,.15g} {unit}".strip(), "with options" if run.options else ""]
    return [
        f"`{run.campaign}`",
        ": ".join(filter(None, (result.get(run.result, run.result), run.reason))),
        run.commit + " (modified)" * run.is_modified,
        f"{run.date:%Y-%m-%d %H:%M}",
        ", ".join(filter(None, size)),
        "" if run.seed is None else str(run.seed),
        f"{run.duration_s // 60}:{run.duration_s % 60:02}",
    ]


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (columns, ["---"] * len(columns), *rows))
