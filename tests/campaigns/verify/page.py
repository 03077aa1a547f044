"""Turns the history into docs/verified.md."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.campaigns.verify import failures, history
from tests.campaigns.verify.campaigns import Campaign
from tests.campaigns.verify.failures import FAILURES, Failure
from tests.campaigns.verify.history import Run

PAGE: Final = Path("docs/verified.md")
_RESULT_COLUMNS: Final = ("campaign", "result", "commit", "date (UTC)", "size", "seed", "duration", "failed runs")
_FAILURE_COLUMNS: Final = ("campaign", "runs", "cause", "fix", "first seen on", "replay on that commit")


def write(root: Path, campaigns: Sequence[Campaign]) -> None:
    """Write the page, record the runs behind it, and add an entry to failures.toml for each new failed run."""
    runs = history.read(root)
    period = failures.read(root, runs)
    needed_runs = {*_latest_runs(runs).values(), *period.select(runs)}
    history.record(root, [run for run in runs if run in needed_runs])
    failures.append(root, period.unlisted_failures(runs))
    (root / PAGE).write_text(render(root, campaigns), encoding="utf-8")


def render(root: Path, campaigns: Sequence[Campaign]) -> str:
    """Return the page: the latest result of each campaign, and each distinct failure since the previous release."""
    runs = history.read(root)
    period = failures.read(root, runs)
    latest_runs = _latest_runs(runs)
    recent_runs = period.select(runs)

    result_rows = []
    for campaign in campaigns:
        run = latest_runs.get(campaign.name)
        cells = [f"`{campaign.name}`", "not run", *[""] * 5] if run is None else _cells(run, campaign.unit)
        result_rows.append([*cells, _failure_count(campaign, recent_runs)])
    all_failures = [*period.failures, *period.unlisted_failures(runs)]
    failure_rows = [_failure_cells(failure, recent_runs) for failure in all_failures]

    return f"""# Campaign results

`.venv/bin/python -m tests.campaigns.verify --write-page` generates this page from the history of `make verify`.
[testing.md](develop/testing.md#campaigns) describes the campaigns.
A release may omit Redis campaigns, because the gateway is finished.

## Latest results

Each result applies to the commit shown, and stays until a newer run replaces it. The last column counts the failed runs
since release {period.previous_release}.

{_table(_RESULT_COLUMNS, result_rows)}

## Failures since release {period.previous_release}

Each distinct failure has one line, with the cause from `{FAILURES}`.
Those of earlier releases are in `git log -p {PAGE}`.

{_table(_FAILURE_COLUMNS, failure_rows) if failure_rows else "None has been recorded."}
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
        _commit(run),
        f"{run.date:%Y-%m-%d %H:%M}",
        ", ".join(filter(None, size)),
        "" if run.seed is None else str(run.seed),
        f"{run.duration_s // 60}:{run.duration_s % 60:02}",
    ]


def _failure_count(campaign: Campaign, runs: Sequence[Run]) -> str:
    """Return a cell such as "**1** of 3". It mentions unfinished runs, which may have been stopped after a failure."""
    results = [run.result for run in runs if run.campaign == campaign.name]
    failed = results.count("failed")
    unfinished = results.count("unfinished")
    count = f"**{failed}** of {len(results)}" if failed else f"0 of {len(results)}"
    return f"{count} ({unfinished} unfinished)" if unfinished else count


def _failure_cells(failure: Failure, runs: Sequence[Run]) -> list[str]:
    affected_runs = [run for run in runs if run.label in failure.runs and run.result != "passed"]
    first_run = affected_runs[0]
    return [
        ", ".join(dict.fromkeys(f"`{run.campaign}`" for run in affected_runs)),
        str(len(affected_runs)),
        _escape(failure.cause) or "**unexplained**",
        _escape(failure.fix) or "none",
        _commit(first_run),
        f"`{first_run.replay}`" + (" with options" if first_run.options else ""),
    ]


def _commit(run: Run) -> str:
    return run.commit + " (modified)" * run.is_modified


def _escape(text: str) -> str:
    """Return the text in a form that fits into one cell of a table."""
    return " ".join(text.split()).replace("|", r"\|")


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (columns, ["---"] * len(columns), *rows))
