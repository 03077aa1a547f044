"""`python -m bench indexes`: the CPU time of inserts with and without indexes, and of a page of an index."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rich.console import Console

from bench.commands.compare import extract, format_spread
from bench.common import markdown
from bench.common.arguments import between
from bench.common.processes import run_tool
from bench.rig.environment import ROOT

_INSERTS = 50_000
_SMALL_RECORDS = 20_000
_TIMEOUT_S = 1800.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Measure an embedded store's CPU time in alternating rounds. It takes about five minutes."
    add("--against", default="HEAD", help="the commit to compare plain inserts with (default: %(default)s)")
    add("--records", type=between(200, 10_000_000), default=2_000_000, help="the larger store (default: %(default)s)")
    add("--rounds", type=between(1, 100), default=5, help="rounds of each comparison (default: %(default)s)")


def run(options: argparse.Namespace, console: Console) -> int:
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as directory:
        scratch = Path(directory)
        commit = extract(options.against, scratch / "tree")
        pages = []
        for name, records in (("large", options.records), ("small", _SMALL_RECORDS)):
            console.out(f"loading {records:,} records", highlight=False)
            _measure("load", ROOT, scratch / name, records)
            pages.append(partial(_measure, "page", ROOT, scratch / name, records))
        comparisons = {
            "insert with two indexes, against a transaction that maintains them": [
                partial(_measure_inserts, workload, ROOT) for workload in ("indexes", "recipe")
            ],
            f"insert without indexes, against {commit}": [
                partial(_measure_inserts, "plain", tree) for tree in (ROOT, scratch / "tree")
            ],
            f"page of 50 among {options.records:,} records, against {_SMALL_RECORDS:,}": pages,
        }
        rows = []
        for title, (ours, baseline) in comparisons.items():
            console.out(title, highlight=False)
            rows.append((title, *_compare(ours, baseline, options.rounds)))
    console.out(markdown.table(("median (lowest to highest)", "CPU µs", "baseline", "ratio"), rows), highlight=False)
    return 0


def _compare(ours: Callable[[], float], baseline: Callable[[], float], rounds: int) -> list[str]:
    results: dict[Callable[[], float], list[float]] = {ours: [], baseline: []}
    for number in range(rounds):
        for measure in reversed(results) if number % 2 else results:
            results[measure].append(measure())
    ratios = [our / their for our, their in zip(results[ours], results[baseline], strict=True)]
    return [format_spread(values) for values in (results[ours], results[baseline], ratios)]


def _measure_inserts(workload: str, tree: Path) -> float:
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-") as directory:
        return _measure(workload, tree, Path(directory), _INSERTS)


def _measure(workload: str, tree: Path, store: Path, records: int) -> float:
    # -P keeps the script's directory off sys.path, and PYTHONPATH takes precedence over an installed kvstore.
    command = [sys.executable, "-P", str(ROOT / "bench/store/ledger.py"), workload, str(store), str(records)]
    return float(run_tool(command, environment=os.environ | {"PYTHONPATH": str(tree)}, timeout_s=_TIMEOUT_S))
