"""Generates the README's tables from the benchmarks' JSON files."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import TypeVar

import msgspec
from msgspec import Struct

from bench.commands import compare, crowd, report, sale
from bench.commands.compare import Comparison
from bench.common import markdown
from bench.common.markdown import number
from bench.common.results import ROUNDS_MIN, BenchError, Measurement, Report, merge_rounds, select_rounds
from bench.crowd.figures import DRAIN_GOODPUT, FAIRNESS, GOODPUT, LONGEST_WAIT, UNCONFIRMED_CHARGES
from bench.crowd.measure import AMPLE, Result
from bench.peers import etcd

_T = TypeVar("_T")


class Summary(Struct, kw_only=True):
    """The results of all benchmarks. `shops` maps file names, without the suffix, to sale and visit runs."""

    store: Report
    shops: dict[str, Comparison] = {}
    crowds: crowd.CrowdReport | None = None


class _Row(Struct, frozen=True):
    name: str
    workload: str
    connections: int
    is_latency: bool = False


# File name -> row title, in table order. These rows follow the store's.
SHOPS = {"sale-whole": "whole sales", "sale-real": "real orders", "sale-bare": "bare sales", "visit": "visits"}
_STORE_ROWS = (
    _Row("linearizable get, 64 connections", "get", 64),
    _Row("put, 256 connections", "put", 256),
    _Row("put, 1 connection, p50", "put", 1, is_latency=True),
)


def read(directory: Path) -> Summary:
    """Read the results that the commands wrote with `--json`. Only `core.json` is required."""

    def load(file: Path, result_type: type[_T]) -> _T:
        try:
            return msgspec.json.decode(file.read_bytes(), type=result_type)
        except (OSError, msgspec.DecodeError) as error:
            raise BenchError(f"cannot read results from {file}: {error}") from None

    def load_optional(name: str, result_type: type[_T]) -> _T | None:
        return load(directory / name, result_type) if (directory / name).exists() else None

    return Summary(
        store=load(directory / "core.json", Report),
        shops={name: run for name in SHOPS if (run := load_optional(f"{name}.json", Comparison))},
        crowds=load_optional("crowd.json", crowd.CrowdReport),
    )


def readme_tables(summary: Summary) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each README table whose figures were measured."""
    yield "figures", overview(summary, ROUNDS_MIN)
    if summary.crowds is not None:
        yield "crowd", _format_crowd(summary.crowds)


def with_table(page: str, name: str, table: str) -> str:
    """Return the page with `table` between the markers for `name`. Raises BenchError if a marker is missing."""
    begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
    before, _, rest = page.partition(begin)
    _, end_marker, after = rest.partition(end)
    if not end_marker:
        raise BenchError(f"the table's markers are missing. Add the lines {begin} and {end}")
    return f"{before}{begin}\n\n{table}\n\n{end}{after}"


def overview(summary: Summary, rounds_min: int = 1) -> str:
    """Format the main figures as Markdown. Raises BenchError if a ratio has fewer than `rounds_min` rounds."""
    runs = {title: summary.shops[name] for name, title in SHOPS.items() if name in summary.shops}
    points = [run.measurements for run in runs.values()] + [list(summary.store.measurements)]
    caption = (
        f"Commit {summary.store.commit}, {summary.store.started}: {report.format_machine(summary.store.machine)}. "
        "Three nodes, fsync on. Each ratio is the median of alternating rounds, followed by their range. "
        f"{report.noise_warning([point for group in points for point in merge_rounds(group)])}"
    )
    rows = []
    for row in _STORE_ROWS:
        ours, theirs = (
            select_rounds(summary.store.measurements, system, row.workload, row.connections)
            for system in (report.OURS, etcd.SYSTEM)
        )
        if ours:
            rows.append(_cells(f"store alone: {row.name}", ours, theirs, rounds_min, row.is_latency))
    rows += [row for title, run in runs.items() for row in _shop_rows(title, run, rounds_min)]
    return f"{_wrap(caption)}\n\n{markdown.table(('', 'kvstore', 'peer', 'kvstore is'), rows)}"


def _format_crowd(run: crowd.CrowdReport) -> str:
    """Format the working tree's main figures for each `ample` scenario."""
    columns: dict[str, list[Result]] = {}
    for result in run.results:
        kind, _, multiple = result.scenario.partition(":")
        if result.system == compare.WORKING_TREE and kind == AMPLE:
            columns.setdefault(multiple, []).append(result)
    if not columns or not all(result.is_clean for rounds in columns.values() for result in rounds):
        raise BenchError(f"`{run.command}` has no `{AMPLE}` scenario, or failed an audit. Run the benchmark again")
    rows = [
        (name, *(crowd.format_median(rounds, name) for rounds in columns.values()))
        for name in (GOODPUT, DRAIN_GOODPUT, FAIRNESS, UNCONFIRMED_CHARGES, LONGEST_WAIT)
        if any(name in result.figures for result in run.results)
    ]
    caption = _wrap(f"From `{run.command}`, on {run.machine.cpu}. Medians of the rounds.")
    return f"{caption}\n\n{markdown.table(('buyers, as a multiple of capacity', *columns), rows)}"


def _rate(measurement: Measurement) -> float:
    return measurement.per_second


def _leader_cpu_us(measurement: Measurement) -> float:
    return measurement.cpu_us_per_op.get("leader", 0.0)


def _for_system(measurements: Sequence[Measurement], system: str) -> list[Measurement]:
    return [measurement for measurement in measurements if measurement.system == system]


def _shop_rows(name: str, run: Comparison, rounds_min: int) -> Iterator[tuple[str, str, str, str]]:
    """Yield a row for each of our shops, compared with the fastest peer of the same variant, such as ", cache off".

    Peers are recognised by the absence of a leader process.
    """
    shops = {measurement.system: _for_system(run.measurements, measurement.system) for measurement in run.measurements}
    for system, ours in shops.items():
        if system.startswith(sale.OURS):
            variant = system.removeprefix(sale.OURS)
            peers = [
                rounds for other, rounds in shops.items() if other.endswith(variant) and not _leader_cpu_us(rounds[0])
            ]
            fastest = max(peers, key=lambda rounds: median(map(_rate, rounds)), default=[])
            yield _cells(f"**{name}{variant}**: {run.switched_on}", ours, fastest, rounds_min)


def _cells(
    name: str, ours: list[Measurement], theirs: list[Measurement], rounds_min: int, is_latency: bool = False
) -> tuple[str, str, str, str]:
    """Build a table row, computing one ratio per round. Raises BenchError if there are too few rounds."""
    unit = " ms" if is_latency else "/s"
    our_values, their_values = (
        [(result.p50_ms or 0.0) if is_latency else result.per_second for result in rounds] for rounds in (ours, theirs)
    )
    if not theirs:
        return name, number(median(our_values)) + unit, "", ""
    if len(theirs) < rounds_min:
        raise BenchError(
            f"'{name}' has {len(theirs)} rounds, too few to publish. Measure it with --rounds {rounds_min}"
        )
    speedups = [their / our if is_latency else our / their for our, their in zip(our_values, their_values, strict=True)]
    if median(speedups) >= 1:
        verdict = f"{compare.format_spread(speedups)} times as fast"
    else:
        verdict = f"**{compare.format_spread([1 / speedup for speedup in speedups])} times slower**"
    return name, number(median(our_values)) + unit, f"{theirs[0].system}: {number(median(their_values))}{unit}", verdict


def _wrap(text: str) -> str:
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)
