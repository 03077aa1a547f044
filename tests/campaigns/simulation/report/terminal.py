"""Terminal output for campaigns and replays.

Progress is shown as a bar on a terminal, and as periodic lines when the output is redirected.
"""

from __future__ import annotations

import re
import time

from rich import box
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from tests.campaigns.simulation.report.autopsy import replay_command
from tests.campaigns.simulation.report.campaign import NODES, Floor, Summary
from tests.campaigns.simulation.report.outcome import Counts, Outcome

# Only the first few violations are reported in full. The rest get a summary and a replay command.
STORIES_TOLD = 3
VERDICTS_TOLD = 40
LINE_EVERY_S = 30.0
# (field of Counts, row label)
ROWS = (
    ("runs", "runs"),
    ("virtual_s", "virtual seconds"),
    ("faulty_s", "  with faults"),
    ("led_s", "    with faults and a leader"),
    ("judged_s", "    in which writes had to succeed"),
    ("judged_degraded_s", "      while a voter was unhealthy"),
    ("elections", "elections"),
    ("crashes", "crashes"),
    ("snapshot_installs", "snapshot installs"),
    ("repairs", "repairs of a damaged state"),
    ("online_repairs", "replacements received while serving"),
    ("rewrites", "rewrites of a damaged log"),
    ("resends", "resends of lost entries"),
    ("scrubs", "scrubs"),
    ("membership_changes", "membership changes"),
    ("transfers", "leadership transfers"),
    ("entries", "committed entries"),
    ("client_operations", "client operations"),
    ("acknowledged", "  acknowledged"),
    ("unknown", "  outcome unknown"),
)


class Display:
    """Shows a campaign's progress. Pass its `on_outcome` and `tick` methods to `campaign`."""

    def __init__(self, console: Console, seeds: int) -> None:
        self._console = console
        self._told = 0
        self._shown_at_s = time.monotonic()
        self._bar = Progress(
            TextColumn("seeds"),
            BarColumn(),
            MofNCompleteColumn(),
            TextColumn("{task.description}"),
            TimeElapsedColumn(),
            console=console,
            auto_refresh=False,  # a refresh thread would be unsafe, because workers are forked
            transient=True,
            disable=not console.is_terminal,
        )
        self._task = self._bar.add_task("", total=seeds)

    def __enter__(self) -> Display:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def tick(self, summary: Summary) -> None:
        state = (
            f"{_count(len(summary.violations), 'violation')}, "
            f"{summary.runs / max(summary.elapsed_s, 0.001):.2f} seeds/s, "
            f"{summary.pace():.1f} cluster-seconds per core-second"
        )
        if self._console.is_terminal:
            self._bar.update(self._task, completed=summary.runs, description=state)
            self._bar.refresh()
        elif time.monotonic() - self._shown_at_s >= LINE_EVERY_S:
            self._shown_at_s = time.monotonic()
            left_s = summary.elapsed_s * (summary.seeds - summary.runs) / max(1, summary.runs)
            about = f", about {left_s / 60:.0f} min left" if summary.runs else ""
            self._console.print(f"{summary.runs}/{summary.seeds} seeds, {state}{about}", highlight=False)

    def noted(self, summary: Summary, outcome: Outcome) -> None:
        self.tick(summary)
        if outcome.rule:
            self._told += 1
            print_violation(self._console, outcome, with_story=self._told <= STORIES_TOLD)


def print_violation(console: Console, outcome: Outcome, *, with_story: bool) -> None:
    """Print the full report, or only a summary and the replay command."""
    options = outcome.options
    console.print(
        Text.assemble(
            ("VIOLATION", "bold red"),
            f"  seed {options.seed}, {options.nodes} nodes, at {outcome.at_s:.2f} virtual seconds: {outcome.rule}",
        ),
        soft_wrap=True,
    )
    text = outcome.story if with_story else ""
    if not text.startswith("VIOLATION"):  # a full report already includes these
        message = outcome.violation.splitlines() or [""]
        lines = [*(message if with_story else message[:1]), f"replay it: {replay_command(options)}"]
        text = "\n".join([*(f"  {line}" for line in lines), text]).rstrip()
    console.print(text, markup=False, highlight=False, soft_wrap=True)
    if with_story:
        console.print()


def print_summary(console: Console, summary: Summary) -> None:
    sizes = [nodes for nodes in NODES if nodes in summary.counts]
    total = summary.total
    console.print(
        f"{summary.runs:,} of {summary.seeds:,} seeds in {_duration(summary.elapsed_s)}, {summary.jobs} at a time"
        + (", then interrupted" if summary.is_interrupted else ""),
        highlight=False,
    )
    table = _table("statistic", *(f"{nodes} nodes" for nodes in sizes), "total")
    for name, called in ROWS:
        values = [getattr(summary.counts[nodes], name) for nodes in sizes] + [getattr(total, name)]
        table.add_row(called, *(f"{value:,.0f}" for value in values))
    for what, of_processor in (("core-second", False), ("CPU second", True)):
        pace = [summary.pace(nodes, of_processor=of_processor) for nodes in (*sizes, None)]
        table.add_row(f"cluster-seconds per {what}", *(f"{value:.1f}" for value in pace))
    console.print(table)
    print_faults(console, total, summary)
    if summary.runs:
        _print_floors(console, summary)
    if summary.violations:
        print_verdicts(console, summary)
    else:
        console.print(f"[green]no violation[/green] in {_count(summary.runs, 'run')}", highlight=False)


def print_faults(console: Console, counts: Counts, summary: Summary | None = None) -> None:
    table = _table("fault", "count", *(["in runs"] if summary else []))
    for kind, times in sorted(counts.faults.items(), key=lambda each: (-each[1], each[0])):
        table.add_row(kind, f"{times:,}", *([f"{summary.runs_with[kind]:,}"] if summary else []))
    console.print(table)


def _print_floors(console: Console, summary: Summary) -> None:
    title = "floors of a full campaign" if summary.is_full else "floors of a full campaign (not enforced)"
    table = _table(title, "actual", "floor", "")
    for floor in summary.floors():
        table.add_row(floor.what, _least(floor), f"{floor.least:,.0f}", _mark(floor, summary.is_full))
    console.print(table)


def _least(floor: Floor) -> str:
    if floor.value == float("inf"):
        return "-"
    return f"{floor.value:,.1f}" + (f" (seed {floor.seed})" if floor.seed else "")


def _mark(floor: Floor, is_judged: bool) -> str:
    if not is_judged:
        return ""
    return "[green]met[/green]" if floor.is_met else "[bold red]MISSED[/bold red]"


def print_verdicts(console: Console, summary: Summary) -> None:
    """Print a short list of the violations."""
    table = _table("rule", "seed", "nodes", "time (s)", "replay")
    for outcome in summary.violations[:VERDICTS_TOLD]:
        options = outcome.options
        replay = replay_command(options)
        table.add_row(outcome.rule, str(options.seed), str(options.nodes), f"{outcome.at_s:.2f}", replay)
    console.print(table)
    if len(summary.violations) > VERDICTS_TOLD:
        console.print(f"… and {len(summary.violations) - VERDICTS_TOLD:,} more", highlight=False)
    console.print(f"[bold red]{_count(len(summary.violations), 'violation')}[/bold red]", highlight=False)


def print_outcome(console: Console, outcome: Outcome, seconds: float) -> None:
    """Print a replay's statistics and result."""
    counts = outcome.counts
    console.print()
    table = _table("statistic", "")
    for name, called in ROWS[1:]:
        table.add_row(called, f"{getattr(counts, name):,.0f}")
    console.print(table)
    print_faults(console, counts)
    console.print(
        f"{counts.virtual_s:.1f} virtual seconds in {seconds:.1f} real seconds; digest {outcome.story_digest}",
        highlight=False,
    )
    if outcome.rule:
        console.print()
        print_violation(console, outcome, with_story=True)
    else:
        console.print("[green]no violation[/green]")


# --- story highlighting -----------------------------------------------------------------------------------------------

_LINE = re.compile(r"(?P<time> *[\d.]+)  (?P<who>\S+) +(?P<what>.*?)(?P<fields>  \w+=.*)?$", re.DOTALL)
_NODES = ("cyan", "magenta", "yellow", "blue", "green", "bright_cyan", "bright_magenta")
_OTHERS = {"faults": "red", "checks": "bold red", "operator": "bold", "world": "bold"}
_TELLING = re.compile(r"VIOLATION|became leader|killed|power lost|stopped|refused to start|healing|removed|installed")


def coloured(line: str) -> Text:
    """Highlight a story line: dim the time and fields, colour the source, and embolden important events."""
    match = _LINE.match(line)
    if match is None:
        return Text(line)
    who, what = match["who"], match["what"]
    return Text.assemble(
        (match["time"], "dim"),
        "  ",
        (f"{who:<9}", _style_of(who)),
        " ",
        (what, "bold" if _TELLING.search(what) else ""),
        (match["fields"] or "", "dim"),
    )


def _style_of(who: str) -> str:
    if who[:1] == "n" and who[1:].isdigit():
        return _NODES[int(who[1:]) % len(_NODES)]
    return _OTHERS.get(who, "dim")


# --- formatting -------------------------------------------------------------------------------------------------------


def _table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for place, column in enumerate(columns):
        table.add_column(column, justify="left" if place == 0 or column == "replay" else "right", no_wrap=True)
    return table


def _count(number: int, what: str) -> str:
    return f"{number:,} {what}" if number == 1 else f"{number:,} {what}s"


def _duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.1f} min"
