"""One measurement of one source tree, for `python -m bench compare`.

    python -P side.py WORKLOAD CONNECTIONS WARMUP_S WINDOW_S SCRATCH

This file always comes from the working tree, but all its imports come from the tree in the current directory. Only the
`bench` package of a commit knows the options, records and tokens of that commit. So use only names here that older
commits also have, with the same parameters. The result is written to SCRATCH/result.json.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

import msgspec
from rich.console import Console

from bench import http, load, workloads
from bench.cluster import Cluster
from bench.exits import exit_code
from bench.http import _rounds
from bench.results import BenchError, Measurement
from bench.shop import Shop
from bench.websystem import Workload
from bench.wrk import Wrk

KEYS = 2000  # as in `python -m bench core`
# Each process verifies each token once. With few users, even a slow tree has done this when the warm-up ends.
USERS = 250
PRICED_SALES = "paid sales with tax, shipping and a coupon"
SALES_WITH_DOCUMENTS = "paid sales with tax, shipping, a coupon, an invoice and mails"
# The options of each kind of sale. A commit that lacks an option sells without it: that is what it is compared with.
_SALES = {"paid sales": (), PRICED_SALES: ("is_priced",), SALES_WITH_DOCUMENTS: ("is_priced", "has_documents")}


def check_imports(tree: Path) -> None:
    """Raise BenchError if a module of the project does not come from `tree`. Child processes have the same path."""
    for name, module in list(sys.modules.items()):
        package, file = name.partition(".")[0], getattr(module, "__file__", None)
        if package in ("kvstore", "services", "bench") and file and not Path(file).is_relative_to(tree / package):
            raise BenchError(f"{name} comes from {file}, not from {tree}. Choose a commit that has this module")


def _measure(workload: str, connections: int, warmup_s: float, window_s: float, scratch: Path) -> Measurement:
    if workload in _SALES:
        from bench.sale import measure, orders, shop  # older commits do not have it, and still run the other workloads

        run = measure.Run(buyers=connections, warmup_s=warmup_s, window_s=window_s)
        run = msgspec.structs.replace(run, **{name: True for name in _SALES[workload] if hasattr(run, name)})
        measured = measure.measure(shop.Shop(), run, orders.made_up(), scratch, print)
        return msgspec.structs.replace(measured, workload=workload)
    if workload in list(Workload):
        options = http.Options(peers=(), rounds=1, users=USERS, warmup_s=warmup_s, window_s=window_s)
        [one] = _rounds([Shop("kvstore", Workload(workload))], options, Wrk("wrk"), scratch, Console(quiet=True))
        return one
    with ExitStack() as stack:
        cluster = Cluster([])
        stack.callback(cluster.stop)
        cluster.start(scratch)
        cluster.prepare(workloads.preparation(KEYS))
        point = load.Point(kind=workloads.Kind(workload), connections=connections)
        settings = load.Load(keys=KEYS, warmup_s=warmup_s, window_s=window_s, generators=1, scratch=scratch)
        measured = load.measure("kvstore", cluster.leader, cluster.pids, point, settings, 0)
        cluster.check()
        return measured


def main() -> int:
    workload, connections, warmup_s, window_s, scratch = sys.argv[1:]
    check_imports(Path.cwd())
    measured = _measure(workload, int(connections), float(warmup_s), float(window_s), Path(scratch))
    Path(scratch, "result.json").write_bytes(msgspec.json.encode(measured))
    return 0


if __name__ == "__main__":
    sys.exit(exit_code(main, Console()))
