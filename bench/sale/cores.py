"""How many cores a throughput of sales needs, computed from the CPU time of one sale. docs/operate/scale.md has the
result."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

from bench.common import markdown
from bench.common.cluster import NODES
from bench.common.markdown import number
from bench.common.results import Measurement

RATES = (1_000, 10_000, 100_000)
# Plan for cores that are half busy. The rest is for peaks, backups, and a node that catches up.
_BUSY = 0.5
_CORES_OF_A_NODE = 2  # one for its loop, and one to flush and compact
_ROLES = {"leader": "leaders", "followers": "followers", "orders": "order service", "worker": "workers"}


def describe(rounds: Sequence[Measurement]) -> str:
    """Return the table of cores in Markdown, and the limit of one cluster. `rounds` are runs of one of our shops."""
    cost_s = {role: median(one.cpu_us_per_op[role] for one in rounds) / 1e6 for role in _ROLES}
    # Each node does its share of a sale in one thread, so the busiest node is the limit.
    limit = 1 / max(cost_s["leader"], cost_s["followers"] / (NODES - 1))
    clusters = [math.ceil(rate / (limit * _BUSY)) for rate in RATES]
    planned = {
        "cores to plan: nodes": [count * NODES * _CORES_OF_A_NODE for count in clusters],
        **{
            f"cores to plan: {_ROLES[role]}": [math.ceil(rate * cost_s[role] / _BUSY) for rate in RATES]
            for role in ("orders", "worker")
        },
    }
    planned["**cores to plan: all**"] = [sum(column) for column in zip(*planned.values(), strict=True)]
    rows = [
        (f"busy cores: {name}", number(cost_s[role] * 1e6), *(number(rate * cost_s[role]) for rate in RATES))
        for role, name in _ROLES.items()
    ]
    counts = {"**clusters of three nodes**": clusters, **planned}
    rows += [(name, "", *(f"{count:,}" for count in row)) for name, row in counts.items()]
    table = markdown.table(("", "µs for a sale", *(f"{rate:,} sales/s" for rate in RATES)), rows)
    return (
        f"{table}\n\nOne cluster peaks at about **{_rough(limit)} sales a second**, where a node's core is full. "
        f"Plan for {_rough(limit * _BUSY)}."
    )


def _rough(rate: float) -> str:
    return f"{float(f'{rate:.2g}'):,.0f}"
