"""`python -m bench import`: the CPU time and memory of importing products, from CSV and from a workbook."""

from __future__ import annotations

import argparse
import csv
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import count, islice
from pathlib import Path

import xlsxwriter
from rich.console import Console

from bench.commands.compare import extract, format_spread
from bench.common import machine, markdown
from bench.common.arguments import between
from bench.common.cluster import MeasuredCluster
from bench.common.results import BenchError
from bench.rig.environment import ROOT
from demo.seed.products import generate_product

_POLL_INTERVAL_S = 0.02
_SEED = 1
_DESCRIPTION_REPEATS = 6  # gives about 500 characters
_EMPTY_COLUMNS = 25  # Shopify exports about 50 columns, and most shops leave half of them empty


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Import products into an empty shop with the command. See bench/README.md."
    add("--rows", type=between(1, 1_000_000), default=50_000, help="rows in the file (default: %(default)s)")
    add("--rounds", type=between(1, 100), default=3, help="runs of each import (default: %(default)s)")
    add("--against", metavar="COMMIT", help="also import the CSV file with this commit's command")


def run(options: argparse.Namespace, console: Console) -> int:
    results = defaultdict[str, list[tuple[float, float]]](list)
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as directory:
        scratch = Path(directory)
        _write_files(list(islice(_rows(), options.rows)), scratch)
        imports = {"CSV": (ROOT, "products.csv"), "workbook": (ROOT, "products.xlsx")}
        if options.against:
            imports[f"CSV, {extract(options.against, scratch / 'tree')}"] = (scratch / "tree", "products.csv")
        for round_number in range(1, options.rounds + 1):
            for name, (tree, file) in imports.items():
                console.out(f"round {round_number}: {name}", highlight=False)
                with tempfile.TemporaryDirectory(dir=scratch) as data, MeasuredCluster(Path(data)) as cluster:
                    results[name].append(_measure(tree, scratch / file, cluster.url))
    rows = [(name, *map(format_spread, zip(*runs, strict=True))) for name, runs in results.items()]
    console.out(markdown.table((f"{options.rows:,} rows", "CPU seconds", "peak memory, MB"), rows), highlight=False)
    return 0


def _measure(tree: Path, file: Path, endpoints: str) -> tuple[float, float]:
    """Return the CPU seconds and the peak megabytes of the command, including its child processes."""
    command = [sys.executable, "-m", "services", "import", str(file), "--currency", "EUR", "--endpoints", endpoints]
    environment = os.environ | {"KVSTORE_CLUSTER_FILE": "none"}
    before = os.times()
    peak_bytes = 0
    with tempfile.TemporaryFile() as output:
        with subprocess.Popen(command, cwd=tree, env=environment, stdout=output, stderr=output) as process:
            while process.poll() is None:
                with suppress(FileNotFoundError, ProcessLookupError):  # a process has just exited
                    peak_bytes = max(peak_bytes, machine.resident_bytes([process.pid, *machine.children(process.pid)]))
                time.sleep(_POLL_INTERVAL_S)
        if process.returncode:
            output.seek(0)
            raise BenchError(f"the import failed: {output.read()[-1000:].decode(errors='replace')}")
    after = os.times()
    cpu_s = after.children_user + after.children_system - before.children_user - before.children_system
    return cpu_s, peak_bytes / 1e6


def _rows() -> Iterator[dict[str, object]]:
    for number in count(1):
        seeded = generate_product(_SEED, number)
        product = seeded.product
        first_row: dict[str, object] = {
            "Title": product.name,
            "Body (HTML)": f"<p>No. {number}</p>" + product.description * _DESCRIPTION_REPEATS,
            "Vendor": product.brand,
            "Type": seeded.category[-1],
            "Tags": ", ".join(product.tags),
            "Published": "true",
            "Gift Card": "false",
            **{f"Option{index} Name": name for index, name in enumerate(product.options, 1)},
        }
        for position, variant in enumerate(product.variants):
            yield {
                "Handle": product.handle,
                **({} if position else first_row),
                **{f"Option{index} Value": value for index, value in enumerate(variant.options, 1)},
                "Variant SKU": variant.sku,
                "Variant Grams": variant.weight_g,
                "Variant Inventory Tracker": "shopify",
                "Variant Inventory Qty": (number + position) % 100,
                "Variant Inventory Policy": "deny",
                "Variant Price": variant.price / 100,
                "Variant Compare At Price": variant.former_price / 100 or "",
                "Variant Requires Shipping": "true",
                "Variant Taxable": "true",
            }


def _write_files(rows: list[dict[str, object]], directory: Path) -> None:
    titles = [*dict.fromkeys(title for row in rows for title in row), *(f"Unused {n}" for n in range(_EMPTY_COLUMNS))]
    table: list[Sequence[object]] = [titles, *([row.get(title, "") for title in titles] for row in rows)]
    with (directory / "products.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows(table)
    with xlsxwriter.Workbook(directory / "products.xlsx") as workbook:
        sheet = workbook.add_worksheet()
        for number, cells in enumerate(table):
            sheet.write_row(number, 0, cells)
