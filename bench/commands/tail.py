"""`python -m bench tail`: the tail latency of writes, beside etcd's, and during a backup, a join and compactions.

Writes come at a third of our peak throughput, in an open loop (`paced.py`). After a steady phase a backup is taken, and
then a fourth node joins. Flushes and compactions come by themselves; RocksDB's own log tells when. etcd gets the same
records, and the steady phase with the same writes. Each round starts both anew, and their order alternates.

`over_load` uses the same cluster and the same writes at several rates, for a plot of `python -m bench report`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import math
import random
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

import uvloop
from msgspec import Struct
from rich.console import Console

import kvstore
from bench.commands.report import OURS, noise
from bench.common import markdown
from bench.common.arguments import absolute, between, some_of
from bench.common.cluster import MeasuredCluster, prepare
from bench.common.markdown import number
from bench.common.results import BenchError, Measurement, median_p50_ms, write_json
from bench.peers import etcd
from bench.peers.peer import Durations
from bench.store import bulk, etcd_grpc, join, load, paced, workloads
from bench.store.load import Load, Point
from bench.store.paced import Latencies, PacedWrites
from bench.store.workloads import Kind
from kvstore import Client, Refused
from tests.support.rig.cluster import run_command

STEADY, BACKUP, JOIN = "steady", "backup", "join"
# No phase counts the first writes, or those between the backup and the join.
_SETTLE_S = 2.0
_SINGLE_KEYS = 2000  # as in `python -m bench core`
_ONE_CONNECTION = Point(kind=Kind.PUT, connections=1)
# The rates of `over_load`, as shares of the peak throughput.
_SHARES = (0.1, 0.25, 0.5, 0.75, 0.9)
_WORST_MOMENTS = 10
_BACKUP_S = 3600.0  # `kvstore backup` has a time limit of its own for each page


class Options(Struct, frozen=True, kw_only=True):
    """The options of the command line.

    - `steady_s`: the length of the steady phase. `single_s`: that of the puts at one connection.
    - `most_s`: the time to find the peak throughput. `rate`: writes per second; 0 means a third of the peak throughput.
    """

    rounds: int = 3
    steady_s: float = 120.0
    single_s: float = 5.0
    records: int = 500_000
    value_bytes: int = workloads.VALUE_BYTES
    most_s: float = 20.0
    rate: float = 0
    with_etcd: bool = True
    scratch: Path | None = None


class Span(Struct, frozen=True):
    """A phase of the run, or a flush or a compaction on one node. Times are seconds since the run began."""

    name: str
    begin_s: float
    end_s: float
    node: str = ""


class Round(Struct, frozen=True, kw_only=True):
    """One round of ours. `jobs` are the flushes and compactions. `slowest` holds the slowest write of each second."""

    single: Measurement
    phases: list[tuple[Span, Latencies]]
    jobs: list[Span]
    slowest: list[paced.Write]
    leader: str
    elections: int
    backup_bytes: int
    snapshot_bytes: int
    history_compacted: bool

    def count(self, name: str) -> int:
        return sum(job.name == name for job in self.jobs)


class EtcdRound(Struct, frozen=True, kw_only=True):
    single: Measurement
    steady: Latencies


class Tail(Struct, frozen=True, kw_only=True):
    """The result. `most_per_second` is None if the rate was given."""

    started: str
    records: int
    value_bytes: int
    most_per_second: float | None
    rate: float
    ours: list[Round]
    etcd: list[EtcdRound]

    def p999_ms(self, phase: str) -> float:
        """Return our p99.9 in a phase: the median of the rounds."""
        return median(seen.p999_ms for one in self.ours for span, seen in one.phases if span.name == phase)

    @property
    def etcd_p999_ms(self) -> float | None:
        return median(one.steady.p999_ms for one in self.etcd) if self.etcd else None


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add, usual = parser.add_argument, Options()
    add("--rounds", type=between(1, 100), default=usual.rounds, help="of each system (default: %(default)s)")
    add("--seconds", type=between(1, 7200), default=usual.steady_s, help="of the steady phase (default: %(default)s)")
    add("--single", type=between(1, 60), default=usual.single_s, help="seconds at one connection (%(default)s)")
    add("--records", type=between(1, 10**8), default=usual.records, help="in the store (default: %(default)s)")
    add("--value-bytes", type=between(1, 200_000), default=usual.value_bytes, help="per value (default: %(default)s)")
    add("--most", type=between(1, 600), default=usual.most_s, help="seconds to find the peak throughput (%(default)s)")
    add("--rate", type=between(10, 10**6), default=0, help="writes per second (default: a third of the peak)")
    add("--peers", type=some_of(["etcd"]), default="etcd", help="etcd or none (default: %(default)s)")
    add("--scratch", type=absolute, help="directory for the data; its disk is measured (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure, print and return 0. Raises BenchError."""
    asked = Options(
        rounds=options.rounds,
        steady_s=options.seconds,
        single_s=options.single,
        records=options.records,
        value_bytes=options.value_bytes,
        most_s=options.most,
        rate=options.rate,
        with_etcd=bool(options.peers),
        scratch=options.scratch,
    )
    result = measure(asked, console)
    console.out(f"\n{describe(result)}", highlight=False)
    write_json(options.json, result, console)
    return 0


def measure(options: Options, console: Console) -> Tail:
    """Measure all rounds. Our first round finds the rate for all. Raises BenchError."""
    if options.with_etcd and options.value_bytes > etcd.VALUE_BYTES_MAX:
        raise BenchError(f"etcd is loaded with values of at most {etcd.VALUE_BYTES_MAX:,} bytes. Add `--peers none`")
    durations = Durations(_SINGLE_KEYS, 1.0, options.single_s)
    peer = etcd.Etcd(durations) if options.with_etcd else None
    started = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
    most, rate = None, options.rate
    ours, theirs = [], []
    for turn in range(options.rounds):
        for is_ours in (False, True) if turn % 2 else (True, False):
            if is_ours:
                console.out(f"round {turn + 1}: kvstore", highlight=False)
                with _started(options) as (cluster, scratch):
                    single = _single(cluster, durations, scratch)
                    _fill(cluster, options, console)
                    if not rate:
                        most = uvloop.run(_highest_rate(cluster, options, console))
                        rate = most / 3
                    ours.append(uvloop.run(_our_round(cluster, scratch / "backup", single, rate, options, console)))
            elif peer is not None:
                console.out(f"round {turn + 1}: etcd", highlight=False)
                theirs.append(_etcd_round(peer, rate, options))
    return Tail(
        started=started,
        records=options.records,
        value_bytes=options.value_bytes,
        most_per_second=most,
        rate=rate,
        ours=ours,
        etcd=theirs,
    )


def over_load(options: Options, window_s: float, console: Console) -> list[Latencies]:
    """Return the latencies at rising rates, up to the first rate that cannot be kept. Raises BenchError."""

    async def steps(cluster: MeasuredCluster) -> list[Latencies]:
        found = []
        most = await _highest_rate(cluster, options, console)
        async with _client(cluster) as kv:
            for share in _SHARES:
                begin = time.monotonic()
                writes = PacedWrites(kv.put, share * most, options.records, options.value_bytes)
                await asyncio.sleep(window_s)
                await writes.end()
                try:
                    found.append(writes.between(begin, begin + window_s))
                except BenchError as error:
                    console.print(f"the plot ends below {share:.0%} of the peak throughput: {error}", highlight=False)
                    break
        return found

    with _started(options) as (cluster, _):
        _fill(cluster, options, console)
        return uvloop.run(steps(cluster))


@contextmanager
def _started(options: Options) -> Iterator[tuple[MeasuredCluster, Path]]:
    """Yield three new nodes, and a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name).resolve()
        with MeasuredCluster(scratch) as cluster:
            try:
                yield cluster, scratch
            finally:
                cluster.kill_all()  # a clean stop would flush all records, which only takes time


def _single(cluster: MeasuredCluster, durations: Durations, scratch: Path) -> Measurement:
    """Measure puts at one connection, as `python -m bench core` does."""
    prepare(cluster.url, workloads.preparation(durations.keys))
    settings = Load(
        keys=durations.keys, warmup_s=durations.warmup_s, window_s=durations.window_s, generators=1, scratch=scratch
    )
    return load.measure(OURS, cluster.leader_address, cluster.pids, _ONE_CONNECTION, settings, 0)


def _fill(cluster: MeasuredCluster, options: Options, console: Console) -> None:
    bulk.load_shown(cluster.endpoints, 0, options.records, options.value_bytes, console)


@contextmanager
def _frozen() -> Iterator[None]:
    """Hide all objects that exist now from the garbage collector. A pause to look at them would count as latency."""
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


@asynccontextmanager
async def _client(cluster: MeasuredCluster) -> AsyncIterator[Client]:
    with _frozen():
        async with kvstore.connect(cluster.endpoints, timeout_s=paced.RESPONSE_S) as kv:
            yield kv


async def _highest_rate(cluster: MeasuredCluster, options: Options, console: Console) -> float:
    async with _client(cluster) as kv:
        most = await paced.highest_rate(kv.put, options.records, options.value_bytes, options.most_s)
    console.print(f"at most {most:,.0f} writes/s", highlight=False)
    await asyncio.sleep(options.most_s / 4)  # the nodes finish the work that the peak throughput has caused
    return most


def _etcd_round(peer: etcd.Etcd, rate: float, options: Options) -> EtcdRound:
    async def steady() -> Latencies:
        async def put(key: bytes, value: bytes) -> None:
            await call(etcd_grpc.put(key, value))

        async with etcd_grpc.connect(peer.leader, etcd_grpc.PUT, paced.RESPONSE_S) as call:
            begin = time.monotonic() + _SETTLE_S
            writes = PacedWrites(put, rate, options.records, options.value_bytes)
            await asyncio.sleep(_SETTLE_S + options.steady_s)
            await writes.end()
        return writes.between(begin, begin + options.steady_s)

    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        try:
            peer.start(Path(name))
            single = peer.measure_one(_ONE_CONNECTION)
            value = partial(random.Random(0).randbytes, options.value_bytes)
            peer.fill(((bulk.key_of(one), value()) for one in range(options.records)), options.value_bytes)
            before = peer.revision()
            with _frozen():
                seen = uvloop.run(steady())
            peer.check(before, seen.writes)
        finally:
            peer.stop()
    return EtcdRound(single=single, steady=seen)


async def _our_round(
    cluster: MeasuredCluster, backup: Path, single: Measurement, rate: float, options: Options, console: Console
) -> Round:
    async with _client(cluster) as kv:
        leader, term = await join.status_of(cluster, await cluster.leader()), await _term(cluster)
        began, began_clock = time.monotonic(), time.time()
        writes = PacedWrites(kv.put, rate, options.records, options.value_bytes)
        try:
            phases = await _phases(cluster, backup, began, options.steady_s, console)
        finally:
            await writes.end()
        history_compacted = await _is_compacted(kv, leader.revision)
    return Round(
        single=single,
        phases=[(one, writes.between(began + one.begin_s, began + one.end_s)) for one in phases],
        jobs=[
            job
            for name, node in cluster.nodes.items()
            for log in _rocksdb_logs(node.data_dir)
            for job in jobs_in(log, name, began_clock, phases[-1].end_s)
        ],
        slowest=writes.slowest_by_second(),
        leader=leader.name,
        elections=await _term(cluster) - term,
        backup_bytes=(await asyncio.to_thread(backup.stat)).st_size,
        snapshot_bytes=join.snapshot_bytes(cluster.nodes[join.NEW].log()),
        history_compacted=history_compacted,
    )


async def _phases(
    cluster: MeasuredCluster, backup: Path, began: float, steady_s: float, console: Console
) -> list[Span]:
    """Wait, take the backup, and add the node. Return these three phases."""
    phases: list[Span] = []

    @contextmanager
    def phase(name: str) -> Iterator[None]:
        begin_s = time.monotonic() - began
        yield
        phases.append(Span(name, begin_s, time.monotonic() - began))
        console.out(f"{phases[-1].end_s:.0f} s: end of the phase '{name}'", highlight=False)

    await asyncio.sleep(_SETTLE_S)
    with phase(STEADY):
        await asyncio.sleep(steady_s)
    with phase(BACKUP):
        await _back_up(cluster, backup)
    await asyncio.sleep(_SETTLE_S)
    leader = await cluster.leader()
    with phase(JOIN):
        await join.join(cluster, leader)
    return phases


async def _back_up(cluster: MeasuredCluster, file: Path) -> None:
    """Run `kvstore backup`. Raises BenchError if it fails."""
    code, _, error = await run_command("backup", str(file), "--endpoints", cluster.endpoints, within_s=_BACKUP_S)
    if code != 0:
        raise BenchError(f"the backup ended with code {code}: {error}")


async def _term(cluster: MeasuredCluster) -> int:
    """Return the highest term that any node knows. So an election without a winner counts as well."""
    return max([(await join.status_of(cluster, name)).term for name in cluster.nodes])


async def _is_compacted(kv: Client, revision: int) -> bool:
    try:
        await kv.get(bulk.key_of(0), revision=revision)
    except Refused as error:
        if error.code != "revision_compacted":
            raise
        return True
    return False


def _rocksdb_logs(data: Path) -> list[str]:
    """Return the log of each database of a node. RocksDB splits a long log into several files."""
    return ["".join(log.read_text(errors="replace") for log in one.glob("LOG*")) for one in data.glob("state/state-*")]


def jobs_in(log: str, node: str, began_clock: float, length_s: float) -> list[Span]:
    """Return the flushes and compactions of a RocksDB log that fall into the run. `began_clock` is a Unix time."""
    times: dict[tuple[str, int], dict[str, float]] = {}
    for line in log.splitlines():
        try:
            event = json.loads(line.partition("EVENT_LOG_v1")[2])
        except ValueError:  # not an event, or not completely written yet
            continue
        name, _, edge = event.get("event", "").partition("_")
        if name in ("flush", "compaction"):
            times.setdefault((name, event["job"]), {})[edge] = event["time_micros"] / 1e6 - began_clock
    jobs = [
        Span(name, at.get("started", math.inf), at.get("finished", length_s), node) for (name, _), at in times.items()
    ]
    return [job for job in jobs if job.end_s > 0 and job.begin_s < length_s]


def latency_table(first: str, rows: Sequence[tuple[str, Latencies]]) -> str:
    return markdown.table(
        (first, "writes", "p50 ms", "p99 ms", "p99.9 ms", "max ms"),
        [
            (name, f"{one.writes:,}", *map(number, (one.p50_ms, one.p99_ms, one.p999_ms, one.max_ms)))
            for name, one in rows
        ],
    )


def describe(tail: Tail) -> str:
    """Return the result in Markdown."""
    phases = [
        (f"kvstore {turn}, {span.name}, {span.end_s - span.begin_s:.0f} s", seen)
        for turn, one in enumerate(tail.ours, 1)
        for span, seen in one.phases
    ]
    phases += [(f"etcd {turn}, {STEADY}", one.steady) for turn, one in enumerate(tail.etcd, 1)]
    moments = [(write, turn, one) for turn, one in enumerate(tail.ours, 1) for write in one.slowest]
    worst = sorted(moments, key=lambda moment: -moment[0].latency_ms)[:_WORST_MOMENTS]
    parts = (
        load_line(tail),
        latency_table("system and round, phase", phases),
        "\n".join(
            f"- Round {turn}: {one.count('flush')} flushes and {one.count('compaction')} compactions on all nodes. "
            f"The history was {'' if one.history_compacted else 'not '}compacted. "
            f"Backup {one.backup_bytes / 1e6:,.1f} MB, snapshot {one.snapshot_bytes / 1e6:,.1f} MB. "
            f"Leader {one.leader}, {one.elections} elections."
            for turn, one in enumerate(tail.ours, 1)
        ),
        markdown.table(
            ("worst moments: round", "at s", "latency ms", "of it before sending", "meanwhile"),
            [
                (str(turn), f"{write.at_s:.2f}", number(write.latency_ms), number(write.late_ms), _during(one, write))
                for write, turn, one in worst
            ],
        ),
        beside_etcd(tail),
    )
    return "\n\n".join(parts)


def load_line(tail: Tail) -> str:
    most = f", a third of our peak throughput of {tail.most_per_second:,.0f}/s" if tail.most_per_second else ""
    singles = [one.single for one in tail.ours] + [one.single for one in tail.etcd]
    steady, _ = tail.ours[0].phases[0]
    return (
        f"{tail.started}: {tail.rate:,.0f} writes/s{most}, to {tail.records:,} records with values of "
        f"{tail.value_bytes:,} bytes. Rounds: {len(tail.ours)}, steady for {steady.end_s - steady.begin_s:.0f} s each. "
        f"Compactions on our nodes: {sum(one.count('compaction') for one in tail.ours)}. {noise(singles)}"
    ).strip()


def beside_etcd(tail: Tail) -> str:
    """Return the medians of the rounds, and their ratios to etcd's, in Markdown."""
    singles = median_p50_ms([one.single for one in tail.ours]), median_p50_ms([one.single for one in tail.etcd])
    rows = {
        "p99.9 of steady puts": (tail.p999_ms(STEADY), tail.etcd_p999_ms),
        "p99.9 during a backup (etcd: steady)": (tail.p999_ms(BACKUP), tail.etcd_p999_ms),
        "p99.9 during a join (etcd: steady)": (tail.p999_ms(JOIN), tail.etcd_p999_ms),
        "p50 of a put at one connection": singles,
    }
    return markdown.table(
        ("median of the rounds", "kvstore ms", "etcd ms", "ratio"),
        [
            (name, *map(number, (ours, theirs, ours / theirs if ours and theirs else None)))
            for name, (ours, theirs) in rows.items()
        ],
    )


def _during(one: Round, write: paced.Write) -> str:
    return ", ".join(
        f"{span.name} on {span.node}" if span.node else span.name
        for span in (*(phase for phase, _ in one.phases), *one.jobs)
        if span.begin_s <= write.at_s + write.latency_ms / 1000 and write.at_s <= span.end_s
    )
