"""`python -m bench redis`: compare the gateway with a Redis server of similar durability.

kvstore runs as three nodes that sync every write, behind one or more gateways. Redis runs with two replicas,
`appendfsync always`, and a WAIT for one replica after each write. Both stay up throughout, and `redis_load.c` loads
them alternately with the commands that `redis-benchmark` uses.
"""

from __future__ import annotations

import argparse
import contextlib
import tempfile
from pathlib import Path
from statistics import median

import msgspec
from msgspec import Struct
from rich.console import Console
from rich.table import Table

from bench.common.cluster import MeasuredCluster
from bench.common.processes import require, run_tool
from bench.common.results import BenchError
from bench.rig.cluster import free_ports
from bench.rig.process import Process, python, wait_until

_VALUE = "xxx"
# The command that redis-benchmark sends for each of its tests.
_COMMANDS = {
    "set": ["SET", "key:__rand__", _VALUE],
    "get": ["GET", "key:__rand__"],
    "incr": ["INCR", "counter:__rand__"],
    "lpush": ["LPUSH", "mylist", _VALUE],
    "rpop": ["RPOP", "mylist"],
    "sadd": ["SADD", "myset", "element:__rand__"],
    "hset": ["HSET", "myhash", "element:__rand__", _VALUE],
    "zadd": ["ZADD", "myzset", "0", "element:__rand__"],
    "mset": ["MSET", *["key:__rand__", _VALUE] * 10],
}


class LoadResult(Struct):
    """The output of `redis_load`."""

    per_second: float
    p50_ms: float
    p99_ms: float


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--gateways", type=int, default=1, help="gateway processes (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds per system (default: %(default)s)")
    parser.add_argument("--window", type=float, default=3.0, help="seconds per measurement (default: %(default)s)")
    parser.add_argument("--connections", type=int, default=256, help="total connections (default: %(default)s)")
    parser.add_argument(
        "--tests",
        default=",".join(_COMMANDS),
        help="comma-separated tests, named as in redis-benchmark -t (default: %(default)s)",
    )


def run(options: argparse.Namespace, console: Console) -> int:
    tests = options.tests.split(",")
    with contextlib.ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-bench-")))
        generator = scratch / "redis_load"
        source = Path(__file__).parent / "redis_load.c"
        run_tool([require("gcc", "cc"), "-O2", "-o", str(generator), str(source)], timeout_s=60)
        cluster = stack.enter_context(MeasuredCluster(scratch))
        gateways = [_start_gateway(cluster, scratch, stack) for _ in range(options.gateways)]
        redis = _start_redis(scratch, stack)
        table = Table("command", "kvstore redis", "p50 / p99 ms", "Redis", "p50 / p99 ms", "throughput ratio")
        for test in tests:
            ours = []
            theirs = []
            for _ in range(options.rounds):
                ours.append(_run_load(generator, gateways, options, test, replicas=0))
                theirs.append(_run_load(generator, [redis], options, test, replicas=0 if test == "get" else 1))
            ratio = median(our.per_second / their.per_second for our, their in zip(ours, theirs, strict=True))
            table.add_row(test, *_format_median(ours), *_format_median(theirs), f"{ratio:.2f}")
            console.print(f"{test}: {ratio:.2f}", highlight=False, style="dim")
    console.print(table)
    return 0


def _format_median(results: list[LoadResult]) -> tuple[str, str]:
    middle = sorted(results, key=lambda result: result.per_second)[len(results) // 2]
    return f"{middle.per_second:,.0f}/s", f"{middle.p50_ms:.1f} / {middle.p99_ms:.1f}"


def _run_load(
    generator: Path, ports: list[int], options: argparse.Namespace, test: str, *, replicas: int
) -> LoadResult:
    """Load all ports concurrently, and return the total throughput and the worst latencies."""
    arguments = [str(options.connections // len(ports)), str(options.window), str(replicas), *_COMMANDS[test]]
    log = generator.with_suffix(f".{test}.log")
    log.unlink(missing_ok=True)
    processes = [Process(log, [str(generator), str(port), *arguments]).start() for port in ports]
    if {process.reap(options.window + 60) for process in processes} != {0}:
        raise BenchError(f"the load generator failed:\n{processes[0].describe()}")
    parts = [msgspec.json.decode(line, type=LoadResult) for line in log.read_text().splitlines()]
    return LoadResult(
        sum(part.per_second for part in parts), max(part.p50_ms for part in parts), max(part.p99_ms for part in parts)
    )


def _start_gateway(cluster: MeasuredCluster, scratch: Path, stack: contextlib.ExitStack) -> int:
    """Start a gateway, and return its port."""
    (port,) = free_ports(1)
    command = python("kvstore.cli.main", "redis", "--listen", f"127.0.0.1:{port}", "--endpoints", cluster.endpoints)
    stack.enter_context(Process(scratch / f"gateway-{port}.log", command)).wait_for_port(port)
    return port


def _start_redis(scratch: Path, stack: contextlib.ExitStack) -> int:
    """Start a Redis server with two replicas, and return its port."""
    program = require("redis", "redis-server")
    ports = free_ports(3)
    for port in ports:
        directory = scratch / f"redis-{port}"
        directory.mkdir()
        command = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always"]
        if port != ports[0]:
            command += ["--replicaof", f"127.0.0.1 {ports[0]}"]
        stack.enter_context(Process(directory / "redis.log", command)).wait_for_port(port)
    redis_cli = require("redis", "redis-cli")

    def has_replicas() -> bool:
        info = run_tool([redis_cli, "-p", str(ports[0]), "INFO", "replication"], timeout_s=10)
        return info.count("state=online") == 2

    wait_until("two replicas", has_replicas)
    return ports[0]
