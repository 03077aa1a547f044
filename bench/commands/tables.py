"""Generates the tables of the README and of docs/store/performance.md from the benchmarks' JSON files."""

from __future__ import annotations

import textwrap
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import TypeVar

import msgspec
from msgspec import Struct

from bench.commands import compare, failover, report, sale
from bench.commands.compare import Comparison
from bench.commands.failover import FailoverReport
from bench.common import markdown
from bench.common.markdown import number
from bench.common.results import ROUNDS_MIN, BenchError, Measurement, Report, merge_rounds, select_rounds
from bench.failover.trial import Fault
from bench.peers import etcd
from bench.peers.web import sale as web_sale
from bench.rig.environment import ROOT
from bench.store import clients
from bench.store.load import BACKGROUND_PUTS_PER_SECOND

README = ROOT / "README.md"
PERFORMANCE_PAGE = ROOT / "docs/store/performance.md"
_HEADER = ("", "kvstore", "peer", "kvstore is")
_T = TypeVar("_T")


class Summary(Struct, kw_only=True):
    """The results of all benchmarks. `shops` maps file names, without the suffix, to sale and visit runs."""

    store: Report
    slow_disk: Report | None = None
    failover: FailoverReport | None = None
    shops: dict[str, Comparison] = {}


class _Row(Struct, frozen=True):
    name: str
    workload: str
    connections: int
    pipeline: int = 1
    peer: str = "etcd"


# File name -> row title, in table order. These rows follow the store's.
SHOPS = {"sale-whole": "whole sales", "sale-real": "real orders", "sale-bare": "bare sales", "visit": "visits"}
_CLIENT_ROWS = tuple(
    _Row(style.workload(kind), style.workload(kind), 1, style.callers, f"etcd with {style.etcd_library}")
    for style in clients.STYLES
    for kind in clients.KINDS
)
_GETS = _Row("get, 64 connections", "get", 64)
_PUTS = _Row("put, 256 connections", "put", 256)
_LONE_PUT = _Row("put, 1 connection", "put", 1)
_SERVER_ROWS = (
    _GETS,
    _Row(f"get, 1 connection, during {BACKGROUND_PUTS_PER_SECOND} puts/s", "get-during-puts", 1),
    _PUTS,
    _Row("put, 8 connections", "put", 8),
    _LONE_PUT,
)


def load(file: Path, result_type: type[_T]) -> _T:
    try:
        return msgspec.json.decode(file.read_bytes(), type=result_type)
    except (OSError, msgspec.DecodeError) as error:
        raise BenchError(f"cannot read results from {file}: {error}") from None


def read(directory: Path) -> Summary:
    """Read the results that the commands wrote with `--json`. Only `core.json` is required."""

    def load_optional(name: str, result_type: type[_T]) -> _T | None:
        return load(directory / name, result_type) if (directory / name).exists() else None

    return Summary(
        store=load(directory / "core.json", Report),
        slow_disk=load_optional("slow-disk.json", Report),
        failover=load_optional("failover.json", FailoverReport),
        shops={name: run for name in SHOPS if (run := load_optional(f"{name}.json", Comparison))},
    )


def published_tables(summary: Summary) -> Iterator[tuple[Path, str, str]]:
    """Yield the page, name and text of each table. Raises BenchError if the results are not fit to publish."""
    if not (summary.slow_disk and summary.failover and {"sale-whole", "sale-bare"} <= summary.shops.keys()):
        raise BenchError("some results are missing. Run all the commands in docs/store/performance.md")
    _check_comparable(summary, summary.slow_disk, summary.failover)
    for system, rounds_min in failover.ROUNDS.items():
        trials = summary.failover.outcomes.get(system, {}).get(Fault.FREEZE, [])
        _check_rounds(f"failover of {system}", trials, rounds_min)
    yield PERFORMANCE_PAGE, "figures", overview(summary, ROUNDS_MIN)
    yield PERFORMANCE_PAGE, "failover", _format_failover(summary.failover)
    yield PERFORMANCE_PAGE, "slow disk", _format_slow_disk(summary.slow_disk)
    yield README, "figures", _format_highlights(summary, summary.failover)


def _check_comparable(summary: Summary, slow_disk: Report, failovers: FailoverReport) -> None:
    """Raise BenchError unless all results come from one commit, one kind of machine and one current etcd."""
    runs: list[Report | FailoverReport | Comparison] = [summary.store, slow_disk, failovers, *summary.shops.values()]
    sources = {
        "commits": {run.commit for run in runs},
        "machines": {f"{run.machine.cpu} with {run.machine.cores} cores" for run in runs},
        "versions of etcd": {summary.store.etcd_version, slow_disk.etcd_version, failovers.versions.get("etcd", "")},
    }
    for name, values in sources.items():
        if len(values) > 1:
            raise BenchError(f"the results come from different {name}: {sorted(values)}. Repeat the outdated runs")
    check_repeatable(summary.store.commit, summary.store.etcd_version)


def check_repeatable(commit: str, etcd_version: str) -> None:
    """Raise BenchError unless results come from a commit and a current etcd."""
    if commit.endswith(("-dirty", "unknown")):
        raise BenchError("nobody could repeat these results. Measure in a git clone without uncommitted changes")
    if warning := etcd.version_warning(etcd_version):
        raise BenchError(warning)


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
    rows = list(_store_rows(summary.store, _CLIENT_ROWS + _SERVER_ROWS, rounds_min))
    rows += [row for title, run in runs.items() for row in _shop_rows(title, run, rounds_min)]
    if version := summary.store.etcd_version:
        caption = f"{caption.rstrip()} {etcd.version_warning(version) or f'The peer is {version}.'}"
    return f"{wrap(caption)}\n\n{markdown.table(_HEADER, rows)}"


def _format_failover(result: FailoverReport) -> str:
    # Omit our own version number, which between releases still names the previous one.
    peers = dict.fromkeys(version for name, version in result.versions.items() if name not in failover.OURS)
    caption = f"Commit {result.commit}, against {', '.join(peers)}."
    return f"{wrap(caption)}\n\n{failover.format_outcomes(result.outcomes)}"


def _format_slow_disk(store: Report) -> str:
    caption = (
        f"With the delay, a sync took {store.machine.fdatasync_512_p50_ms:.1f} ms. "
        f"{report.noise_warning(merge_rounds(store.measurements))}"
    )
    return f"{wrap(caption)}\n\n{markdown.table(_HEADER, _store_rows(store, _SERVER_ROWS, ROUNDS_MIN))}"


def _format_highlights(summary: Summary, failovers: FailoverReport) -> str:
    """Format a few medians for the README."""

    def pause(system: str) -> str:
        return f"{number(median(outcome.pause_s for outcome in failovers.outcomes[system][Fault.FREEZE]))} s"

    def store_row(row: _Row) -> tuple[str, str, str]:
        ours, theirs = _store_rounds(summary.store, row)
        _check_rounds(row.name, theirs, ROUNDS_MIN)
        return row.name, _format_rate_and_p99(ours), f"{row.peer}: {_format_rate_and_p99(theirs)}"

    def sales(name: str, system: str) -> str:
        rounds = _for_system(summary.shops[name].measurements, system)
        _check_rounds(f"{name}, {system}", rounds, ROUNDS_MIN)
        return _format_rate(rounds)

    peers_pauses = f"etcd: {pause('etcd')}, tuned {pause('etcd-tuned')}; PostgreSQL with Patroni: {pause('patroni')}"
    slowest_purchase_s = max(outcome.slowest_s for outcome in failovers.outcomes["shop"][Fault.FREEZE])
    shop_pause = f"{pause('shop')}; slowest purchase {number(slowest_purchase_s)} s"
    replicated, _ = web_sale.SYSTEMS["fastapi-replicated"]
    rows = [
        ("**pause after losing the leader's machine**", pause("kvstore"), peers_pauses),
        ("the same for the shop, which also loses a worker", shop_pause, ""),
        store_row(_GETS),
        store_row(_PUTS),
        store_row(_LONE_PUT),
        ("sales with tax, invoice and emails", sales("sale-whole", sale.OURS), ""),
        ("sales without them", sales("sale-bare", sale.OURS), f"{replicated}: {sales('sale-bare', replicated)}"),
    ]
    machine = summary.store.machine
    caption = wrap(f"Three nodes with fsync share {machine.cores} cores ({machine.cpu}) with their clients.")
    header = ("median", "kvstore", f"{failovers.versions['etcd']}, or PostgreSQL")
    return f"{caption}\n\n{markdown.table(header, rows)}"


def _format_rate(rounds: Sequence[Measurement]) -> str:
    return f"{number(_median_rate(rounds))}/s"


def _format_rate_and_p99(rounds: Sequence[Measurement]) -> str:
    text = f"{_format_rate(rounds)}, p99 {number(median(measurement.p99_ms or 0 for measurement in rounds))} ms"
    for kind in rounds[0].latencies_ms:
        text += f" ({kind}s: {number(median(measurement.latencies_ms[kind][1] for measurement in rounds))} ms)"
    return text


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


def _store_rows(store: Report, rows: Sequence[_Row], rounds_min: int) -> Iterator[tuple[str, str, str, str]]:
    for row in rows:
        ours, theirs = _store_rounds(store, row)
        if ours:
            yield _cells(row.name, ours, theirs, rounds_min, _format_rate_and_p99)


def _shop_rows(name: str, run: Comparison, rounds_min: int) -> Iterator[tuple[str, str, str, str]]:
    """Yield a row for each variant of our shop, such as ", cache off", and each of its peers.

    Peers are recognised by the absence of a leader process.
    """
    shops = {measurement.system: _for_system(run.measurements, measurement.system) for measurement in run.measurements}
    for system, ours in shops.items():
        if system.startswith(sale.OURS):
            variant = system.removeprefix(sale.OURS)
            peers = [
                rounds for other, rounds in shops.items() if other.endswith(variant) and not _leader_cpu_us(rounds[0])
            ]
            for theirs in peers or [[]]:
                yield _cells(f"**{name}{variant}**: {run.switched_on}", ours, theirs, rounds_min, _format_rate)


def _check_rounds(name: str, rounds: Sequence[object], rounds_min: int) -> None:
    if len(rounds) < rounds_min:
        raise BenchError(
            f"'{name}' has {len(rounds)} rounds, too few to publish. Measure it with --rounds {rounds_min}"
        )


def _cells(
    name: str,
    ours: list[Measurement],
    theirs: list[Measurement],
    rounds_min: int,
    format_rounds: Callable[[list[Measurement]], str],
) -> tuple[str, str, str, str]:
    """Build a table row, computing one ratio per round. Raises BenchError if there are too few rounds."""
    if not theirs:
        return name, format_rounds(ours), "", ""
    _check_rounds(name, theirs, rounds_min)
    speedups = [our.per_second / their.per_second for our, their in zip(ours, theirs, strict=True)]
    if median(speedups) >= 1:
        verdict = f"{compare.format_spread(speedups)} times as fast"
    else:
        verdict = f"**{compare.format_spread([1 / speedup for speedup in speedups])} times slower**"
    return name, format_rounds(ours), f"{theirs[0].system}: {format_rounds(theirs)}", verdict


def wrap(text: str) -> str:
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)
