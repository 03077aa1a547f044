"""The results of a run, as data. The tables and the JSON files all use these types.

Latencies are in milliseconds, from the sender's point of view. CPU is in microseconds per operation. None means that
the load's tool does not report the value.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct
from rich.console import Console

ROUNDS_MIN = 5  # for a ratio in the README. etcd's throughput alone varies by half between runs


class BenchError(Exception):
    """The run is not possible, or its results do not count. The message says why, and what to do."""


class Measurement(Struct, frozen=True, kw_only=True):
    """One workload on one system for one window."""

    system: str
    workload: str
    connections: int
    pipeline: int = 1
    round: int = 0
    seconds: float
    operations: int
    per_second: float
    p50_ms: float | None = None
    p99_ms: float | None = None
    p999_ms: float | None = None
    # The p50 and the p99 of each kind of request, if the workload has several kinds.
    latencies_ms: dict[str, tuple[float, float]] = {}
    # By process: "leader", "followers", "generator" and others. Empty if the processes are not ours.
    cpu_us_per_op: dict[str, float] = {}
    # The cores that other processes on this machine used meanwhile. Above a few hundredths, the figure is too low.
    others_cores: float | None = None


class Machine(Struct, frozen=True, kw_only=True):
    cpu: str
    cores: int
    kernel: str
    python: str
    filesystem: str
    fdatasync_512_p50_ms: float
    fdatasync_4096_p50_ms: float


class Report(Struct, frozen=True, kw_only=True):
    machine: Machine
    commit: str = ""
    command: str
    started: str
    window_s: float
    warmup_s: float
    generator_ceiling: tuple[Measurement, ...]
    measurements: tuple[Measurement, ...]


def percentile(ordered: Sequence[int] | Sequence[float], share: float) -> float:
    """Return the smallest value such that at least `share` of all values are not larger. `ordered` is ascending."""
    return float(ordered[max(0, math.ceil(share * len(ordered)) - 1)])


def pick(
    measurements: Iterable[Measurement], system: str, workload: str, connections: int, pipeline: int = 1
) -> list[Measurement]:
    return [
        one
        for one in measurements
        if (one.system, one.workload, one.connections, one.pipeline) == (system, workload, connections, pipeline)
    ]


def merge_rounds(measurements: Iterable[Measurement]) -> list[Measurement]:
    """Return one measurement for each point: the round with the median throughput, or the lower of two middle ones."""
    points: dict[tuple[str, str, int, int], list[Measurement]] = {}
    for one in measurements:
        points.setdefault((one.system, one.workload, one.connections, one.pipeline), []).append(one)
    return [sorted(rounds, key=lambda one: one.per_second)[(len(rounds) - 1) // 2] for rounds in points.values()]


def write_json(path: Path | None, report: object, console: Console) -> None:
    """Write the whole report as JSON. Does nothing if `path` is None."""
    if path is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(report, enc_hook=str), indent=2) + b"\n")
        console.print(f"written to {path}")
