"""The command line of `python -m bench visit`, and its tables."""

from __future__ import annotations

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from rich.console import Console

from bench.commands import compare, report
from bench.common import machine, markdown
from bench.common.arguments import absolute, between
from bench.common.markdown import number
from bench.common.results import Measurement, write_json
from bench.visit.measure import Run, measure


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add, usual = parser.add_argument, Run()
    parser.description = "Visitors browse the shop's pages, and a few of them buy. bench/README.md has the details."
    # The seed's SKUs have five digits. Each visitor signs in before the run, which takes some 50 ms.
    add("--products", type=between(10, 99_999), default=usual.products, help="in the catalogue (default: %(default)s)")
    add("--visitors", type=between(1, 1000), default=usual.visitors, help="at a time (default: %(default)s)")
    add("--window", type=between(0.5, 600, float), default=usual.window_s, help="seconds (default: %(default)s)")
    add("--no-cache", action="store_true", help="start the pages with --no-cache")
    add("--scratch", type=absolute, help="directory for the data; its disk is measured (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure, print and return 0. Raises BenchError if a response is wrong or the audit finds something."""
    say, warmup_s = partial(console.out, highlight=False), min(Run().warmup_s, options.window)
    load = Run(products=options.products, visitors=options.visitors, warmup_s=warmup_s, window_s=options.window)
    load = replace(load, has_cache=not options.no_cache)
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        described = machine.describe(scratch)
        measured = replace(measure(load, scratch, say), system="ours")
    result = compare.Comparison(machine=described, command=report.command_line(sys.argv[1:]), measurements=[measured])
    say(f"\n{report.machine_line(described)}\n{result.command}", tables(measured), report.noise([measured]), sep="\n\n")
    write_json(options.json, result, console)
    return 0


def tables(one: Measurement) -> str:
    """Return the throughput, the latencies and the CPU times as Markdown."""
    latencies = [(kind, number(p50), number(p99)) for kind, (p50, p99) in one.latencies_ms.items()]
    latencies.append(("all pages", number(one.p50_ms), number(one.p99_ms)))
    used = {**one.cpu_us_per_op, "all": sum(one.cpu_us_per_op.values())}
    parts = (
        f"{one.system}: {number(one.per_second)} visits a second",
        markdown.table(("request", "p50 ms", "p99 ms"), latencies),
        markdown.table(("process", "CPU ms for a visit"), [(role, number(us / 1000)) for role, us in used.items()]),
    )
    return "\n\n".join(parts)
