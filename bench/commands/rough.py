"""`python -m bench rough`, or a bare `make bench`: one short round of `core`, `failover` and `sale`, without peers.

It writes no JSON files, so `report --docs` cannot publish its figures.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from rich.console import Console

from bench.commands import core, failover, report
from bench.common import markdown
from bench.common.arguments import absolute_path, between
from bench.common.markdown import number
from bench.common.results import Measurement, Report
from bench.failover.trial import Fault, Outcome
from bench.sale import measure as sale
from bench.sale import orders
from bench.sale.shop import OurShop
from bench.store.workloads import Kind

_PLOT = "failover.png"
_CAVEAT = """These figures are rough, because each comes from one short round.
For the full comparison with etcd, FastAPI, PostgreSQL and django-oscar, run:

    make bench-deps            # once; installs Debian packages with sudo
    make bench BENCH=report    # slow"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Measure the store, a failover and the sale in about two minutes. Needs no other program."
    add("--window", type=between(0.5, 60, float), default=4, help="seconds per store workload (default: %(default)s)")
    add(
        "--out",
        type=absolute_path,
        default="build/bench/rough",
        help="directory for the report, on the disk to measure (default: %(default)s)",
    )


def run(options: argparse.Namespace, console: Console) -> int:
    from bench.commands import plots  # matplotlib is slow to import, and most commands do not need it

    log = partial(console.out, highlight=False)
    scratch = options.out  # /tmp is often in memory, where syncs cost nothing
    scratch.mkdir(parents=True, exist_ok=True)

    log("1 of 3: gets and puts on three nodes")
    store = _measure_store(options.window, scratch, console)
    log("\n2 of 3: freezing and killing the leader during writes")
    outcomes = failover.measure_rounds({"kvstore": 1}, scratch, log).outcomes
    failover.check_our_writes(outcomes)
    log("\n3 of 3: paid sales, each with tax, an invoice and emails")
    sales = _measure_sales(2 * options.window, scratch, log)  # sales complete in waves, a second or more apart

    text = "\n\n".join(_paragraphs(store, outcomes["kvstore"], sales))
    plots.failovers(outcomes).savefig(options.out / _PLOT)
    page = options.out / "report.md"
    page.write_text(f"# Rough benchmark\n\n{text}\n\n![Writes during a failover]({_PLOT})\n", encoding="utf-8")
    log(f"\n{text}\n\nReport: {page}\nPlot:   {options.out / _PLOT}")
    return 0


def _measure_store(window_s: float, scratch: Path, console: Console) -> Report:
    kinds = (Kind.PUT, Kind.GET)
    options = core.Options(
        peers=(), rounds=1, is_brief=True, window_s=window_s, warmup_s=window_s / 4, kinds=kinds, scratch=scratch
    )
    return core.measure(options, console)


def _measure_sales(window_s: float, scratch: Path, log: Callable[[str], None]) -> Measurement:
    load = sale.Run(is_priced=True, has_documents=True, window_s=window_s)
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=scratch) as directory:
        return sale.measure(OurShop(), load, orders.synthetic(), Path(directory), log)


def _paragraphs(store: Report, outcomes: Mapping[Fault, Sequence[Outcome]], sales: Measurement) -> Iterator[str]:
    measurements = [*store.measurements, sales]
    yield f"{store.started}: {report.format_machine(store.machine)}."
    yield markdown.table(
        ("workload", "in flight", "per second", "p50 ms", "p99 ms"),
        [
            (
                result.workload,
                str(result.connections * result.pipeline),
                *map(number, (result.per_second, result.p50_ms, result.p99_ms)),
            )
            for result in measurements
        ],
    )
    yield "Plain `put` and `get` use a load generator. The other puts and gets use our client in one Python process."
    yield markdown.table(
        ("failure of the leader", "pause in writes, s", "failed", "lost", "repeated"),
        [
            (fault, number(outcome.pause_s), *map(str, (outcome.failed, outcome.lost, outcome.repeated)))
            for fault, (outcome,) in outcomes.items()
        ],
    )
    if warning := report.noise_warning(measurements):
        yield warning
    yield _CAVEAT
