"""Measures get and put through Python clients. Unlike the generator of `load.py`, they encode every request."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.common.processes import run_tool
from bench.common.results import BenchError, Measurement, percentile
from bench.rig.environment import ROOT
from bench.store import callers, workloads
from bench.store.load import Load
from bench.store.workloads import Kind

KINDS = (Kind.GET, Kind.PUT)
_START_TIMEOUT_S = 60.0  # importing and connecting normally take a second


class Style(NamedTuple):
    """How a program calls the store. The libraries are named as in `callers.py`."""

    name: str
    callers: int
    our_library: str
    etcd_library: str

    @property
    def etcd_python(self) -> Path:
        return ROOT / "build/etcd-clients" / self.etcd_library / "bin/python"

    def workload(self, kind: Kind) -> str:
        return f"{kind}, {self.name}"


STYLES = (
    Style("64 asyncio tasks", 64, "connect", "aetcd"),
    Style("one blocking caller", 1, "connect_sync", "python-etcd3"),
)


def measure(system: str, address: str, kinds: Collection[Kind], load: Load) -> Iterator[Measurement]:
    """Measure each style against the leader at `address`. Raises BenchError if a call fails."""
    records = {workloads.nth_key(number).decode(): workloads.nth_value(number).decode() for number in range(load.keys)}
    records_file = load.scratch / "records.json"
    records_file.write_bytes(msgspec.json.encode(records))
    for style in STYLES:
        python, library = (
            (style.etcd_python, style.etcd_library) if load.is_etcd else (sys.executable, style.our_library)
        )
        for kind in (kind for kind in KINDS if kind in kinds):
            arguments = (library, address, kind, style.callers, load.warmup_s, load.window_s, records_file)
            output = run_tool(
                [str(python), "-P", callers.__file__, *map(str, arguments)],
                timeout_s=_START_TIMEOUT_S + load.warmup_s + load.window_s,
            )
            latencies_s = sorted(msgspec.json.decode(output, type=list[float]))
            if not latencies_s:
                raise BenchError(f"no {kind} through {library} completed within {load.window_s:.1f} s")
            yield Measurement(
                system=system,
                workload=style.workload(kind),
                connections=1,
                pipeline=style.callers,
                seconds=load.window_s,
                operations=len(latencies_s),
                per_second=len(latencies_s) / load.window_s,
                p50_ms=1000 * percentile(latencies_s, 0.5),
                p99_ms=1000 * percentile(latencies_s, 0.99),
                p999_ms=1000 * percentile(latencies_s, 0.999),
            )
