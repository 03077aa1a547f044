"""How long does a fourth node take to join three nodes that hold a gigabyte, under load? Are clients affected?

1. Load three nodes that have fsync on. Then find in some seconds how many writes per second they can take.
2. From then on, send half as many. Each write has a planned time that does not depend on answers, and its latency
   counts from there. So a pause shows in all writes that were planned during it.
3. After a quiet period, `kvstore join` starts a new node with default settings. Wait until it has its vote and has
   applied everything that the leader had committed.

Load and nodes share this machine. The new node also uses it; in production it would bring its own cores and disk.

    python -m bench.join --help
"""

from __future__ import annotations

import argparse
import asyncio
import shlex
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import uvloop
from msgspec import Struct
from rich.console import Console

import kvstore
from bench import bounds, bulk, machine
from bench.bounds import Bound
from bench.exits import exit_code
from bench.nodes import Nodes
from bench.paced import ANSWER_S, Latencies, PacedWrites, highest_rate
from bench.results import BenchError, Machine
from kvstore import KvError
from kvstore.raft.snapshot.snapshots import BYTES_PER_S

JOINED_S = 120.0
P99_RATIO = 5.0
NEW = "n4"

_LOOK_S = 0.1
_SETTLED_S = 5.0


class Options(Struct, frozen=True, kw_only=True):
    """The options of the command line."""

    gigabytes: float = 1.0
    value_bytes: int = 1000
    share: float = 0.5
    # Long enough that the store also has to merge its files. Without this, half of the measured rate would be too much.
    most_s: float = 20.0
    quiet_s: float = 20.0
    joined_s: float = JOINED_S
    scratch: Path | None = None
    json: Path | None = None

    @property
    def records(self) -> int:
        return max(1, int(self.gigabytes * 1e9 / (bulk.KEY_BYTES + self.value_bytes)))


class Snapshot(Struct, frozen=True, kw_only=True):
    """A snapshot that the new node received, as its log tells. `seconds`: from the offer until it was verified."""

    size_bytes: int
    seconds: float


class Report(Struct, kw_only=True):
    machine: Machine
    command: str
    started: str
    options: Options
    throttle_bytes_per_s: int = BYTES_PER_S
    most_per_second: float = 0.0
    rate: float = 0.0
    quiet: Latencies | None = None
    joining: Latencies | None = None
    voter_s: float = 0.0
    joined_s: float = 0.0
    elections: int = 0
    snapshots: list[Snapshot] = []
    bounds: list[Bound] = []


class Joining:
    """The new node. A thread watches it, so the loop of the load is not disturbed."""

    def __init__(self, cluster: Nodes, limit_s: float, shown: Console) -> None:
        self._cluster = cluster
        self._limit_s = limit_s
        self._shown = shown
        self._over = threading.Event()
        self.voter_s = self.joined_s = 0.0

    def stop(self) -> None:
        self._over.set()

    def watch(self) -> None:
        """Start the node, and wait until it has its vote and has caught up. Raises BenchError after the time limit."""
        began = time.monotonic()
        address = self._cluster.join(NEW)
        committed = 0
        with self._shown.status(f"{NEW} joins") as line:
            while not self._over.wait(_LOOK_S):
                took_s = time.monotonic() - began
                self._cluster.check()
                leader = self._cluster.look(self._cluster.leader)
                applied = self._applied(address)
                line.update(f"{NEW} joins: {took_s:.0f} s, {applied:,} of {leader.commit_index:,} entries applied")
                if not self.voter_s and any(member.name == NEW and member.voter for member in leader.members):
                    self.voter_s, committed = took_s, leader.commit_index
                if self.voter_s and applied >= committed:
                    self.joined_s = took_s
                    return
                if took_s > self._limit_s:
                    raise BenchError(f"{NEW} has no vote after {took_s:.0f} s; the end of its log:\n{self._log_tail()}")

    def _applied(self, address: str) -> int:
        try:
            return self._cluster.look(address).applied_index
        except BenchError:  # not listening yet; `check` notices if it has ended
            return 0

    def _log_tail(self) -> str:
        return "\n".join(next(iter(log_of_new(self._cluster)), "").splitlines()[-10:])


def log_of_new(cluster: Nodes) -> list[str]:
    return [cluster.log(address).read_text() for address, name in cluster.names.items() if name == NEW]


def snapshots_in(log: str) -> list[Snapshot]:
    """Return the snapshots that a node received and installed, according to its JSON log."""
    found = []
    offered: tuple[datetime, int] | None = None
    for line in log.splitlines():
        try:
            said = msgspec.json.decode(line, type=_LogLine)
        except msgspec.DecodeError:  # a traceback
            continue
        if said.event == "receiving a snapshot":
            offered = said.timestamp, said.size_bytes
        elif said.event == "installing a snapshot" and offered is not None:
            found.append(Snapshot(size_bytes=offered[1], seconds=(said.timestamp - offered[0]).total_seconds()))
            offered = None
    return found


class _LogLine(Struct, frozen=True, kw_only=True):
    event: str
    timestamp: datetime
    size_bytes: int = 0


async def _measure(cluster: Nodes, options: Options, report: Report, console: Console) -> None:
    async with kvstore.connect(",".join(cluster.endpoints), timeout_s=ANSWER_S) as kv:
        with console.status("finding the highest rate of writes"):
            report.most_per_second = await highest_rate(kv.put, options.records, options.value_bytes, options.most_s)
        report.rate = options.share * report.most_per_second
        console.print(f"at most {report.most_per_second:,.0f} writes/s; now {report.rate:,.0f}/s", highlight=False)
        writes = PacedWrites(kv.put, report.rate, options.records, options.value_bytes)
        joining = Joining(cluster, 2 * options.joined_s, console)
        try:
            # Let the nodes finish the work that the highest rate has caused.
            await asyncio.sleep(_SETTLED_S)
            term = cluster.term()
            quiet = time.monotonic()
            with console.status("a quiet period"):
                await asyncio.sleep(options.quiet_s)
            begin = time.monotonic()
            await asyncio.to_thread(joining.watch)
            end = time.monotonic()
        finally:
            joining.stop()
            await writes.end()
        report.elections = cluster.term() - term
    report.quiet, report.joining = writes.between(quiet, begin), writes.between(begin, end)
    report.voter_s, report.joined_s = joining.voter_s, joining.joined_s
    report.snapshots = [one for log in log_of_new(cluster) for one in snapshots_in(log)]


def judge(options: Options, report: Report) -> list[Bound]:
    assert report.quiet is not None
    assert report.joining is not None
    judged = [
        Bound(
            name="from the new node's start until it has a vote and has caught up",
            value=report.joined_s,
            unit="s",
            below=JOINED_S,
        ),
        Bound(
            name="p99 of writes during the join, as a multiple of the p99 before it",
            value=report.joining.p99_ms / report.quiet.p99_ms,
            unit="",
            digits=2,
            below=P99_RATIO,
        ),
        Bound(name="elections during the join", value=report.elections, unit="", digits=0, below=1),
        Bound(name="highest rate of writes", value=report.most_per_second, unit="/s", digits=0),
    ]
    for phase, seen in (("before the join", report.quiet), ("during the join", report.joining)):
        judged.append(Bound(name=f"writes per second, {phase}", value=seen.per_second, unit="/s", digits=0))
        for name, value_ms in (
            ("p50", seen.p50_ms),
            ("p99", seen.p99_ms),
            ("p99.9", seen.p999_ms),
            ("longest", seen.max_ms),
        ):
            judged.append(Bound(name=f"{name} of writes, {phase}", value=value_ms, unit="ms", digits=1))
    mb = 1e6
    judged.append(Bound(name="highest allowed rate of a snapshot", value=BYTES_PER_S / mb, unit="MB/s"))
    for one in report.snapshots:
        judged.append(Bound(name="size of the snapshot", value=one.size_bytes / mb, unit="MB"))
        judged.append(Bound(name="time to receive and verify it", value=one.seconds, unit="s"))
        judged.append(Bound(name="rate of the snapshot", value=one.size_bytes / mb / one.seconds, unit="MB/s"))
    return judged


def run(options: Options, console: Console) -> int:
    """Start, measure and print. Return 0 if every bound is met, otherwise 1. Raises BenchError."""
    with tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as name:
        scratch = Path(name)
        report = Report(
            machine=machine.describe(scratch),
            command=shlex.join(["python", "-m", "bench.join", *sys.argv[1:]]),
            started=datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
            options=options,
        )
        cluster = Nodes()
        try:
            cluster.start(scratch)
            bulk.load_shown(",".join(cluster.endpoints), 0, options.records, options.value_bytes, console)
            cluster.find_leader()
            uvloop.run(_measure(cluster, options, report, console))
        except KvError as error:
            raise BenchError(f"a write failed: {error}") from error
        finally:
            cluster.stop()
    report.bounds = judge(options, report)
    code = bounds.show(report.bounds, f"A node joins three of {options.gigabytes:g} GB under load", console)
    if not report.snapshots:
        console.print("no snapshot was needed, because the log still held everything")
    bounds.write_json(options.json, report, console)
    return code


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit code. 0: every bound is met. 1: a bound is not met. 2: the run was not possible."""
    defaults = Options()
    parser = argparse.ArgumentParser(
        prog="python -m bench.join", description=(__doc__ or "").splitlines()[0], epilog="See bench/README.md."
    )
    parser.add_argument("--gigabytes", type=float, default=defaults.gigabytes, help="data in the store (%(default)s)")
    parser.add_argument("--value-bytes", type=int, default=defaults.value_bytes, help="size of a value (%(default)s)")
    parser.add_argument(
        "--share", type=float, default=defaults.share, help="load, as a share of the most (%(default)s)"
    )
    parser.add_argument("--most", type=float, default=defaults.most_s, help="seconds to find the most (%(default)s)")
    parser.add_argument("--quiet", type=float, default=defaults.quiet_s, help="seconds before the join (%(default)s)")
    parser.add_argument(
        "--scratch", type=Path, help="directory for the data; its disk is measured (default: temporary)"
    )
    parser.add_argument("--json", type=Path, help="also write all results to this file")
    chosen = parser.parse_args(arguments)
    if not 0 < chosen.gigabytes <= 1000 or not 1 <= chosen.value_bytes <= 200_000 or not 0 < chosen.share <= 1:
        parser.error("gigabytes must be up to 1,000, value-bytes 1 to 200,000, and share up to 1; none may be 0")
    if min(chosen.most, chosen.quiet) < 0.2:
        parser.error("most and quiet must be at least 0.2 seconds")
    options = Options(
        gigabytes=chosen.gigabytes,
        value_bytes=chosen.value_bytes,
        share=chosen.share,
        most_s=chosen.most,
        quiet_s=chosen.quiet,
        scratch=chosen.scratch,
        json=chosen.json,
    )
    console = Console() if sys.stdout.isatty() else Console(width=180)
    return exit_code(lambda: run(options, console), console)


if __name__ == "__main__":
    sys.exit(main())
