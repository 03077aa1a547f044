"""Generates the tables of the README and of docs/store/performance.md from the benchmarks' JSON files."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import TypeVar

import msgspec
from msgspec import Struct

from bench.commands import compare, report, sale
from bench.commands.compare import Comparison
from bench.common import markdown
from bench.common.markdown import number
from bench.common.results import ROUNDS_MIN, BenchError, Measurement, Report, merge_rounds, select_rounds
from bench.peers import etcd
from bench.store import clients
from tests.support.imports import ROOT

README = ROOT / "README.md"
PERFORMANCE_PAGE = ROOT / "docs/store/performance.md"
_T = TypeVar("_T")


class Summary(Struct, kw_only=True):
    """The results of all benchmarks. `shops` maps file names, without the suffix, to sale and visit runs."""

    store: Report
    shops: dict[str, Comparison] = {}


class _Row(Struct, frozen=True):
    name: str
    workload: str
    connections: int
    pipeline: int = 1
    peer: str = "etcd"
    is_latency: bool = False


# File name -> row title, in table order. These rows follow the store's.
SHOPS = {"sale-whole": "whole sales", "sale-real": "real orders", "sale-bare": "bare sales", "visit": "visits"}
_STORE_ROWS = (
    *(
        _Row(style.workload(kind), style.workload(kind), 1, style.callers, f"etcd with {style.etcd_library}")
        for style in clients.STYLES
        for kind in clients.KINDS
    ),
    _Row("get, pre-encoded, 64 connections", "get", 64),
    _Row("put, pre-encoded, 256 connections", "put", 256),
    _Row("put, pre-encoded, 1 connection, p50", "put", 1, is_latency=True),
)
# File name -> row title in the README, which shows only the first variant of each run.
_README_SHOPS = {"sale-whole": "sales with tax, invoice and emails", "sale-bare": "sales without them"}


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
    )


def published_tables(summary: Summary) -> Iterator[tuple[Path, str, str]]:
    """Yield the page, name and text of each table."""
    yield PERFORMANCE_PAGE, "figures", overview(summary, ROUNDS_MIN)
    yield README, "figures", _format_highlights(summary)


def with_table(page: str, name: str, table: str) -> str:
    """Return the page with `table` between the markers for `name`. Raises BenchError if a marker is missing."""
    begin = f"<!-- {name}: begin -->"
    end = f"<!-- {name}: end -->"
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
        ours, theirs = _store_rounds(summary.store, row)
        if ours:
            rows.append(_cells(row.name, ours, theirs, rounds_min, row.is_latency))
    rows += [row for title, run in runs.items() for row in _shop_rows(title, run, rounds_min)]
    return f"{_wrap(caption)}\n\n{markdown.table(('', 'kvstore', 'peer', 'kvstore is'), rows)}"


def _format_highlights(summary: Summary) -> str:
    """Format a few median rates for the README."""
    comparisons = {row.name: _store_rounds(summary.store, row) for row in _STORE_ROWS if not row.is_latency}
    for name, title in _README_SHOPS.items():
        if name in summary.shops:
            _, ours, theirs = next(_shop_rounds(summary.shops[name]))
            comparisons[title] = (ours, theirs)
    rows = [
        (title, number(_median_rate(ours)), f"{theirs[0].system}: {number(_median_rate(theirs))}" if theirs else "")
        for title, (ours, theirs) in comparisons.items()
        if ours
    ]
    machine = summary.store.machine
    caption = _wrap(f"Three nodes with fsync share {machine.cores} cores ({machine.cpu}) with their clients.")
    return f"{caption}\n\n{markdown.table(('per second', 'kvstore', 'compared with'), rows)}"


def _median_rate(rounds: Sequence[Measurement]) -> float:
    return median(measurement.per_second for measurement in rounds)


def _leader_cpu_us(measurement: Measurement) -> float:
    return measurement.cpu_us_per_op.get("leader", 0.0)


def _for_system(measurements: Sequence[Measurement], system: str) -> list[Measurement]:
    return [measurement for measurement in measurements if measurement.system == system]


def _store_rounds(store: Report, row: _Row) -> tuple[list[Measurement], list[Measurement]]:
    """Return our rounds and etcd's."""
    ours = select_rounds(store.measurements, report.OURS, row.workload, row.connections, row.pipeline)
    theirs = select_rounds(store.measurements, etcd.SYSTEM, row.workload, row.connections, row.pipeline)
    return ours, [msgspec.structs.replace(measurement, system=row.peer) for measurement in theirs]


def _shop_rows(name: str, run: Comparison, rounds_min: int) -> Iterator[tuple[str, str, str, str]]:
    for variant, ours, theirs in _shop_rounds(run):
        yield _cells(f"**{name}{variant}**: {run.switched_on}", ours, theirs, rounds_min)


def _shop_rounds(run: Comparison) -> Iterator[tuple[str, list[Measurement], list[Measurement]]]:
    """Yield each variant of our shop, such as ", cache off", with its rounds and those of its fastest peer.

    Peers are recognised by the absence of a leader process.
    """
    shops = {measurement.system: _for_system(run.measurements, measurement.system) for measurement in run.measurements}
    for system, ours in shops.items():
        if system.startswith(sale.OURS):
            variant = system.removeprefix(sale.OURS)
            peers = [
                rounds for other, rounds in shops.items() if other.endswith(variant) and not _leader_cpu_us(rounds[0])
            ]
            yield variant, ours, max(peers, key=_median_rate, default=[])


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
