"""`python -m bench core`: measure kvstore and etcd on the same machine, one at a time.

Each round starts fresh clusters, in alternating order. The first round measures the full matrix, and later rounds
repeat only the main points.
"""

from __future__ import annotations

import secrets
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

import msgspec
from msgspec import Struct
from rich.console import Console

from bench.commands import report
from bench.common import machine
from bench.common.cluster import MeasuredCluster, leader_of, prepare
from bench.common.processes import run_tool
from bench.common.results import ROUNDS_MIN, BenchError, Measurement, Report, write_json
from bench.peers.etcd import Durations, Etcd
from bench.store import load, workloads
from bench.store.load import Load, Point
from bench.store.workloads import Kind
from tests.support.rig.cluster import ROOT, free_ports
from tests.support.rig.process import Process, python, wait_until

# The kvstore points that every round measures, including those in the README's table.
_EVERY_ROUND = (
    Point(kind=Kind.PUT, connections=1),
    Point(kind=Kind.PUT, connections=256),
    Point(kind=Kind.GET, connections=64),
    Point(kind=Kind.ORDER_HOT, connections=64),
    Point(kind=Kind.ORDER_MANY, connections=64),
)
_MATRIX = tuple(
    Point(kind=kind, connections=connections, pipeline=pipeline)
    for kind in Kind
    for connections, pipeline in ((1, 1), (8, 1), (64, 1), (256, 1), (64, 16))
)
_CEILING = (Point(kind=Kind.PUT, connections=256), Point(kind=Kind.ORDER_HOT, connections=64, pipeline=16))


class Options(Struct, frozen=True, kw_only=True):
    peers: tuple[str, ...]
    endpoints: tuple[str, ...] = ()
    rounds: int = ROUNDS_MIN
    is_brief: bool = False
    window_s: float = 10.0
    warmup_s: float = 2.0
    keys: int = 2000
    generators: int = 1
    kinds: tuple[Kind, ...] = tuple(Kind)
    scratch: Path | None = None
    json: Path | None = None


def run(options: Options, console: Console) -> Report:
    """Run the benchmark and print the report. Raises BenchError if etcd is missing, a request fails or a node exits."""
    durations = Durations(options.keys, options.warmup_s, options.window_s, options.generators)
    peers = {"etcd": Etcd(durations)} if "etcd" in options.peers else {}
    started = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name)
        runner = _Runner(options, peers, scratch, console)
        described = machine.describe(scratch)
        ceiling = () if options.is_brief else tuple(runner.ceiling())
        measurements = tuple(runner.rounds())
    result = Report(
        machine=described,
        commit=_commit(),
        command=report.command_line(sys.argv[1:]),
        started=started,
        window_s=options.window_s,
        warmup_s=options.warmup_s,
        generator_ceiling=ceiling,
        measurements=measurements,
    )
    report.show(result, console)
    write_json(options.json, result, console)
    return result


def _commit() -> str:
    try:
        return run_tool(["git", "-C", str(ROOT), "describe", "--always", "--dirty"], timeout_s=30.0).strip()
    except (BenchError, OSError):  # not a git checkout
        return "unknown"


class _Runner:
    def __init__(self, options: Options, peers: dict[str, Etcd], scratch: Path, console: Console) -> None:
        self._options = options
        self._peers = peers
        self._scratch = scratch
        self._console = console
        self._load = Load(
            keys=options.keys,
            warmup_s=options.warmup_s,
            window_s=options.window_s,
            generators=options.generators,
            scratch=scratch,
        )
        # Order ids include the run number to avoid collisions. An existing cluster may contain orders from earlier
        # runs, so its numbering starts at random.
        self._runs = count(secrets.randbelow(9000) if options.endpoints else 0)

    def ceiling(self) -> Iterator[Measurement]:
        """Measure the generator's maximum request rate, to show whether it is the bottleneck."""
        (port,) = free_ports(1)
        with Process(self._scratch / "answerer.log", python("bench.store.answerer", str(port))) as server:
            server.wait_for_port(port)
            for point in _CEILING:
                pids = {"answerer": [server.pid]}
                yield load.measure("answerer", f"127.0.0.1:{port}", pids, point, self._load, next(self._runs))

    def rounds(self) -> Iterator[Measurement]:
        matrix = [point for point in _MATRIX if point.kind in self._options.kinds]
        repeated = [point for point in _EVERY_ROUND if point.kind in self._options.kinds]
        for turn in range(self._options.rounds):
            everything = turn == 0 and not self._options.is_brief
            stores = [self._ours(turn, matrix if everything else repeated)]
            stores += [self._peer(turn, name, everything) for name in self._peers]
            for store in reversed(stores) if turn % 2 else stores:
                for one in store:
                    yield self._shown(turn, one)

    def _peer(self, turn: int, name: str, everything: bool) -> Iterator[Measurement]:
        peer, directory = self._peers[name], self._scratch / f"{name}-{turn}"
        directory.mkdir()
        with ExitStack() as stack:
            stack.callback(peer.stop)
            peer.start(directory)
            yield from peer.measure(everything)

    def _ours(self, turn: int, points: Sequence[Point]) -> Iterator[Measurement]:
        records = workloads.preparation(self._options.keys)
        if given := ",".join(self._options.endpoints):
            prepare(given, records)
            leader = wait_until("a leader", lambda: leader_of(given))
            for point in points:
                yield load.measure(report.GIVEN, leader, {}, point, self._load, next(self._runs))
                if leader_of(given) != leader:
                    raise BenchError("the leader changed during the run")
            return
        directory = self._scratch / f"kvstore-{turn}"
        directory.mkdir()
        with MeasuredCluster(directory) as cluster:
            prepare(cluster.url, records)
            for point in points:
                yield load.measure(
                    report.OURS, cluster.leader_address, cluster.pids, point, self._load, next(self._runs)
                )
                cluster.check()

    def _shown(self, turn: int, one: Measurement) -> Measurement:
        pipeline = f" x {one.pipeline}" if one.pipeline > 1 else ""
        self._console.print(
            f"{time.strftime('%H:%M:%S')} round {turn + 1}: {one.system}, {one.workload}, {one.connections}{pipeline}: "
            f"{one.per_second:,.0f}/s, p50 {one.p50_ms or 0:.2f} ms",
            highlight=False,
            style="dim",
        )
        return msgspec.structs.replace(one, round=turn)
