"""Terminal output for campaigns and replays."""

from __future__ import annotations

import re
import time

from rich import box
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

from tests.campaigns.simulation.report.campaign import Floor, Summary
from tests.campaigns.simulation.report.outcome import Counts, Outcome
from tests.campaigns.simulation.report.violations import replay_command

# Only the first few violations are reported in full. The rest get a summary and a replay command.
FULL_REPORTS_MAX = 3
LISTED_VIOLATIONS_MAX = 40
PROGRESS_INTERVAL_S = 30.0
# (field of Counts, row label)
ROWS = (
    ("runs", "runs"),
    ("lifecycles", "  that grow and shrink"),
    ("virtual_s", "virtual seconds"),
    ("faulty_s", "  with faults"),
    ("led_s", "    with faults and a leader"),
    ("judged_s", "    in which writes had to succeed"),
    ("judged_degraded_s", "      while a voter was unhealthy"),
    ("elections", "elections"),
    ("crashes", "crashes"),
    ("snapshot_installs", "snapshot installs"),
    ("repairs", "state repairs"),
    ("online_repairs", "online state repairs"),
    ("rewrites", "damaged logs rewritten"),
    ("resends", "resends of lost entries"),
    ("scrubs", "scrubs"),
    ("membership_changes", "membership changes"),
    ("shrinks_to_one", "  that left a sole voter"),
    ("old_configurations", "old configurations in which a joiner paused"),
    ("reused_names", "  under the name of their only voter"),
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
        self._violation_count = 0
        self._printed_at_s = time.monotonic()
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
            f"{_pluralise(len(summary.violations), 'violation')}, "
            f"{summary.runs / max(summary.elapsed_s, 0.001):.2f} seeds/s, "
            f"{summary.speed():.1f} cluster-seconds per core-second"
        )
        if self._console.is_terminal:
            self._bar.update(self._task, completed=summary.runs, description=state)
            self._bar.refresh()
        elif time.monotonic() - self._printed_at_s >= PROGRESS_INTERVAL_S:
            self._printed_at_s = time.monotonic()
            remaining_s = summary.elapsed_s * (summary.seeds - summary.runs) / max(1, summary.runs)
            eta = f", about {remaining_s / 60:.0f} min left" if summary.runs else ""
            self._console.print(f"{summary.runs}/{summary.seeds} seeds, {state}{eta}", highlight=False)

    def on_outcome(self, summary: Summary, outcome: Outcome) -> None:
        self.tick(summary)
        if outcome.rule:
            self._violation_count += 1
            print_violation(self._console, outcome, with_story=self._violation_count <= FULL_REPORTS_MAX)


def print_violation(console: Console, outcome: Outcome, *, with_story: bool) -> None:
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
    sizes = sorted(summary.counts)
    total = summary.total
    console.print(
        f"{summary.runs:,} of {summary.seeds:,} seeds in {_format_duration(summary.elapsed_s)}, "
        f"{summary.jobs} at a time" + (", then interrupted" if summary.is_interrupted else ""),
        highlight=False,
    )
    table = _table("statistic", *(_pluralise(nodes, "node") for nodes in sizes), "total")
    for name, label in ROWS:
        values = [getattr(summary.counts[nodes], name) for nodes in sizes] + [getattr(total, name)]
        table.add_row(label, *(f"{value:,.0f}" for value in values))
    for unit, cpu_time in (("core-second", False), ("CPU second", True)):
        speeds = [summary.speed(nodes, cpu_time=cpu_time) for nodes in (*sizes, None)]
        table.add_row(f"cluster-seconds per {unit}", *(f"{value:.1f}" for value in speeds))
    console.print(table)
    print_faults(console, total, summary)
    if summary.runs:
        _print_floors(console, summary)
    if summary.violations:
        print_violation_table(console, summary)
    else:
        console.print(f"[green]no violations[/green] in {_pluralise(summary.runs, 'run')}", highlight=False)


def print_faults(console: Console, counts: Counts, summary: Summary | None = None) -> None:
    table = _table("fault", "count", *(["runs affected"] if summary else []))
    for kind, count in sorted(counts.faults.items(), key=lambda item: (-item[1], item[0])):
        table.add_row(kind, f"{count:,}", *([f"{summary.runs_with_fault[kind]:,}"] if summary else []))
    console.print(table)


def _print_floors(console: Console, summary: Summary) -> None:
    table = _table("coverage requirements", "actual", "minimum", "")
    enforced = summary.enforced_floors()
    for floor in summary.floors():
        status = _floor_status(floor, is_enforced=floor in enforced)
        table.add_row(floor.what, _format_floor_value(floor), f"{floor.least:,.0f}", status)
    console.print(table)


def _format_floor_value(floor: Floor) -> str:
    if floor.value == float("inf"):
        return "-"
    return f"{floor.value:,.1f}" + (f" (seed {floor.seed})" if floor.seed else "")


def _floor_status(floor: Floor, *, is_enforced: bool) -> str:
    if not is_enforced:
        return "not enforced"
    return "[green]met[/green]" if floor.is_met else "[bold red]MISSED[/bold red]"


def print_violation_table(console: Console, summary: Summary) -> None:
    table = _table("rule", "seed", "nodes", "time (s)", "replay")
    for outcome in summary.violations[:LISTED_VIOLATIONS_MAX]:
        options = outcome.options
        replay = replay_command(options)
        table.add_row(outcome.rule, str(options.seed), str(options.nodes), f"{outcome.at_s:.2f}", replay)
    console.print(table)
    if len(summary.violations) > LISTED_VIOLATIONS_MAX:
        console.print(f"… and {len(summary.violations) - LISTED_VIOLATIONS_MAX:,} more", highlight=False)
    console.print(f"[bold red]{_pluralise(len(summary.violations), 'violation')}[/bold red]", highlight=False)


def print_outcome(console: Console, outcome: Outcome, seconds: float) -> None:
    counts = outcome.counts
    console.print()
    table = _table("statistic", "")
    for name, label in ROWS[1:]:
        table.add_row(label, f"{getattr(counts, name):,.0f}")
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
        console.print("[green]no violations[/green]")


_LINE = re.compile(r"(?P<time> *[\d.]+)  (?P<source>\S+) +(?P<message>.*?)(?P<fields>  \w+=.*)?$", re.DOTALL)
_NODE_STYLES = ("cyan", "magenta", "yellow", "blue", "green", "bright_cyan", "bright_magenta")
_SOURCE_STYLES = {"faults": "red", "checks": "bold red", "operator": "bold", "world": "bold"}
_IMPORTANT_EVENTS = re.compile(
    r"VIOLATION|became leader|killed|power lost|stopped|refused to start|healing|removed|installed"
)


def highlight_line(line: str) -> Text:
    match = _LINE.match(line)
    if match is None:
        return Text(line)
    source = match["source"]
    message = match["message"]
    return Text.assemble(
        (match["time"], "dim"),
        "  ",
        (f"{source:<9}", _source_style(source)),
        " ",
        (message, "bold" if _IMPORTANT_EVENTS.search(message) else ""),
        (match["fields"] or "", "dim"),
    )


def _source_style(source: str) -> str:
    if source[:1] == "n" and source[1:].isdigit():
        return _NODE_STYLES[int(source[1:]) % len(_NODE_STYLES)]
    return _SOURCE_STYLES.get(source, "dim")


def _table(*columns: str) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for index, column in enumerate(columns):
        table.add_column(column, justify="left" if index == 0 or column == "replay" else "right", no_wrap=True)
    return table


def _pluralise(number: int, noun: str) -> str:
    return f"{number:,} {noun}" if number == 1 else f"{number:,} {noun}s"


def _format_duration(seconds: float) -> str:
    return f"{seconds:.0f} s" if seconds < 120 else f"{seconds / 60:.1f} min"
