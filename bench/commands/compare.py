"""`python -m bench compare COMMIT`: compare the speed of the working tree with that of a commit.

Because machine speed drifts, each workload runs on both trees back to back, in alternating order. Each round yields one
ratio, and the median is reported.
"""

from __future__ import annotations

import argparse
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
from bench.common.arguments import absolute, between, some_of
from bench.common.processes import run_tool
from bench.common.results import BenchError, Machine, Measurement, write_json
from bench.peers.etcd import Durations, Etcd
from bench.sale import measure as sale
from bench.store.load import Point
from bench.store.workloads import Kind
from bench.visit import measure as visit
from tests.support.rig.cluster import ROOT
from tests.support.rig.process import Process

TREE = "working tree"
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
_USUAL = [name for name in _WORKLOADS if not name.startswith("sale-") and name != "visit"]
# A measurement takes at most a minute, plus start-up time.
_HANGS_S = 300.0

# Starts a system with its data in a directory, measures it, and stops it.
_Measure = Callable[[Path], Measurement]


class Comparison(Struct, frozen=True, kw_only=True):
    machine: Machine
    command: str
    switched_on: str = ""  # the features enabled in our first shop, as shown in the README's table
    measurements: list[Measurement]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = (
        "Measure the working tree and a commit alternately, and print the ratios. It takes a few minutes, and "
        "needs the programs of `make bench-deps`. bench/README.md explains the figures."
    )
    add("commit", help="the commit to compare with, for example HEAD")
    add(
        "--workloads", type=some_of(_WORKLOADS), default=",".join(_USUAL),
        help=f"any of {','.join(_WORKLOADS)} (default: %(default)s)",
    )  # fmt: skip
    add("--peers", type=some_of(_PEERS), default=",".join(_PEERS), help="other systems to measure: %(default)s or none")
    add("--rounds", type=between(1, 100), default=3, help="rounds per system (default: %(default)s)")
    add("--window", type=between(1, 60), default=3, help="seconds per measurement (default: %(default)s)")
    add("--scratch", type=absolute, help="data directory, on the disk to measure (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    """Run the comparison and print the results. Raises BenchError if the commit is unknown or a measurement fails."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        commit = extract(options.commit, scratch / "source")
        result = Comparison(
            machine=machine.describe(scratch), command=report.command_line(sys.argv[1:]), measurements=[]
        )
        for turn, system, measure in _turns(options, {TREE: ROOT, commit: scratch / "source"}):
            with tempfile.TemporaryDirectory(dir=scratch) as data:
                one = msgspec.structs.replace(measure(Path(data)), system=system, round=turn)
            console.out(f"round {turn + 1}: {one.workload}, {system}: {one.per_second:,.0f}/s", highlight=False)
            result.measurements.append(one)
    head = ("workload", "figure", TREE, "compared with", "its figure", "ratio")
    parts = (
        f"\n{report.machine_line(result.machine)}\n{result.command}: median (lowest to highest) of the rounds",
        markdown.table(head, rows(result.measurements)),
        report.noise(result.measurements),
    )
    console.out(*parts, sep="\n\n", highlight=False)
    write_json(options.json, result, console)
    return 0


def rows(measurements: Sequence[Measurement]) -> Iterator[tuple[str, ...]]:
    """Yield a table row for each figure that was measured for both the working tree and another system."""
    rounds: dict[tuple[str, str], list[dict[str, float]]] = {}
    for one in measurements:
        rounds.setdefault((f"{one.workload} at {one.connections}", one.system), []).append(_figures(one))
    for (workload, system), others in rounds.items():
        for figure in rounds[workload, TREE][0]:
            if system != TREE and all(other.get(figure) for other in others):
                ours, theirs = [one[figure] for one in rounds[workload, TREE]], [one[figure] for one in others]
                ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
                yield workload, figure, spread(ours), system, spread(theirs), spread(ratios)


def _figures(one: Measurement) -> dict[str, float]:
    cpu_us = {part: used for part, used in one.cpu_us_per_op.items() if part != "generator"}
    if "leader" in cpu_us:
        cpu_us["leader + followers"] = cpu_us["leader"] + cpu_us["followers"]
    named = {f"CPU µs, {part}": used for part, used in cpu_us.items()}
    medians = {f"p50 ms, {kind}": p50 for kind, (p50, _) in one.latencies_ms.items()}
    return {"per second": one.per_second, "p50 ms": one.p50_ms or 0.0, **medians, **named}


def spread(values: Sequence[float]) -> str:
    """Format the values as "median (minimum to maximum)"."""
    middle, lowest, highest = map(markdown.number, (median(values), min(values), max(values)))
    return f"{middle} ({lowest} to {highest})" if len(values) > 1 else middle


def extract(commit: str, tree: Path) -> str:
    """Extract a commit into the new directory `tree`, and return its short hash. Raises BenchError."""
    git, archive = ["git", "-C", str(ROOT)], f"{tree}.tar"
    short = run_tool([*git, "rev-parse", "--verify", "--short", f"{commit}^{{commit}}"], timeout_s=_HANGS_S).strip()
    run_tool([*git, "archive", "--output", archive, short], timeout_s=_HANGS_S)
    tree.mkdir()
    run_tool(["tar", "-xf", archive, "-C", str(tree)], timeout_s=_HANGS_S)
    # Before 3.0.0 the distribution was named kvstore, and the services do not start without its metadata.
    (tree / "kvstore-0.dist-info").mkdir()
    (tree / "kvstore-0.dist-info/METADATA").write_text("Name: kvstore\nVersion: 0\n")
    return short


def _turns(options: argparse.Namespace, trees: dict[str, Path]) -> Iterator[tuple[int, str, _Measure]]:
    """Yield (round, system, function) for each measurement, in running order."""
    durations = Durations(KEYS, min(2, options.window), options.window)
    for turn in range(options.rounds):
        for name in options.workloads:
            workload, connections, peer = _WORKLOADS[name]
            for system in reversed(trees) if turn % 2 else trees:
                yield turn, system, partial(_tree, system, trees[system], workload, connections, durations)
            if peer in options.peers:
                yield turn, peer, partial(_PEERS[peer], durations)


def _tree(system: str, tree: Path, workload: str, connections: int, durations: Durations, data: Path) -> Measurement:
    arguments = (workload, connections, durations.warmup_s, durations.window_s, data)
    # -P keeps the script's directory off sys.path, and PYTHONPATH takes precedence over an installed kvstore.
    command = [sys.executable, "-P", str(tree / "bench/side.py"), *map(str, arguments)]
    child = Process(data / "side.log", command, environment={"PYTHONPATH": str(tree)}, directory=tree).start()
    try:
        if child.reap(_HANGS_S) != 0:
            raise BenchError(f"{workload} failed on {system}:\n{child.describe()}")
    finally:
        child.stop()
    return msgspec.json.decode((data / "result.json").read_bytes(), type=Measurement)


def _etcd(durations: Durations, data: Path) -> Measurement:
    peer = Etcd(durations)
    with ExitStack() as stack:
        stack.callback(peer.stop)
        peer.start(data)
        return peer.measure_one(Point(kind=Kind.PUT, connections=1))


_PEERS = {"etcd": _etcd}
