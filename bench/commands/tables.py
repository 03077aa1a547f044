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
from bench.common.results import ROUNDS_MIN, BenchError, Measurement, Report, merge_rounds, pick
from bench.crowd.figures import DRAINING, EARLIEST, GOODPUT, LONGEST_WAIT, UNCONFIRMED
from bench.crowd.measure import AMPLE, Result
from bench.peers import etcd

_T = TypeVar("_T")


class Summary(Struct, kw_only=True):
    """The results of all benchmarks. `shops` maps file names, without the suffix, to sale and visit runs."""

    store: Report
    shops: dict[str, Comparison] = {}
    crowds: crowd.Crowds | None = None


class _Row(Struct, frozen=True):
    """A row of the README's table."""

    name: str
    workload: str
    connections: int
    is_latency: bool = False


# File name -> row title, in table order. These rows follow the store's.
SHOPS = {"visit": "visits", "sale-whole": "whole sales", "sale-real": "real orders", "sale-bare": "bare sales"}
_STORE_ROWS = (
    _Row("linearizable get, 64 connections", "get", 64),
    _Row("put, 256 connections", "put", 256),
    _Row("put, 1 connection, p50", "put", 1, is_latency=True),
)


def read(directory: Path) -> Summary:
    """Read the results that the commands wrote with `--json`. Raises BenchError.

    `core.json` is required. `crowd.json` and the files named in `SHOPS` are optional.
    """

    def part(file: Path, kind: type[_T]) -> _T:
        try:
            return msgspec.json.decode(file.read_bytes(), type=kind)
        except (OSError, msgspec.DecodeError) as error:
            raise BenchError(f"cannot read results from {file}: {error}") from None

    def optional(name: str, kind: type[_T]) -> _T | None:
        return part(directory / name, kind) if (directory / name).exists() else None

    return Summary(
        store=part(directory / "core.json", Report),
        shops={name: run for name in SHOPS if (run := optional(f"{name}.json", Comparison))},
        crowds=optional("crowd.json", crowd.Crowds),
    )


def readme_tables(summary: Summary) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each README table whose figures were measured."""
    yield "figures", overview(summary, ROUNDS_MIN)
    if summary.crowds is not None:
        yield "crowd", _crowd(summary.crowds)


def with_table(page: str, name: str, table: str) -> str:
    """Return the page with `table` between the markers for `name`. Raises BenchError if a marker is missing."""
    begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
    before, _, rest = page.partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise BenchError(f"the table's markers are missing. Add the lines {begin} and {end}")
    return f"{before}{begin}\n\n{table}\n\n{end}{after}"


def overview(summary: Summary, rounds_min: int = 1) -> str:
    """Format the main figures and a description of the machine as Markdown.

    Raises BenchError if a ratio is based on fewer than `rounds_min` rounds.
    """
    runs = {title: summary.shops[name] for name, title in SHOPS.items() if name in summary.shops}
    points = [run.measurements for run in runs.values()] + [list(summary.store.measurements)]
    origin = (
        f"Commit {summary.store.commit}, {summary.store.started}: {report.machine_line(summary.store.machine)}. "
        "Three nodes, fsync on. Each ratio is the median of alternating rounds, followed by their range. "
        f"{report.noise([one for some in points for one in merge_rounds(some)])}"
    )
    rows = [row for title, run in runs.items() for row in _shop_rows(title, run, rounds_min)]
    for row in _STORE_ROWS:
        ours, theirs = (
            pick(summary.store.measurements, one, row.workload, row.connections) for one in (report.OURS, etcd.SYSTEM)
        )
        if ours:
            rows.append(_cells(f"store alone: {row.name}", ours, theirs, rounds_min, row.is_latency))
    return f"{_wrapped(origin)}\n\n{markdown.table(('', 'kvstore', 'peer', 'kvstore is'), rows)}"


def _crowd(run: crowd.Crowds) -> str:
    """Format the working tree's main figures for each `ample` scenario.

    Raises BenchError if there is no such scenario, or if an audit failed.
    """
    columns: dict[str, list[Result]] = {}
    for one in run.results:
        kind, _, multiple = one.scenario.partition(":")
        if one.system == compare.TREE and kind == AMPLE:
            columns.setdefault(multiple, []).append(one)
    if not columns or not all(one.is_clean for rounds in columns.values() for one in rounds):
        raise BenchError(f"`{run.command}` has no `{AMPLE}` scenario, or failed an audit. Measure the crowd again")
    rows = [
        (name, *(crowd.median_of(rounds, name) for rounds in columns.values()))
        for name in (GOODPUT, DRAINING, EARLIEST, UNCONFIRMED, LONGEST_WAIT)
    ]
    origin = _wrapped(f"From `{run.command}`, on {run.machine.cpu}. Medians of the rounds.")
    return f"{origin}\n\n{markdown.table(('buyers, as a multiple of capacity', *columns), rows)}"


def _rate(one: Measurement) -> float:
    return one.per_second


def _leader_us(one: Measurement) -> float:
    return one.cpu_us_per_op.get("leader", 0.0)


def _of(measurements: Sequence[Measurement], system: str) -> list[Measurement]:
    return [one for one in measurements if one.system == system]


def _shop_rows(name: str, run: Comparison, rounds_min: int) -> Iterator[tuple[str, str, str, str]]:
    """Yield a row for each of our shops, compared with the fastest peer of the same variant, such as ", cache off".

    Peers are recognised by the absence of a leader process.
    """
    shops = {one.system: _of(run.measurements, one.system) for one in run.measurements}
    for system, ours in shops.items():
        if system.startswith(sale.OURS):
            variant = system.removeprefix(sale.OURS)
            peers = [some for other, some in shops.items() if other.endswith(variant) and not _leader_us(some[0])]
            fastest = max(peers, key=lambda some: median(map(_rate, some)), default=[])
            yield _cells(f"**{name}{variant}**: {run.switched_on}", ours, fastest, rounds_min)


def _cells(
    name: str, ours: list[Measurement], theirs: list[Measurement], rounds_min: int, is_latency: bool = False
) -> tuple[str, str, str, str]:
    """Build a table row, computing one ratio per round. Raises BenchError if there are too few rounds."""
    unit = " ms" if is_latency else "/s"
    own, other = ([(one.p50_ms or 0.0) if is_latency else one.per_second for one in some] for some in (ours, theirs))
    if not theirs:
        return name, number(median(own)) + unit, "", ""
    if len(theirs) < rounds_min:
        raise BenchError(
            f"'{name}' has {len(theirs)} rounds, too few to publish. Measure it with --rounds {rounds_min}"
        )
    speeds = [their / our if is_latency else our / their for our, their in zip(own, other, strict=True)]
    if median(speeds) >= 1:
        verdict = f"{compare.spread(speeds)} times as fast"
    else:
        verdict = f"**{compare.spread([1 / one for one in speeds])} times slower**"
    return name, number(median(own)) + unit, f"{theirs[0].system}: {number(median(other))}{unit}", verdict


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)
