"""Runs the generator processes over a common window, and measures the CPU time that they and the servers use."""

from __future__ import annotations

import subprocess
import sys
import time
from array import array
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.common import machine
from bench.common.results import BenchError, Measurement, percentile
from bench.store import generator
from bench.store.generator import Outcome, Spec
from bench.store.workloads import Kind

# Time for the generators to read the start signal before the warm-up.
_START_DELAY_S = 0.05
# The writes of `get-during-puts`: far below either store's capacity, but enough to keep a 3 ms disk busy.
BACKGROUND_PUTS_PER_SECOND = 300
_BACKGROUND_CONNECTIONS = 8


class Point(Struct, frozen=True, kw_only=True):
    kind: Kind
    connections: int
    pipeline: int = 1


class Load(Struct, frozen=True, kw_only=True):
    """Settings shared by all points. See `Spec` for `is_etcd`."""

    keys: int
    warmup_s: float
    window_s: float
    generators: int
    scratch: Path
    is_etcd: bool = False


def measure(
    system: str, address: str, pids: Mapping[str, Sequence[int]], point: Point, load: Load, run: int
) -> Measurement:
    """Measure one point. Raises BenchError if a request is rejected or the server exits.

    `pids` lists the processes whose CPU time is reported, by role. If `address` is a comma-separated list, the
    addresses are assigned to the generators round-robin.
    """
    with ExitStack() as stack:
        children = [stack.enter_context(closing(_GeneratorProcess(spec))) for spec in _specs(address, point, load, run)]
        for child in children:
            child.wait_ready()
        start = time.monotonic() + _START_DELAY_S + load.warmup_s
        end = start + load.window_s
        for child in children:
            child.start(int(start * 1e9), int(end * 1e9))
        pids_by_role = {**pids, "generator": [child.pid for child in children]}
        _sleep_until(start)
        before, busy_before = _cpu_seconds(pids_by_role), machine.busy_seconds()
        _sleep_until(end)
        after, busy_after = _cpu_seconds(pids_by_role), machine.busy_seconds()
        samples = {child.spec: sorted(child.finish()) for child in children}
    latencies_ns = sorted(latency for spec in samples if not spec.per_second for latency in samples[spec])
    if not latencies_ns:
        raise BenchError(f"no {point.kind} request completed within {load.window_s:.1f} s")
    cpu_s = {name: after[name] - before[name] for name in pids_by_role}
    operations = len(latencies_ns)
    return Measurement(
        system=system,
        workload=point.kind,
        connections=point.connections,
        pipeline=point.pipeline,
        seconds=load.window_s,
        operations=operations,
        per_second=operations / load.window_s,
        p50_ms=percentile(latencies_ns, 0.5) / 1e6,
        p99_ms=percentile(latencies_ns, 0.99) / 1e6,
        p999_ms=percentile(latencies_ns, 0.999) / 1e6,
        latencies_ms={
            spec.kind: (percentile(latencies, 0.5) / 1e6, percentile(latencies, 0.99) / 1e6)
            for spec, latencies in samples.items()
            if spec.per_second and latencies
        },
        cpu_us_per_op={name: seconds * 1e6 / operations for name, seconds in cpu_s.items()},
        others_cores=max(0.0, busy_after - busy_before - sum(cpu_s.values())) / load.window_s,
    )


def _specs(address: str, point: Point, load: Load, run: int) -> Iterator[Spec]:
    """Yield the settings of each generator. One with a fixed rate is background load, which is reported separately."""
    # Divide the connections evenly, with at least one per generator.
    count = min(load.generators, point.connections)
    shares = [point.connections // count + (index < point.connections % count) for index in range(count)]
    addresses = address.split(",")
    new_spec = partial(Spec, keys=load.keys, run=run, is_etcd=load.is_etcd)
    for index, share in enumerate(shares):
        yield new_spec(
            address=addresses[index % len(addresses)],
            kind=Kind.GET if point.kind is Kind.GET_DURING_PUTS else point.kind,
            connections=share,
            pipeline=point.pipeline,
            first_connection=sum(shares[:index]),
            samples=str(load.scratch / f"samples-{index}"),
        )
    if point.kind is Kind.GET_DURING_PUTS:
        yield new_spec(
            address=addresses[0],
            kind=Kind.PUT,
            connections=_BACKGROUND_CONNECTIONS,
            pipeline=1,
            per_second=BACKGROUND_PUTS_PER_SECOND,
            samples=str(load.scratch / "samples-background"),
        )


class _GeneratorProcess:
    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self._process = subprocess.Popen(
            [sys.executable, "-m", generator.__name__, msgspec.json.encode(spec).decode()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[2],
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def wait_ready(self) -> None:
        line = self._read_line()
        if line != "ready":
            self._parse_outcome(line)

    def start(self, start_ns: int, end_ns: int) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{start_ns} {end_ns}\n")
        self._process.stdin.flush()

    def finish(self) -> array[int]:
        outcome = self._parse_outcome(self._read_line())
        latencies_ns = array("q")
        with open(self.spec.samples, "rb") as file:
            latencies_ns.fromfile(file, outcome.operations)
        self._process.wait()
        return latencies_ns

    def close(self) -> None:
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()

    def _read_line(self) -> str:
        # This cannot block for ever, because the generator enforces RESPONSE_TIMEOUT_S.
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def _parse_outcome(self, line: str) -> Outcome:
        if not line:
            raise BenchError(f"a generator exited with code {self._process.wait()} without reporting a result")
        outcome = msgspec.json.decode(line, type=Outcome)
        if outcome.error:
            raise BenchError(outcome.error)
        return outcome


def _cpu_seconds(pids_by_role: Mapping[str, Sequence[int]]) -> dict[str, float]:
    return {name: machine.cpu_seconds(pids) for name, pids in pids_by_role.items()}


def _sleep_until(deadline_s: float) -> None:
    time.sleep(max(0.0, deadline_s - time.monotonic()))
