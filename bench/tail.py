"""`python -m bench tail`: how slow are the slowest writes, while the cluster also does its other work?

Writes come at half of the highest rate, in an open loop (`paced.py`). A backup begins after one third of the time, and
a fourth node joins after two thirds. Flushes and compactions come by themselves; RocksDB's own log tells when.

`over_load` uses the same cluster and the same writes at several rates, for a plot of `python -m bench report`.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import math
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import uvloop
from msgspec import Struct
from rich.console import Console

import kvstore
from bench import bounds, bulk, join, machine, markdown, paced, workloads
from bench.arguments import between
from bench.cluster import environment
from bench.markdown import number
from bench.nodes import Nodes
from bench.paced import Latencies, PacedWrites
from bench.processes import Server
from bench.results import BenchError
from kvstore import Client, KvError, Refused

# The bound of p99.9. The second one is for a machine whose Python is at least SLOW times slower than usual.
P999_MS, SLOW_P999_MS, SLOW = 25.0, 60.0, 5
# A convention: about the result of `machine.loop_ns` with Python 3.11 on a current server.
USUAL_LOOP_NS = 25.0
# The rates of `over_load`, as shares of the highest rate.
_SHARES = (0.1, 0.25, 0.5, 0.75, 0.9)
_WORST_MOMENTS = 10
_LOOK_S = 0.1


class Options(Struct, frozen=True, kw_only=True):
    """`most_s`: the time to find the highest rate. `rate`: writes per second; 0 means half of the highest rate."""

    minutes: float = 10.0
    records: int = 500_000
    value_bytes: int = workloads.VALUE_BYTES
    most_s: float = 20.0
    rate: int = 0
    scratch: Path | None = None


class Span(Struct, frozen=True):
    """A phase of the run, or a flush or a compaction on one node. Times are seconds since the run began."""

    name: str
    begin_s: float
    end_s: float
    node: str = ""


class Tail(Struct, frozen=True, kw_only=True):
    """The result. `jobs` are the flushes and compactions. `slowest` holds the slowest write of each second."""

    started: str
    loop_ns: float
    records: int
    value_bytes: int
    most_per_second: float
    overall: Latencies
    phases: list[tuple[Span, Latencies]]
    jobs: list[Span]
    slowest: list[paced.Write]
    leader: str
    elections: int
    backup_bytes: int
    snapshot_bytes: int
    history_compacted: bool

    @property
    def bound_ms(self) -> float:
        return SLOW_P999_MS if self.loop_ns >= SLOW * USUAL_LOOP_NS else P999_MS

    @property
    def verdict(self) -> str:
        if self.overall.p999_ms > self.bound_ms:
            return "NOT MET"
        return "met" if self.count("compaction") else "not proven, because the run was too short for a compaction"

    def count(self, name: str) -> int:
        return sum(job.name == name for job in self.jobs)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add, usual = parser.add_argument, Options()
    add("--minutes", type=between(0.05, 120, float), default=usual.minutes, help="to write for (default: %(default)s)")
    add("--records", type=between(1, 10**8), default=usual.records, help="in the store (default: %(default)s)")
    add("--value-bytes", type=between(1, 200_000), default=usual.value_bytes, help="per value (default: %(default)s)")
    add("--most", type=between(1, 600), default=usual.most_s, help="seconds to find the highest rate (%(default)s)")
    add("--rate", type=between(10, 10**6), default=0, help="writes per second (default: half of the highest rate)")
    add("--scratch", type=Path, help="directory for the data; its disk is measured (default: temporary)")
    add("--json", type=Path, help="also write all results to this file")


def run(options: argparse.Namespace, console: Console) -> int:
    """Measure and print. Return 0 if the bound is met, otherwise 1. Raises BenchError."""
    asked = Options(
        minutes=options.minutes,
        records=options.records,
        value_bytes=options.value_bytes,
        most_s=options.most,
        rate=options.rate,
        scratch=options.scratch,
    )
    result = measure(asked, console)
    console.out(f"\n{describe(result)}", highlight=False)
    bounds.write_json(options.json, result, console)
    return 0 if result.verdict == "met" else 1


def measure(options: Options, console: Console) -> Tail:
    """Start a cluster, and write to it through all phases. Raises BenchError."""
    loop_ns = machine.loop_ns()
    with _filled(options, console) as (cluster, scratch):
        return uvloop.run(_measure(cluster, scratch / "backup", loop_ns, options, console))


def over_load(options: Options, window_s: float, console: Console) -> list[Latencies]:
    """Return the latencies at rising rates, up to the first rate that cannot be kept. Raises BenchError."""

    async def steps(cluster: Nodes) -> list[Latencies]:
        found = []
        async with _writer(cluster, options, console) as (kv, most):
            for share in _SHARES:
                begin = time.monotonic()
                writes = PacedWrites(kv, share * most, options.records, options.value_bytes)
                await asyncio.sleep(window_s)
                await writes.end()
                try:
                    found.append(writes.between(begin, begin + window_s))
                except BenchError as error:
                    console.print(f"the plot ends below {share:.0%} of the highest rate: {error}", highlight=False)
                    break
        return found

    with _filled(options, console) as (cluster, _):
        return uvloop.run(steps(cluster))


@contextmanager
def _filled(options: Options, console: Console) -> Iterator[tuple[Nodes, Path]]:
    """Yield three nodes that hold the records, and a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        cluster, scratch = Nodes(), Path(name).resolve()
        try:
            cluster.start(scratch)
            bulk.load_shown(",".join(cluster.endpoints), 0, options.records, options.value_bytes, console)
            yield cluster, scratch
        except KvError as error:
            raise BenchError(f"a request failed: {error}") from error
        finally:
            cluster.stop()


@asynccontextmanager
async def _writer(cluster: Nodes, options: Options, console: Console) -> AsyncIterator[tuple[Client, float]]:
    """Yield a client, and the most writes per second that it reaches."""
    # Hide all imported modules from the garbage collector. A pause to look at them would count as latency.
    gc.freeze()
    try:
        async with kvstore.connect(",".join(cluster.endpoints), timeout_s=paced.ANSWER_S) as kv:
            most = await paced.highest_rate(kv, options.records, options.value_bytes, options.most_s)
            console.print(f"at most {most:,.0f} writes/s", highlight=False)
            await asyncio.sleep(options.most_s / 4)  # the nodes finish the work that the highest rate has caused
            yield kv, most
    finally:
        gc.unfreeze()


async def _measure(cluster: Nodes, backup: Path, loop_ns: float, options: Options, console: Console) -> Tail:
    async with _writer(cluster, options, console) as (kv, most):
        leader, term = cluster.look(cluster.find_leader()), cluster.term()
        began, began_clock = time.monotonic(), time.time()
        writes = PacedWrites(kv, options.rate or most / 2, options.records, options.value_bytes)
        try:
            phases = await _phases(cluster, backup, began, options.minutes * 60, console)
        finally:
            await writes.end()
        history_compacted = await _is_compacted(kv, leader.revision)
    length_s = phases[-1].end_s
    return Tail(
        started=time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(began_clock)),
        loop_ns=loop_ns,
        records=options.records,
        value_bytes=options.value_bytes,
        most_per_second=most,
        overall=writes.between(began, began + length_s),
        phases=[(one, writes.between(began + one.begin_s, began + one.end_s)) for one in phases],
        jobs=[
            job
            for address, name in cluster.names.items()
            for log in _rocksdb_logs(cluster.data(address))
            for job in jobs_in(log, name, began_clock, length_s)
        ],
        slowest=writes.slowest_by_second(),
        leader=leader.name,
        elections=cluster.term() - term,
        backup_bytes=(await asyncio.to_thread(backup.stat)).st_size,
        snapshot_bytes=sum(one.size_bytes for log in join.log_of_new(cluster) for one in join.snapshots_in(log)),
        history_compacted=history_compacted,
    )


async def _phases(cluster: Nodes, backup: Path, began: float, length_s: float, console: Console) -> list[Span]:
    """Take the backup and add the node, each at its time. If they are slow, the run becomes longer."""
    phases: list[Span] = []

    def ended(name: str) -> None:
        phases.append(Span(name, phases[-1].end_s if phases else 0.0, time.monotonic() - began))
        console.out(f"{phases[-1].end_s:.0f} s: end of the phase '{name}'", highlight=False)

    async def wait(name: str, until_s: float) -> None:
        await asyncio.sleep(max(1.0, began + until_s - time.monotonic()))
        ended(name)

    await wait("three nodes", length_s / 3)
    await _back_up(cluster, backup)
    ended("backup")
    await wait("after the backup", length_s * 2 / 3)
    await asyncio.to_thread(cluster.find_leader)
    joining = join.Joining(cluster, 2 * join.JOINED_S, console)
    try:
        await asyncio.to_thread(joining.watch)
    finally:
        joining.stop()
    ended("join")
    await wait("four nodes", length_s)
    return phases


async def _back_up(cluster: Nodes, file: Path) -> None:
    """Run `kvstore backup`, which has a time limit of its own for each page. Raises BenchError if it fails."""
    command = [sys.executable, "-m", "kvstore.cli.main", "backup", str(file)]
    command += ["--endpoints", ",".join(cluster.endpoints)]
    child = Server("the backup", command, file.with_suffix(".log"), environment=environment())
    try:
        while child.ended() is None:  # noqa: ASYNC110  # a Server has no event to wait for
            await asyncio.sleep(_LOOK_S)
        if child.ended() != 0:
            child.check()
    finally:
        child.stop()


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
    phases = [(f"{span.name}, {span.begin_s:.0f} to {span.end_s:.0f} s", seen) for span, seen in tail.phases]
    worst = sorted(tail.slowest, key=lambda write: -write.latency_ms)[:_WORST_MOMENTS]
    parts = (
        f"{tail.started}: {tail.overall.per_second:,.0f} writes/s of at most {tail.most_per_second:,.0f}/s, "
        f"to {tail.records:,} records with values of {tail.value_bytes:,} bytes.",
        latency_table("phase", [("whole run", tail.overall), *phases]),
        f"- RocksDB, all nodes together: {tail.count('flush')} flushes, {tail.count('compaction')} compactions.\n"
        f"- The history was {'' if tail.history_compacted else 'not '}compacted beyond the start of the run.\n"
        f"- Backup: {tail.backup_bytes / 1e6:,.1f} MB. Snapshot to the new node: {tail.snapshot_bytes / 1e6:,.1f} MB.\n"
        f"- Leader at the start: {tail.leader}. Elections: {tail.elections}.",
        markdown.table(
            ("worst moments, at s", "latency ms", "of it before sending", "meanwhile"),
            [(f"{one.at_s:.2f}", number(one.latency_ms), number(one.late_ms), _meanwhile(tail, one)) for one in worst],
        ),
        f"A turn of a plain Python loop takes {tail.loop_ns:.0f} ns here, {tail.loop_ns / USUAL_LOOP_NS:.1f} times the "
        f"usual {USUAL_LOOP_NS:g} ns. So the bound is {tail.bound_ms:g} ms.\n"
        f"p99.9 is {number(tail.overall.p999_ms)} ms: {tail.verdict}.",
    )
    return "\n\n".join(parts)


def _meanwhile(tail: Tail, write: paced.Write) -> str:
    return ", ".join(
        f"{span.name} on {span.node}" if span.node else span.name
        for span in (*(phase for phase, _ in tail.phases), *tail.jobs)
        if span.begin_s <= write.at_s + write.latency_ms / 1000 and write.at_s <= span.end_s
    )
