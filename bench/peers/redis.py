"""Redis: one node that syncs every write before it responds (appendfsync always), loaded by redis-benchmark.

It is measured only for information: it is one node, written in C, and has no replicas to wait for.
"""

from __future__ import annotations

import csv
import os
from collections.abc import Iterator
from pathlib import Path

from bench.common import machine
from bench.common.processes import require, run_tool
from bench.common.results import BenchError, Measurement
from bench.peers.peer import Durations
from bench.store import workloads
from tests.support.rig.cluster import free_ports
from tests.support.rig.process import Process

SYSTEM = "Redis (1 node, appendfsync always)"
# (test of redis-benchmark, our name for it, connections, pipeline, requests per second of the window). redis-benchmark
# sends a number of requests, not for a given time. On the machine that README.md names, these take about one window.
_POINTS = (
    ("set", "put", 1, 1, 4_000),
    ("set", "put", 64, 1, 50_000),
    ("set", "put", 256, 1, 70_000),
    ("set", "put", 64, 16, 400_000),
    ("get", "get-local", 64, 1, 70_000),
    ("get", "get-local", 256, 1, 80_000),
)
# Longer than any of these tests takes on a disk with a sync time of 10 ms.
_TOOL_S = 300.0


class Redis:
    def __init__(self, durations: Durations) -> None:
        self._durations = durations
        self._redis = require("redis", "redis-server")
        self._benchmark = require("redis", "redis-benchmark")
        self._server: Process | None = None
        self._port = 0

    def start(self, scratch: Path) -> None:
        (self._port,) = free_ports(1)
        command = [self._redis, "--port", str(self._port), "--bind", "127.0.0.1", "--dir", str(scratch)]
        command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always", "--daemonize", "no"]
        self._server = Process(scratch / "redis.log", command).start()
        self._server.wait_for_port(self._port)

    def stop(self) -> None:
        if self._server is not None:
            self._server.stop()
            self._server = None

    def measure(self, everything: bool) -> Iterator[Measurement]:
        if not everything:
            return  # the README does not need these figures
        for test, workload, connections, pipeline, per_second in _POINTS:
            yield self._load(test, workload, connections, pipeline, round(per_second * self._durations.window_s))

    def _load(self, test: str, workload: str, connections: int, pipeline: int, count: int) -> Measurement:
        assert self._server is not None
        command = [self._benchmark, "-h", "127.0.0.1", "-p", str(self._port), "-t", test, "-n", str(count), "--csv"]
        command += ["-d", str(workloads.VALUE_BYTES), "-r", str(self._durations.keys)]
        command += ["-c", str(connections), "-P", str(pipeline)]
        before, busy_before = machine.cpu_seconds([self._server.pid]), machine.busy_seconds()
        times_before = os.times()
        printed = run_tool(command, timeout_s=_TOOL_S)
        times = os.times()
        used, busy = machine.cpu_seconds([self._server.pid]) - before, machine.busy_seconds() - busy_before
        tool = times.children_user + times.children_system - times_before.children_user - times_before.children_system
        self._server.check()
        rows = list(csv.DictReader(printed.splitlines()))
        if len(rows) != 1:
            raise BenchError(f"redis-benchmark printed no result:\n{printed[-800:]}")
        per_second = float(rows[0]["rps"])
        return Measurement(
            system=SYSTEM,
            workload=workload,
            connections=connections,
            pipeline=pipeline,
            seconds=count / per_second,
            operations=count,
            per_second=per_second,
            p50_ms=float(rows[0]["p50_latency_ms"]),
            p99_ms=float(rows[0]["p99_latency_ms"]),
            cpu_us_per_op={"nodes": used * 1e6 / count, "generator": tool * 1e6 / count},
            others_cores=max(0.0, busy - used - tool) * per_second / count,
        )
