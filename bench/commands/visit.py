"""`python -m bench visit`: options, rounds and result tables."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from msgspec.structs import replace
from rich.console import Console

from bench.commands import compare, report
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.markdown import number
from bench.common.processes import current_commit
from bench.common.results import BenchError, Measurement, merge_rounds, write_json
from bench.peers.oscar import peer as oscar
from bench.visit.measure import Run, measure

_Log = Callable[[str], None]
_CACHE_CHOICES = {"on": True, "off": False}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    defaults = Run()
    parser.description = "Visitors browse the storefront, and a few of them buy. See bench/README.md."
    # Seed SKUs have five digits. Visitors are limited because each signs in before the run, which takes about 50 ms.
    add("--products", type=between(10, 99_999), default=defaults.products, help="catalogue size (default: %(default)s)")
    add("--visitors", type=between(1, 1000), default=defaults.visitors, help="concurrency (default: %(default)s)")
    add(
        "--cache",
        type=subset_of(_CACHE_CHOICES),
        default="on",
        help="each shop's page cache: on (default), off, or on,off",
    )
    add("--without-file-cache", action="store_true", help="also measure our shop with the storefront serving images")
    add("--peers", type=subset_of(["oscar"]), default=(), help="oscar: also measure django-oscar")
    add("--rounds", type=between(1, 100), default=1, help="rounds per shop (default: %(default)s)")
    add(
        "--window",
        type=between(0.5, 600, float),
        default=defaults.window_s,
        help="seconds per measurement (default: %(default)s)",
    )
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    log = partial(console.out, highlight=False)
    warmup_s = min(Run().warmup_s, options.window)
    if not options.cache:
        raise BenchError("--cache must be on, off, or on,off")
    load = Run(products=options.products, visitors=options.visitors, warmup_s=warmup_s, window_s=options.window)
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name, ExitStack() as stack:
        scratch = Path(name).resolve()
        scratch.chmod(0o711)  # PostgreSQL runs as another user, and needs access to its subdirectory
        result = compare.Comparison(
            machine=machine.describe(scratch),
            commit=current_commit(),
            command=report.command_line(sys.argv[1:]),
            switched_on=f"10 pages with images, {load.products:,} products; 3 % buy, with tax, invoice and emails",
            measurements=[],
        )
        runs = {f"cache {state}": replace(load, has_cache=_CACHE_CHOICES[state]) for state in options.cache}
        shops: dict[str, Callable[[_Log], Measurement]] = {}
        if options.peers:
            log(oscar.DIFFERENCES)
            caches = [settings.has_cache for settings in runs.values()]
            peer = stack.enter_context(oscar.running(load, caches, scratch / "oscar", partial(log, "Oscar:")))
        for variant, variant_run in runs.items():
            shops[f"ours, {variant}"] = partial(_measure_our_shop, variant_run, scratch)
            if options.peers:
                shops[f"{oscar.SYSTEM}, {variant}"] = partial(peer, variant_run)
            if options.without_file_cache:
                shops[f"ours, {variant}, no file cache"] = partial(
                    _measure_our_shop, replace(variant_run, has_file_cache=False), scratch
                )
        for round_index in range(options.rounds):
            for shop in reversed(shops) if round_index % 2 else shops:
                measurement = shops[shop](partial(log, f"round {round_index + 1}, {shop}:"))
                result.measurements.append(replace(measurement, system=shop, round=round_index))
    log(
        f"\n{report.format_machine(result.machine)}\n{result.command}: each shop's round with the median throughput",
        *map(format_details, merge_rounds(result.measurements)),
        format_rates(result.measurements),
        report.noise_warning(result.measurements),
        sep="\n\n",
    )
    write_json(options.json, result, console)
    return 0


def _measure_our_shop(load: Run, scratch: Path, log: _Log) -> Measurement:
    with tempfile.TemporaryDirectory(dir=scratch) as data:
        return measure(load, Path(data), log)


def format_rates(measurements: Sequence[Measurement]) -> str:
    """Format each shop's throughput as Markdown, with the first shop's speed-up over it in the same round."""
    shops: dict[str, list[float]] = {}
    for measurement in measurements:
        shops.setdefault(measurement.system, []).append(measurement.per_second)
    baseline = shops[measurements[0].system]
    rows = [
        (
            shop,
            compare.format_spread(rates),
            compare.format_spread([our / their for our, their in zip(baseline, rates, strict=True)]),
        )
        for shop, rates in shops.items()
    ]
    return markdown.table(("shop", "visits per second", "first shop's speed-up"), rows)


def format_details(measurement: Measurement) -> str:
    latencies = [(kind, number(p50), number(p99)) for kind, (p50, p99) in measurement.latencies_ms.items()]
    latencies.append(("all pages", number(measurement.p50_ms), number(measurement.p99_ms)))
    cpu_us = {**measurement.cpu_us_per_op, "all": sum(measurement.cpu_us_per_op.values())}
    parts = (
        f"{measurement.system}: {number(measurement.per_second)} visits per second",
        markdown.table(("request", "p50 ms", "p99 ms"), latencies),
        markdown.table(("process", "CPU ms per visit"), [(role, number(us / 1000)) for role, us in cpu_us.items()]),
    )
    return "\n\n".join(parts)
