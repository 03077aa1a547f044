"""`python -m bench compare COMMIT`: compare the speed of the working tree with that of a commit.

Because machine speed drifts, each workload runs on both trees back to back, in alternating order. Each round yields one
ratio, and the median is reported.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

import msgspec
from msgspec import Struct
from rich.console import Console

from bench.commands import report
from bench.common import machine, markdown
from bench.common.arguments import absolute_path, between, subset_of
from bench.common.processes import run_tool
from bench.common.results import BenchError, Machine, Measurement, write_json
from bench.peers.etcd import Etcd, LoadSettings
from bench.rig.environment import ROOT
from bench.rig.process import Process
from bench.sale import measure as sale
from bench.store.load import Point
from bench.store.workloads import Kind
from bench.visit import measure as visit

WORKING_TREE = "working tree"
KEYS = 2000  # as in `python -m bench core`
PRICED_SALES = "paid sales with tax, shipping and a coupon"
SALES_WITH_DOCUMENTS = "paid sales with tax, shipping, a coupon, an invoice and mails"
# Name on the command line -> workload, connections, peer.
_WORKLOADS = {
    "sale": (sale.WORKLOAD, sale.BUYERS, ""),
    "sale-priced": (PRICED_SALES, sale.BUYERS, ""),
    "sale-documents": (SALES_WITH_DOCUMENTS, sale.BUYERS, ""),
    "visit": (visit.WORKLOAD, visit.VISITORS, ""),
    "order-hot": (Kind.ORDER_HOT, 64, ""),
    "put": (Kind.PUT, 1, "etcd"),
    "get": (Kind.GET, 64, ""),
}
_DEFAULT_WORKLOADS = [name for name in _WORKLOADS if not name.startswith("sale-") and name != "visit"]
# A measurement takes at most a minute, plus start-up time.
_TIMEOUT_S = 300.0

# Starts a system with its data in a directory, measures it, and stops it.
_Measure = Callable[[Path], Measurement]


class Comparison(Struct, frozen=True, kw_only=True):
    machine: Machine
    commit: str = ""
    command: str
    switched_on: str = ""  # the features enabled in our first shop, as shown in performance.md
    measurements: list[Measurement]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = (
        "Measure the working tree and a commit alternately, and print the ratios. It takes a few minutes, and "
        "requires `make bench-deps`. bench/README.md explains the figures."
    )
    add("commit", help="the commit to compare with, for example HEAD")
    add(
        "--workloads", type=subset_of(_WORKLOADS), default=",".join(_DEFAULT_WORKLOADS),
        help=f"any of {','.join(_WORKLOADS)} (default: %(default)s)",
    )  # fmt: skip
    add(
        "--peers",
        type=subset_of(_PEERS),
        default=",".join(_PEERS),
        help="other systems to measure, or none (default: %(default)s)",
    )
    add("--rounds", type=between(1, 100), default=3, help="rounds per system (default: %(default)s)")
    add("--window", type=between(1, 60), default=3, help="seconds per measurement (default: %(default)s)")
    add("--scratch", type=absolute_path, help="data directory, on the disk to measure (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        commit = extract(options.commit, scratch / "source")
        result = Comparison(
            machine=machine.describe(scratch), command=report.command_line(sys.argv[1:]), measurements=[]
        )
        for round_index, system, measure in _schedule(options, {WORKING_TREE: ROOT, commit: scratch / "source"}):
            with tempfile.TemporaryDirectory(dir=scratch) as data:
                measurement = msgspec.structs.replace(measure(Path(data)), system=system, round=round_index)
            console.out(
                f"round {round_index + 1}: {measurement.workload}, {system}: {measurement.per_second:,.0f}/s",
                highlight=False,
            )
            result.measurements.append(measurement)
    header = ("workload", "figure", WORKING_TREE, "compared with", "baseline", "ratio")
    parts = (
        f"\n{report.format_machine(result.machine)}\n{result.command}: median (lowest to highest) of the rounds",
        markdown.table(header, rows(result.measurements)),
        report.noise_warning(result.measurements),
    )
    console.out(*parts, sep="\n\n", highlight=False)
    write_json(options.json, result, console)
    return 0


def rows(measurements: Sequence[Measurement]) -> Iterator[tuple[str, ...]]:
    """Yield a table row for each figure that was measured for both the working tree and another system."""
    rounds: dict[tuple[str, str], list[dict[str, float]]] = {}
    for measurement in measurements:
        workload = f"{measurement.workload} at {measurement.connections}"
        rounds.setdefault((workload, measurement.system), []).append(_figures(measurement))
    for (workload, system), others in rounds.items():
        for figure in rounds[workload, WORKING_TREE][0]:
            if system != WORKING_TREE and all(other.get(figure) for other in others):
                ours = [figures[figure] for figures in rounds[workload, WORKING_TREE]]
                theirs = [figures[figure] for figures in others]
                ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
                yield workload, figure, format_spread(ours), system, format_spread(theirs), format_spread(ratios)


def _figures(measurement: Measurement) -> dict[str, float]:
    cpu_us = {role: used for role, used in measurement.cpu_us_per_op.items() if role != "generator"}
    if "orders" in cpu_us:
        cpu_us["all"] = sum(cpu_us.values())  # as in `python -m bench sale`
    if "leader" in cpu_us:
        cpu_us["leader + followers"] = cpu_us["leader"] + cpu_us["followers"]
    cpu_figures = {f"CPU µs, {role}": used for role, used in cpu_us.items()}
    medians = {f"p50 ms, {kind}": p50 for kind, (p50, _) in measurement.latencies_ms.items()}
    return {"per second": measurement.per_second, "p50 ms": measurement.p50_ms or 0.0, **medians, **cpu_figures}


def format_spread(values: Sequence[float]) -> str:
    middle, lowest, highest = map(markdown.number, (median(values), min(values), max(values)))
    return f"{middle} ({lowest} to {highest})" if len(values) > 1 else middle


def extract(commit: str, tree: Path) -> str:
    """Extract a commit into the new directory `tree`, and return its short hash. Raises BenchError."""
    git = ["git", "-C", str(ROOT)]
    archive = f"{tree}.tar"
    short_hash = run_tool(
        [*git, "rev-parse", "--verify", "--short", f"{commit}^{{commit}}"], timeout_s=_TIMEOUT_S
    ).strip()
    run_tool([*git, "archive", "--output", archive, short_hash], timeout_s=_TIMEOUT_S)
    tree.mkdir()
    run_tool(["tar", "-xf", archive, "-C", str(tree)], timeout_s=_TIMEOUT_S)
    return short_hash


def extract_with_our_bench(commit: str, tree: Path) -> str:
    """Extract a commit as `extract` does, and replace its benchmark code with that of the working tree."""
    short_hash = extract(commit, tree)
    # Keep the commit's proxy.py, which depends on its Caddyfile.
    shutil.copytree(ROOT / "bench", tree / "bench", ignore=shutil.ignore_patterns("proxy.py"), dirs_exist_ok=True)
    return short_hash


def _schedule(options: argparse.Namespace, trees: dict[str, Path]) -> Iterator[tuple[int, str, _Measure]]:
    """Yield (round, system, function) for each measurement, in running order."""
    settings = LoadSettings(KEYS, min(2, options.window), options.window)
    for round_index in range(options.rounds):
        for name in options.workloads:
            workload, connections, peer = _WORKLOADS[name]
            for system in reversed(trees) if round_index % 2 else trees:
                measure = partial(_measure_tree, system, trees[system], workload, connections, settings)
                yield round_index, system, measure
            if peer in options.peers:
                yield round_index, peer, partial(_PEERS[peer], settings)


def _measure_tree(
    system: str, tree: Path, workload: str, connections: int, settings: LoadSettings, data: Path
) -> Measurement:
    arguments = (workload, connections, settings.warmup_s, settings.window_s, data)
    # -P keeps the script's directory off sys.path, and PYTHONPATH takes precedence over an installed kvstore.
    command = [sys.executable, "-P", str(tree / "bench/side.py"), *map(str, arguments)]
    child = Process(data / "side.log", command, environment={"PYTHONPATH": str(tree)}, directory=tree).start()
    try:
        if child.reap(_TIMEOUT_S) != 0:
            raise BenchError(f"{workload} failed on {system}:\n{child.describe()}")
    finally:
        child.stop()
    return msgspec.json.decode((data / "result.json").read_bytes(), type=Measurement)


def _measure_etcd(settings: LoadSettings, data: Path) -> Measurement:
    peer = Etcd(settings)
    with ExitStack() as stack:
        stack.callback(peer.stop)
        peer.start(data)
        return peer.measure_point(Point(kind=Kind.PUT, connections=1))


_PEERS = {"etcd": _measure_etcd}
