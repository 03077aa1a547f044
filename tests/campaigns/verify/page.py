"""Turns the history into docs/verified.md."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import kvstore
from tests.campaigns.verify import history
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.history import Run, git

PAGE: Final = Path("docs/verified.md")
_COLUMNS: Final = ("campaign", "result", "commit", "date (UTC)", "size", "seed", "duration")


def render(root: Path, campaigns: Sequence[Campaign]) -> str:
    """Return the page: the latest result of each campaign, and all failures since the previous release."""
    runs = history.read(root)
    units = {campaign.name: campaign.unit for campaign in campaigns}
    period_start, released_at = _previous_release(root)
    recent_runs = [run for run in runs if run.date >= released_at and run.result != "not run"]
    failures = [run for run in recent_runs if run.result == "failed"]
    latest_rows = []
    for name in units:
        run = max((run for run in reversed(runs) if run.campaign == name), key=_significance, default=None)
        cells = [f"`{name}`", "not run", *[""] * 5] if run is None else _cells(run, units[name])
        failed, total = (sum(run.campaign == name for run in group) for group in (failures, recent_runs))
        latest_rows.append([*cells, f"**{failed}** of {total}" if failed else f"0 of {total}"])
    rows = []
    failing = set()
    for run in recent_runs:
        if run.result != "passed" or run.campaign in failing:
            if run.result == "passed":
                failing.discard(run.campaign)
            else:
                failing.add(run.campaign)
            rows.append([*_cells(run, units.get(run.campaign, "")), f"`{run.replay}`"])
    return f"""# Campaign results

`.venv/bin/python -m tests.campaigns.verify --write-page` generates this page for each release, from the history of
`make verify`. [testing.md](develop/testing.md#campaigns) describes the campaigns.
The history covers one checkout, so the commit that updates this page describes any runs and failures in others.
A release may omit Redis campaigns, because the gateway is finished. Their earlier results are in
`git log -p {PAGE}`.

## Latest results

Each result applies to the commit shown. The last column counts the failed runs since {period_start}.

{_table((*_COLUMNS, "failed runs"), latest_rows)}

## Failures since {period_start}

Every failed run is listed, with the next run that passed. Unfinished runs are included, because they may have been
stopped after a failure. If a run had options, they are in the history.

{_table((*_COLUMNS, "replay on that commit"), rows) if rows else "There were none."}
"""


def _previous_release(root: Path) -> tuple[str, datetime]:
    """Return a name for the previous release, and the date of its commit. Without a tag, the whole history counts."""
    tags = git(root, "tag", "--list", "v[0-9]*", "--merged", "HEAD", "--sort=-version:refname").split()
    for tag in tags:
        if tag != f"v{kvstore.__version__}":
            return f"release {tag[1:]}", datetime.fromisoformat(git(root, "log", "-1", "--format=%cI", tag, "--"))
    return "the history began", datetime.min.replace(tzinfo=UTC)


def _significance(run: Run) -> int:
    """Rank runs, so that a partial or unfinished one hides neither a full run nor a failure."""
    return {"failed": 2, "passed": 2 if run.is_full else 1}.get(run.result, 0)


def _cells(run: Run, unit: str) -> list[str]:
    result = {"failed": "**failed**", "passed": "passed" if run.is_full else "passed (partial run)"}
    # The options themselves stay in the history, because they may contain a private path.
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
