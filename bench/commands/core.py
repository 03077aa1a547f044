"""`python -m bench core`: measure kvstore and etcd in alternating rounds, each on a fresh cluster."""

from __future__ import annotations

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
from bench.common import machine, slow_disk
from bench.common.cluster import MeasuredCluster, populate
from bench.common.processes import current_commit
from bench.common.results import ROUNDS_MIN, BenchError, Measurement, Report, write_json
from bench.peers.etcd import KINDS, SYSTEM, Etcd, LoadSettings
from bench.rig.cluster import free_ports
from bench.rig.process import Process, python
from bench.store import clients, load, workloads
from bench.store.load import Load, Point
from bench.store.workloads import Kind

# The points that every round measures, including those in the published tables.
_MAIN_POINTS = (
    Point(kind=Kind.PUT, connections=1),
    Point(kind=Kind.PUT, connections=8),
    Point(kind=Kind.PUT, connections=256),
    Point(kind=Kind.GET, connections=64),
    Point(kind=Kind.GET_DURING_PUTS, connections=1),
    Point(kind=Kind.ORDER_HOT, connections=64),
    Point(kind=Kind.ORDER_MANY, connections=64),
)
_ALL_POINTS = tuple(
    Point(kind=kind, connections=connections, pipeline=pipeline)
    for kind in Kind
    for connections, pipeline in ((1, 1), (8, 1), (64, 1), (256, 1), (64, 16))
)
_GENERATOR_LIMIT_POINTS = (
    Point(kind=Kind.PUT, connections=256),
    Point(kind=Kind.ORDER_HOT, connections=64, pipeline=16),
)


class Options(Struct, frozen=True, kw_only=True):
    peers: tuple[str, ...]
    rounds: int = ROUNDS_MIN
    is_brief: bool = False
    window_s: float = 10.0
    warmup_s: float = 2.0
    keys: int = 2000
    generators: int = 1
    kinds: tuple[Kind, ...] = tuple(Kind)
    sync_delay_ms: float = 0.0
    scratch: Path | None = None
    json: Path | None = None


def run(options: Options, console: Console) -> Report:
    result = measure(options, console)
    report.print_report(result, console)
    write_json(options.json, result, console)
    return result


def measure(options: Options, console: Console) -> Report:
    if options.sync_delay_ms:
        slow_disk.restart_with_delayed_syncs(options.sync_delay_ms)
    settings = LoadSettings(options.keys, options.warmup_s, options.window_s, options.generators)
    peers = {"etcd": Etcd(settings)} if "etcd" in options.peers else {}
    if peers and not all(style.etcd_python.exists() for style in clients.STYLES):
        raise BenchError("etcd's Python clients are not installed. Run `make bench-deps`")
    started_at = datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC")
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name)
        runner = _Runner(options, peers, scratch, console)
        host = machine.describe(scratch)
        ceiling = () if options.is_brief else tuple(runner.measure_generator_limit())
        measurements = tuple(runner.rounds())
    return Report(
        machine=host,
        commit=current_commit(),
        etcd_version=peers["etcd"].version if peers else "",
        command=report.command_line(sys.argv[1:]),
        started=started_at,
        window_s=options.window_s,
        warmup_s=options.warmup_s,
        generator_ceiling=ceiling,
        measurements=measurements,
    )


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
        # Order ids include the run number to avoid collisions.
        self._run_numbers = count()

    def measure_generator_limit(self) -> Iterator[Measurement]:
        """Measure the generator's maximum request rate, to show whether it is the bottleneck."""
        (port,) = free_ports(1)
        with Process(self._scratch / "stub.log", python("bench.store.stub_server", str(port))) as server:
            server.wait_for_port(port)
            for point in _GENERATOR_LIMIT_POINTS:
                pids = {"stub": [server.pid]}
                yield load.measure("stub", f"127.0.0.1:{port}", pids, point, self._load, next(self._run_numbers))

    def rounds(self) -> Iterator[Measurement]:
        matrix = [point for point in _ALL_POINTS if point.kind in self._options.kinds]
        main_points = [point for point in _MAIN_POINTS if point.kind in self._options.kinds]
        for round_index in range(self._options.rounds):
            points = matrix if round_index == 0 and not self._options.is_brief else main_points
            stores = [self._measure_kvstore(round_index, points)]
            stores += [self._measure_peer(round_index, name, points) for name in self._peers]
            for store in reversed(stores) if round_index % 2 else stores:
                for result in store:
                    yield self._log_and_label(round_index, result)

    def _measure_peer(self, round_index: int, name: str, points: Sequence[Point]) -> Iterator[Measurement]:
        peer = self._peers[name]
        directory = self._scratch / f"{name}-{round_index}"
        directory.mkdir()
        with ExitStack() as stack:
            stack.callback(peer.stop)
            peer.start(directory)
            yield from (peer.measure_point(point) for point in points if point.kind in KINDS)
            etcd_load = msgspec.structs.replace(self._load, is_etcd=True)
            yield from clients.measure(SYSTEM, peer.leader, self._options.kinds, etcd_load)
            peer.check(revision_before=0, puts=0)

    def _measure_kvstore(self, round_index: int, points: Sequence[Point]) -> Iterator[Measurement]:
        records = workloads.initial_records(self._options.keys)
        directory = self._scratch / f"kvstore-{round_index}"
        directory.mkdir()
        with MeasuredCluster(directory) as cluster:
            populate(cluster.url, records)
            for point in points:
                yield load.measure(
                    report.OURS, cluster.leader_address, cluster.pids, point, self._load, next(self._run_numbers)
                )
                cluster.check()
            yield from clients.measure(report.OURS, cluster.leader_address, self._options.kinds, self._load)
            cluster.check()

    def _log_and_label(self, round_index: int, result: Measurement) -> Measurement:
        pipeline = f" x {result.pipeline}" if result.pipeline > 1 else ""
        background = "".join(f"; {kind} p50 {p50_ms:.2f} ms" for kind, (p50_ms, _) in result.latencies_ms.items())
        self._console.print(
            f"{time.strftime('%H:%M:%S')} round {round_index + 1}: {result.system}, {result.workload}, "
            f"{result.connections}{pipeline}: {result.per_second:,.0f}/s, p50 {result.p50_ms or 0:.2f} ms{background}",
            highlight=False,
            style="dim",
        )
        return msgspec.structs.replace(result, round=round_index)
