"""`python -m bench sale`: options, shop variants, rounds and the result table."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace
from rich.console import Console

from bench.commands import compare, report
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.processes import current_commit
from bench.common.results import BenchError, Measurement, write_json
from bench.peers.web import sale as peer
from bench.sale import orders
from bench.sale.measure import BUYERS, Run, measure
from bench.sale.shop import OurShop
from bench.sale.system import SaleSystem
from services.contracts.orders import LINES_MAX

OURS = "ours"
# A slow provider requires more buyers to keep the shop busy. This is enough for 3,000 sales per second.
_BUYERS_PER_PROVIDER_MS = 3


class Variant(Struct, frozen=True):
    name: str
    run: Run
    system: Callable[[], SaleSystem] = OurShop


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    defaults = Run()
    parser.description = "Buyers order, pay, and wait until the payment is captured. See bench/README.md."
    add("--provider-ms", type=between(0, 2000), default=0, help="latency of each payment provider call (default: 0)")
    add("--workers", type=between(1, 64), default=1, help="worker processes (default: 1)")
    add("--two-requests", action="store_true", help="order and pay in separate requests")
    add("--poll", action="store_true", help="poll the order instead of waiting for the payment in the request")
    add("--bare", action="store_true", help="sell without tax, shipping, coupon, invoice and emails, as the peers do")
    add("--priced", action="store_true", help="with --bare: keep tax, shipping costs and the coupon")
    add("--documents", action="store_true", help="with --bare: keep the invoice and the email")
    add(
        "--aged",
        type=between(0, 10**7),
        default=0,
        metavar="SALES",
        help="run this many sales before measuring, to simulate an aged shop",
    )
    add(
        "--retention", type=between(0, 3600), default=0, metavar="SECONDS",
        help="measure the steady state by deleting MVCC history, idempotency records and events after this time",
    )  # fmt: skip
    add("--keep", type=Path, metavar="DIRECTORY", help="save the aged shop here, and reuse it in later runs")
    add("--each", action="store_true", help="compare each option separately with the baseline shop")
    add("--peers", type=subset_of(peer.SYSTEMS), default=(), help=f"with --bare: any of {','.join(peer.SYSTEMS)}")
    add("--replay", type=Path, metavar="FILE", help="replay the orders in this CSV file")
    add(
        "--buyers", type=between(1, 10_000),
        help=f"concurrent buyers (default: {BUYERS}, plus {_BUYERS_PER_PROVIDER_MS} per ms of provider latency)",
    )  # fmt: skip
    add("--rounds", type=between(0, 100), help="rounds per shop (default: 3, or 1 for a replay)")
    add(
        "--window",
        type=between(0.5, 600, float),
        default=defaults.window_s,
        help="seconds per measurement (default: %(default)s)",
    )
    add("--no-audit", action="store_true", help="skip the final audit, which is slow in an aged shop")
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def build_variants(options: argparse.Namespace, sales: int = 0) -> list[Variant]:
    """Return the variants that the options select, starting with the baseline. Raises BenchError."""
    # Deletions may lag by half the retention period, which must be small compared with the window.
    if 3 * options.retention > options.window or (options.retention and sales):
        raise BenchError("--retention requires a --window at least 3 times as long, and cannot be used with --replay")
    if options.peers and not options.bare:
        raise BenchError("--peers requires --bare, because the peers have no tax, invoices or emails")
    baseline = Run(warmup_s=min(Run().warmup_s, options.window), window_s=options.window, sales=sales)
    baseline = replace(baseline, is_priced=not options.bare, has_documents=not options.bare)
    requested_changes = {
        f"{options.provider_ms} ms provider latency": {"provider_ms": options.provider_ms},
        f"{options.workers} workers": {"workers": options.workers},
        "two requests": {"two_requests": options.two_requests},
        "polling": {"polls": options.poll},
        "tax, shipping and a coupon": {"is_priced": options.priced or baseline.is_priced},
        "invoices and emails": {"has_documents": options.documents or baseline.has_documents},
    }
    # Age and retention form a single variant. The warm-up lasts until the first new records are deleted.
    age_labels = [f"after {options.aged:,} sales"] if options.aged else []
    age_labels += [f"retention of {options.retention} s"] if options.retention else []
    warmup_s = baseline.warmup_s + options.retention
    requested_changes[", ".join(age_labels)] = {
        "aged": options.aged,
        "retention_s": options.retention,
        "warmup_s": warmup_s,
    }
    changes = {name: change for name, change in requested_changes.items() if replace(baseline, **change) != baseline}
    if options.each:
        runs = {OURS: baseline} | {name: replace(baseline, **change) for name, change in changes.items()}
    else:
        combined = {field: value for change in changes.values() for field, value in change.items()}
        runs = {", ".join([OURS, *changes]): replace(baseline, **combined)}
    ours = [
        Variant(name, replace(run, buyers=options.buyers or BUYERS + _BUYERS_PER_PROVIDER_MS * run.provider_ms))
        for name, run in runs.items()
    ]
    # Peers start empty, and do not support `?wait=`, tax or documents.
    load = replace(ours[0].run, aged=0, retention_s=0, polls=True, is_priced=False, has_documents=False)
    return ours + [Variant(name, load, system) for name, system in map(peer.SYSTEMS.__getitem__, options.peers)]


def run(options: argparse.Namespace, console: Console) -> int:
    log = partial(console.out, highlight=False)
    if options.replay and options.aged:
        raise BenchError("--aged cannot be used with --replay, because an aged shop has different products")
    demand = orders.read(options.replay, LINES_MAX) if options.replay else orders.synthetic()
    if demand.is_real:
        skipped = "; ".join(f"{count:,} {reason}" for reason, count in demand.skipped.items()) or "none"
        log(f"{len(demand.orders):,} orders for {len(demand.products):,} products. Invoices skipped: {skipped}")
    variants = build_variants(options, len(demand.orders) if demand.is_real else 0)
    if not options.bare:
        log("Each sale includes tax, shipping costs, a coupon, an invoice and emails. Use --bare to omit them.")
    rounds = (1 if demand.is_real else 3) if options.rounds is None else options.rounds
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        scratch.chmod(0o711)  # PostgreSQL runs as another user, and needs access to its subdirectory
        result = compare.Comparison(
            machine=machine.describe(scratch),
            commit=current_commit(),
            command=report.command_line(sys.argv[1:]),
            switched_on=_describe_features(variants[0].run, demand),
            measurements=[],
        )
        aged_directory = (
            options.keep or scratch
        ).resolve() / f"after-{options.aged}-sales-retention-{options.retention}"
        if options.aged and not aged_directory.exists():
            _create_aged_shop(
                aged_directory, Run(sales=options.aged, retention_s=options.retention, is_audited=False), demand, log
            )
        for round_index in range(rounds):
            for variant in reversed(variants) if round_index % 2 else variants:
                with tempfile.TemporaryDirectory(dir=scratch) as data:
                    if variant.run.aged:
                        shutil.copytree(aged_directory, data, dirs_exist_ok=True)
                        os.sync()  # keep the copy's writeback out of the measurement
                    os.chmod(data, 0o711)
                    load = replace(variant.run, is_audited=round_index == rounds - 1 and not options.no_audit)
                    log_round = partial(log, f"round {round_index + 1}, {variant.name}:")
                    measurement = measure(variant.system(), load, demand, Path(data), log_round)
                log_round(f"{measurement.per_second:,.0f}/s")
                result.measurements.append(replace(measurement, system=variant.name, round=round_index))
    if result.measurements:
        log(f"\n{report.format_machine(result.machine)}\n{result.command}: median (lowest to highest) of the rounds\n")
        log(markdown.table(("shop", "figure", "value", "ratio"), rows(result.measurements)))
        log(report.noise_warning(result.measurements))
        write_json(options.json, result, console)
    return 0


def _describe_features(run: Run, demand: orders.Demand) -> str:
    lines = f"{len(demand.orders):,} real orders" if demand.is_real else "one line"
    prices = "tax, shipping and a coupon" if run.is_priced else "no tax"
    return f"{lines}; card; {prices}; {'invoice and emails' if run.has_documents else 'no invoice or emails'}"


def rows(measurements: Sequence[Measurement]) -> Iterator[tuple[str, str, str, str]]:
    """Yield a table row for each shop and figure. Ratios are relative to the first shop in the same round."""
    shops: dict[str, list[dict[str, float]]] = {}
    for measurement in measurements:
        figures = {f"CPU µs, {role}": used for role, used in measurement.cpu_us_per_op.items()}
        figures["CPU µs, all"] = sum(measurement.cpu_us_per_op.values())
        shops.setdefault(measurement.system, []).append({"sales per second": measurement.per_second, **figures})
    baseline = shops[measurements[0].system]
    for shop, rounds in shops.items():
        for figure in rounds[0]:
            values = [sample[figure] for sample in rounds]
            ratio = ""
            if rounds is not baseline and all(base.get(figure) for base in baseline):
                ratio = compare.format_spread(
                    [value / base[figure] for value, base in zip(values, baseline, strict=True)]
                )
            yield shop, figure, compare.format_spread(values), ratio


def _create_aged_shop(destination: Path, run: Run, demand: orders.Demand, log: Callable[..., None]) -> None:
    """Run the sales, then atomically move the shop's and the provider's data to `destination`."""
    destination.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=destination.parent) as name:
        data = Path(name, "data")
        data.mkdir()
        measure(OurShop(), run, demand, data, partial(log, "aging:"))
        data.rename(destination)
