"""`python -m bench features`: the time that each feature takes, relative to etcd, SQLite or a queue on PostgreSQL."""

from __future__ import annotations

import argparse
import os
import sqlite3
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from msgspec import Struct
from rich.console import Console

from bench.commands import report, tables
from bench.commands.compare import format_spread
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between, regex
from bench.common.processes import current_commit
from bench.common.results import ROUNDS_MIN, BenchError, Machine, write_json
from bench.features import systems
from bench.features.rows import ROWS, Peer, Row
from bench.features.store import Group, Sizes
from bench.peers import etcd
from bench.rig.environment import ROOT


class Timing(Struct, frozen=True):
    """The seconds that a row took in each round."""

    peer: Peer
    ours_s: list[float] = []
    theirs_s: list[float] = []

    @property
    def ratios(self) -> list[float]:
        return [ours / theirs for ours, theirs in zip(self.ours_s, self.theirs_s, strict=True)]


class FeaturesReport(Struct, frozen=True, kw_only=True):
    machine: Machine
    commit: str
    command: str
    started: str
    etcd_version: str  # empty if etcd was not measured
    sqlite_version: str
    rounds: int
    sizes: Sizes
    timings: dict[str, Timing]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Time each feature and its peer alternately, and print the ratios, worst first. All rows take up to a "
        "quarter of an hour, and require `make bench-deps`. bench/README.md explains them."
    )
    add = parser.add_argument
    sizes = Sizes()
    add("--only", type=regex, default="", metavar="REGEX", help="select rows, as in '^embedded.*: get$|watch'")
    add("--list", action="store_true", help="only print the names of the selected rows")
    add("--rounds", type=between(1, 100), default=ROUNDS_MIN, help="rounds of each row (default: %(default)s)")
    add("--key-bytes", type=between(16, 1000), default=sizes.key_bytes, help="size of a key (default: %(default)s)")
    add(
        "--value-bytes", type=between(8, 10_000), default=sizes.value_bytes,
        help="size of a value, unless the row names one (default: %(default)s)",
    )  # fmt: skip
    add("--scale", type=between(0.001, 10, float), default=sizes.scale, help="multiply the numbers of records and jobs")
    add(
        "--window", type=between(0.001, 10, float), default=sizes.window_s,
        help="seconds for which a short operation is repeated (default: %(default)s)",
    )  # fmt: skip
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")
    add("--from-json", type=Path, metavar="FILE", help="print the results in this file instead of measuring")
    add("--docs", action="store_true", help="with --from-json, update the table in performance.md")


def run(options: argparse.Namespace, console: Console) -> int:
    rows = [row for name, row in ROWS.items() if options.only.search(name)]
    if not rows:
        raise BenchError("--only matches no row. --list prints their names")
    if options.docs and options.from_json is None:
        raise BenchError("--docs needs --from-json, with the results of a full run")
    if options.list:
        console.out(*(row.name for row in rows), sep="\n", highlight=False)
        return 0
    result = tables.load(options.from_json, FeaturesReport) if options.from_json else _measure(rows, options, console)
    console.out(f"\n{_format(result)}", highlight=False)
    write_json(options.json, result, console)
    if options.docs:
        _publish(result)
    return 0


def _measure(rows: Sequence[Row], options: argparse.Namespace, console: Console) -> FeaturesReport:
    # Our commands must run this tree's code, from cached bytecode as after an installation.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ |= {"PYTHONPATH": str(ROOT), "KVSTORE_CLUSTER_FILE": "none"}
    sizes = Sizes(
        key_bytes=options.key_bytes, value_bytes=options.value_bytes, scale=options.scale, window_s=options.window
    )
    result = FeaturesReport(
        machine=machine.describe(options.scratch or Path(tempfile.gettempdir())),
        commit=current_commit(),
        command=report.command_line(sys.argv[1:]),
        started=f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC",
        etcd_version=etcd.installed_version() if any(row.peer is Peer.ETCD for row in rows) else "",
        sqlite_version=sqlite3.sqlite_version,
        rounds=options.rounds,
        sizes=sizes,
        timings={row.name: Timing(row.peer) for row in rows},
    )
    groups: dict[tuple[Group, Peer], list[Row]] = {}
    for row in rows:
        groups.setdefault((row.group, row.peer), []).append(row)
    for round_index in range(options.rounds):
        for (group, peer), group_rows in groups.items():
            started_at = time.monotonic()
            for is_ours in (False, True) if round_index % 2 else (True, False):
                for name, seconds in systems.measure(group_rows, is_ours, sizes, options.scratch).items():
                    timing = result.timings[name]
                    (timing.ours_s if is_ours else timing.theirs_s).append(seconds)
            elapsed_s = time.monotonic() - started_at
            console.out(f"round {round_index + 1}: {group}, against {peer} ({elapsed_s:.0f} s)", highlight=False)
            for row in group_rows:
                console.out(f"  {result.timings[row.name].ratios[-1]:6.2f}  {row.name}", highlight=False)
    return result


def _format(result: FeaturesReport) -> str:
    sizes = result.sizes
    versions = " and ".join(filter(None, (result.etcd_version, f"SQLite {result.sqlite_version}")))
    caption = (
        f"Commit {result.commit}, {result.started}: {report.format_machine(result.machine)}. With {versions}. "
        f"Keys have {sizes.key_bytes:,} bytes, and values {sizes.value_bytes:,} unless the row says otherwise. "
        f"Each ratio is the median of {result.rounds} alternating rounds, followed by their range. "
        "Above 1, kvstore is slower."
    )
    if sizes.scale != 1:
        caption += f" The numbers of records and jobs are multiplied by {sizes.scale:g}."
    worst_first = sorted(result.timings.items(), key=lambda item: -median(item[1].ratios))
    rows = [
        (name, format_spread(timing.ratios), _duration(timing.ours_s), _duration(timing.theirs_s), timing.peer)
        for name, timing in worst_first
    ]
    header = ("interface: feature", "our time / the peer's", "our time", "the peer's", "peer")
    return f"{tables.wrap(caption)}\n\n{markdown.table(header, rows)}"


def _duration(rounds_s: Sequence[float]) -> str:
    seconds = median(rounds_s)
    factor, unit = (1, "s") if seconds >= 1 else (1e3, "ms") if seconds >= 1e-3 else (1e6, "µs")
    return f"{markdown.number(seconds * factor)} {unit}"


def _publish(result: FeaturesReport) -> None:
    """Write the table into the performance page. Raises BenchError if the results are not fit to publish."""
    if result.timings.keys() != ROWS.keys() or result.sizes != Sizes() or result.rounds < ROUNDS_MIN:
        raise BenchError(f"publishing needs every row, the default sizes and at least {ROUNDS_MIN} rounds")
    tables.check_repeatable(result.commit, result.etcd_version)
    page = tables.PERFORMANCE_PAGE
    page.write_text(tables.with_table(page.read_text(encoding="utf-8"), "features", _format(result)), encoding="utf-8")
