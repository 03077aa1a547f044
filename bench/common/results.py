"""Result types shared by the tables and the JSON files.

Latencies are measured by the client, in milliseconds. CPU time is in microseconds per operation. None means that the
value was not measured.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct
from rich.console import Console

ROUNDS_MIN = 5  # for published ratios, because etcd's throughput varies by 50 % between runs


class BenchError(Exception):
    """A benchmark cannot run, or its results are invalid."""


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
    # (p50, p99) by kind of request, for mixed workloads.
    latencies_ms: dict[str, tuple[float, float]] = {}
    # By role, such as "leader", "followers" or "generator". Covers only the processes that the benchmark started.
    cpu_us_per_op: dict[str, float] = {}
    # Cores used by unrelated processes during the window. More than a few hundredths reduces the throughput.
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
    etcd_version: str = ""  # empty if etcd was not measured
    command: str
    started: str
    window_s: float
    warmup_s: float
    generator_ceiling: tuple[Measurement, ...]
    measurements: tuple[Measurement, ...]


def percentile(sorted_values: Sequence[int] | Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of an ascending sequence. `fraction` is between 0 and 1."""
    return float(sorted_values[max(0, math.ceil(fraction * len(sorted_values)) - 1)])


def select_rounds(
    measurements: Iterable[Measurement], system: str, workload: str, connections: int, pipeline: int = 1
) -> list[Measurement]:
    return [
        result
        for result in measurements
        if (result.system, result.workload, result.connections, result.pipeline)
        == (system, workload, connections, pipeline)
    ]


def merge_rounds(measurements: Iterable[Measurement]) -> list[Measurement]:
    """Return the round with the median throughput for each point, using the lower median for an even count."""
    points: dict[tuple[str, str, int, int], list[Measurement]] = {}
    for result in measurements:
        points.setdefault((result.system, result.workload, result.connections, result.pipeline), []).append(result)
    return [sorted(rounds, key=lambda result: result.per_second)[(len(rounds) - 1) // 2] for rounds in points.values()]


def write_json(path: Path | None, report: object, console: Console) -> None:
    if path is not None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(report, enc_hook=str), indent=2) + b"\n")
        console.print(f"written to {path}")
