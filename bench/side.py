"""Runs a single measurement in one source tree, for `python -m bench compare`.

    python -P side.py WORKLOAD CONNECTIONS WARMUP_S WINDOW_S SCRATCH

Each tree runs its own copy of this file, which matches that tree's modules, options and records. The file's path, its
arguments, the workload names and the format of SCRATCH/result.json must therefore stay compatible.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
from rich.console import Console

from bench.commands.compare import KEYS, PRICED_SALES, SALES_WITH_DOCUMENTS
from bench.common.cluster import MeasuredCluster, populate
from bench.common.exits import exit_code
from bench.common.processes import check_imports
from bench.common.results import Measurement
from bench.sale import measure, orders
from bench.sale.shop import OurShop
from bench.store import load, workloads
from bench.visit import measure as visit

# The `Run` flags that each sale workload enables.
_SALE_FLAGS = {"paid sales": (), PRICED_SALES: ("is_priced",), SALES_WITH_DOCUMENTS: ("is_priced", "has_documents")}


def _measure(workload: str, connections: int, warmup_s: float, window_s: float, scratch: Path) -> Measurement:
    if workload in _SALE_FLAGS:
        run = measure.Run(buyers=connections, warmup_s=warmup_s, window_s=window_s)
        run = msgspec.structs.replace(run, **dict.fromkeys(_SALE_FLAGS[workload], True))
        measurement = measure.measure(OurShop(), run, orders.synthetic(), scratch, print)
        return msgspec.structs.replace(measurement, workload=workload)
    if workload == visit.WORKLOAD:
        return visit.measure(visit.Run(visitors=connections, warmup_s=warmup_s, window_s=window_s), scratch, print)
    with MeasuredCluster(scratch) as cluster:
        populate(cluster.url, workloads.initial_records(KEYS))
        point = load.Point(kind=workloads.Kind(workload), connections=connections)
        settings = load.Load(keys=KEYS, warmup_s=warmup_s, window_s=window_s, generators=1, scratch=scratch)
        measurement = load.measure("kvstore", cluster.leader_address, cluster.pids, point, settings, 0)
        cluster.check()
        return measurement


def main() -> int:
    workload, connections, warmup_s, window_s, scratch = sys.argv[1:]
    check_imports(Path.cwd())
    measurement = _measure(workload, int(connections), float(warmup_s), float(window_s), Path(scratch))
    Path(scratch, "result.json").write_bytes(msgspec.json.encode(measurement))
    return 0


if __name__ == "__main__":
    sys.exit(exit_code(main, Console()))
