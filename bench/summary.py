"""`python -m bench report`: runs `core`, `http`, the open loop and `tail`, and makes one page with plots from them.

All figures go into report.json. The page, the plots and the table of the README are made from this file alone.
"""

from __future__ import annotations

import argparse
import textwrap
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec import Struct
from rich.console import Console

from bench import bounds, core, http, markdown, report, tail
from bench.arguments import between, some_of
from bench.markdown import number
from bench.paced import Latencies
from bench.peers import etcd, postgres
from bench.peers.web import fastapi, flask
from bench.processes import CHECKOUT, run_tool
from bench.results import BenchError, Measurement, Report, median_p50_ms, median_per_second, merge_rounds, pick
from bench.websystem import Workload

BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"
_STORES, _SERVICES = ("etcd", "postgres"), ("fastapi", "flask")


class Summary(Struct, kw_only=True):
    """All results. If a part of the run has failed, that part and the later ones are empty."""

    commit: str
    store: Report
    services: Report | None = None
    over_load: list[Latencies] = []
    long_run: tail.Tail | None = None

    @property
    def measurements(self) -> tuple[Measurement, ...]:
        return self.store.measurements + (self.services.measurements if self.services else ())


class _Row(Struct, frozen=True):
    """A row of the README's table. Of several `peers`, and of their `variants` of the workload, the best one counts."""

    name: str
    workload: str
    connections: int
    peers: tuple[str, ...] = ()
    variants: tuple[str, ...] = ()
    pipeline: int = 1
    is_latency: bool = False


_ROWS = (
    _Row("put, 256 connections", "put", 256, (etcd.SYSTEM,)),
    _Row("put, 1 connection, p50", "put", 1, (etcd.SYSTEM,), is_latency=True),
    _Row("linearizable get, 64 connections", "get", 64, (etcd.SYSTEM,)),
    _Row("order of one hot product, 64 connections", "order-hot", 64, (postgres.SYSTEM,), postgres.TRANSACTIONS),
    _Row("order over 1,000 products, 64 connections", "order-1000", 64, (postgres.SYSTEM,)),
    _Row("put, 64 connections of 16 in flight", "put", 64, (etcd.SYSTEM,), pipeline=16),
    _Row("`POST /v1/orders`, one hot product", Workload.ORDERS, http.CONNECTIONS, (fastapi.SYSTEM,)),
    _Row("`GET /user/{id}`", Workload.USERS, http.CONNECTIONS, tuple(map(flask.system_name, flask.WORKER_CLASSES))),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Measure the store, the services and other systems (the peers), and then the slowest writes (the tail). Write "
        "one report with plots. It takes half an hour, and needs the programs of `make bench-deps`."
    )
    add, peers = parser.add_argument, _STORES + _SERVICES
    add("--quick", action="store_true", help="one round, short windows, and a short tail with few records")
    add("--peers", type=some_of(peers), default=",".join(peers), help="some of %(default)s; or none")
    add("--rounds", type=between(1, 100), help="how often each system is measured (default: 3; quick: 1)")
    add("--window", type=between(1, 60), help="seconds measured for each figure (default: 10; quick: 2)")
    add("--seconds", type=between(1, 7200), help="length of the tail's steady phase (default: 120; quick: 20)")
    add("--scratch", type=Path, help="directory for the data; its disk is measured (default: temporary)")
    add("--out", type=Path, default=Path("build/bench"), help="directory for the report (default: %(default)s)")
    add("--from-json", type=Path, metavar="FILE", help="do not measure; draw the report again from its report.json")
    add("--readme", action="store_true", help="also write the table of README.md")


def run(options: argparse.Namespace, console: Console) -> int:
    """Write the report and return 0, even if a threshold is not met. Raises BenchError."""
    options.out.mkdir(parents=True, exist_ok=True)
    file = options.from_json or options.out / "report.json"
    if options.from_json is None:
        for so_far in _measure(options, console):
            bounds.write_json(file, so_far, console)
    try:
        summary = msgspec.json.decode(file.read_bytes(), type=Summary)
    except (OSError, msgspec.DecodeError) as error:
        raise BenchError(f"cannot read the report {file}: {error}") from None
    page = options.out / "report.md"
    page.write_text("\n\n".join(_paragraphs(summary, options.out)) + "\n", encoding="utf-8")
    console.out(f"\n{overview(summary)}\n\nopen {page}", highlight=False)
    if options.readme:
        readme = CHECKOUT / "README.md"
        readme.write_text(with_figures(readme.read_text(encoding="utf-8"), summary), encoding="utf-8")
        console.print(f"written to {readme}")
    return 0


def _measure(options: argparse.Namespace, console: Console) -> Iterator[Summary]:
    """Yield the results after each part. So a late failure does not lose the earlier parts."""
    window_s = options.window or (2 if options.quick else 10)
    shared = {
        "rounds": options.rounds or (1 if options.quick else 3),
        "window_s": window_s,
        "warmup_s": 1.0 if options.quick else 2.0,
        "scratch": options.scratch,
    }
    stores = core.Options(peers=tuple(name for name in _STORES if name in options.peers), **shared)
    services = http.Options(peers=tuple(name for name in _SERVICES if name in options.peers), **shared)
    writes = tail.Options(steady_s=20, records=20_000) if options.quick else tail.Options()
    writes = msgspec.structs.replace(
        writes,
        rounds=stores.rounds,
        steady_s=options.seconds or writes.steady_s,
        most_s=2 * window_s,
        with_etcd="etcd" in options.peers,
        scratch=options.scratch,
    )
    summary = Summary(commit=_commit(), store=core.run(stores, console))
    yield summary
    summary.services = http.run(services, console)
    yield summary
    summary.over_load = tail.over_load(writes, window_s, console)
    yield summary
    summary.long_run = tail.measure(writes, console)
    yield summary


def _commit() -> str:
    try:
        return run_tool(["git", "-C", str(CHECKOUT), "describe", "--always", "--dirty"], timeout_s=30.0).strip()
    except (BenchError, OSError):  # the source came without git
        return "unknown"


def with_figures(page: str, summary: Summary) -> str:
    """Return the page with the overview between its two marks. Raises BenchError if a mark is missing."""
    before, _, rest = page.partition(BEGIN)
    _, found, after = rest.partition(END)
    if not found:
        raise BenchError(f"README.md has no place for the table. Add the lines {BEGIN} and {END}")
    return f"{before}{BEGIN}\n\n{overview(summary)}\n\n{END}{after}"


def overview(summary: Summary) -> str:
    """Return the main figures in Markdown, with the machine and the settings that they come from."""
    rounds = 1 + max(one.round for one in summary.measurements)
    origin = (
        f"`make bench` at commit {summary.commit}, {summary.store.started}: "
        f"{report.machine_line(summary.store.machine)}. Three nodes, fsync on. Windows of {summary.store.window_s:g} s"
        f"{f', medians of up to {rounds} rounds' if rounds > 1 else ', one round'}. "
        f"{report.noise(merge_rounds(summary.measurements))}"
    )
    rows = [cells for row in _ROWS if (cells := _cells(row, summary))]
    if (long_run := summary.long_run) is not None:
        for one in long_run.thresholds[:3]:
            peer = f"{etcd.SYSTEM}: {number(one.theirs)} ms" if one.theirs else ""
            rows.append((f"{long_run.rate:,.0f} puts/s, {one.name}", f"{number(one.ours)} ms", peer, number(one.ratio)))
    return f"{textwrap.fill(origin, 120)}\n\n{markdown.table(('', 'kvstore', 'peer', 'ratio'), rows)}"


def _cells(row: _Row, summary: Summary) -> tuple[str, ...]:
    """Return the cells of a row, or no cells if it was not measured."""
    median, unit = (median_p50_ms, " ms") if row.is_latency else (median_per_second, "/s")

    def best(systems: tuple[str, ...]) -> tuple[float, str] | None:
        found = [
            (value, system)
            for system in systems
            for workload in row.variants or (row.workload,)
            if (value := median(pick(summary.measurements, system, workload, row.connections, row.pipeline)))
        ]
        return min(found, default=None) if row.is_latency else max(found, default=None)

    ours, theirs = best((report.OURS, http.OURS)), best(row.peers)
    if ours is None:
        return ()
    peer = (f"{theirs[1]}: {number(theirs[0])}{unit}", number(ours[0] / theirs[0])) if theirs else ("", "")
    return row.name, number(ours[0]) + unit, *peer


def _paragraphs(summary: Summary, out: Path) -> Iterator[str]:
    """Yield the paragraphs of the page, and write its plots into `out`."""
    from bench import plots  # matplotlib is slow to import, and the other commands do not need it

    merged = merge_rounds(summary.measurements)
    yield "# Benchmark report"
    yield overview(summary)
    yield f"The command was `{summary.store.command}`. `bench/README.md` explains each figure."
    thresholds = summary.store.thresholds + (summary.services.thresholds if summary.services else ())
    thresholds += summary.long_run.thresholds if summary.long_run else ()
    yield markdown.table(
        ("threshold", "is", "required", "met"),
        [(one.name, number(one.ratio), one.required, report.MET[one.met]) for one in thresholds],
    )
    sections = [
        ("Throughput over connections", "throughput.svg", plots.throughput(merged), ""),
        ("Processor time for each operation", "processor.svg", plots.processor_time(merged), ""),
    ]
    if summary.over_load:
        steps = tail.latency_table("per second", [(number(one.per_second), one) for one in summary.over_load])
        sections.append(("Latency over load", "latency.svg", plots.latency(summary.over_load), steps))
    if summary.long_run is not None:
        sections.append(("The tail", "tail.svg", plots.timeline(summary.long_run), tail.describe(summary.long_run)))
    for title, file, figure, text in sections:
        figure.savefig(out / file)
        yield f"## {title}\n\n![{title}]({file})\n\n{text}".strip()
    yield "## All measurements\n\nEach line is the round with the median throughput."
    yield markdown.table(
        ("workload", "connections x in flight", "system", "per second", "p50 ms", "p99 ms", "p99.9 ms", "CPU µs"),
        [
            (
                one.workload,
                f"{one.connections} x {one.pipeline}",
                one.system,
                *map(number, (one.per_second, one.p50_ms, one.p99_ms, one.p999_ms)),
                ", ".join(f"{part} {number(used)}" for part, used in one.cpu_us_per_op.items()),
            )
            for one in sorted(merged, key=lambda one: (one.workload, one.pipeline, one.connections))
        ],
    )
