"""Derives costs from the samples of `leader.py`, and extrapolates them to a leader with a whole core."""

from __future__ import annotations

from bench.scale_out.leader import Sample, Samples
from bench.scale_out.traffic import Workload
from bench.visit.visitors import VISITS_PER_CYCLE, plan_visit

LEADER_COST = "**leader CPU µs, above idle**"
CEILING = "**per second on a whole core, extrapolated**"
_BUYERS = [plan for plan in map(plan_visit, range(VISITS_PER_CYCLE)) if plan.buys]
_ORDERS = f"orders if {len(_BUYERS)} of {VISITS_PER_CYCLE} visitors buy"
SUMMED_ORDERS = f"{_ORDERS}, summed"
MIXED_ORDERS = f"{_ORDERS}, mixed"

Figures = dict[str, float | None]
"""Values by name. A ceiling is None if the cost was too small to measure."""


def figures(samples: Samples, share: float) -> dict[str, Figures]:
    """Return one round's figures for each workload, and for an order including the visits that lead to it."""
    costs_s = {workload: _leader_cost_s(sample) for workload, sample in samples.items()}
    visits_s = VISITS_PER_CYCLE * max(0, costs_s[Workload.VISITS])
    purchases_s = sum(costs_s[Workload.CUSTOMERS if plan.is_signed_in else Workload.GUESTS] for plan in _BUYERS)
    idle_cores = _idle_cores(samples[Workload.VISITS])
    return {
        "idle": {"leader, % of a core": 100 * idle_cores},
        **{workload: _workload_figures(sample, share) for workload, sample in samples.items()},
        SUMMED_ORDERS: _extrapolate((visits_s + purchases_s) / len(_BUYERS), idle_cores),
        MIXED_ORDERS: _extrapolate(VISITS_PER_CYCLE * costs_s[Workload.MIXED] / len(_BUYERS), idle_cores),
    }


def _workload_figures(sample: Sample, share: float) -> Figures:
    followers_s = [
        _cost_above_idle_s(sample, used_s, idle_s)
        for used_s, idle_s in zip(sample.total.follower_s, sample.idle.follower_s, strict=True)
    ]
    return {
        **_extrapolate(_leader_cost_s(sample), _idle_cores(sample)),
        "leader CPU µs, including idle": 1e6 * sample.total.leader_s / sample.operations,
        "both followers' CPU µs, above idle": 1e6 * sum(followers_s),
        "busier follower's CPU µs, above idle": 1e6 * max(followers_s),
        "per second, measured": sample.operations / sample.load.elapsed_s,
        "leader's quota used, %": 100 * sample.load.leader_s / sample.load.elapsed_s / share,
        "periods throttled, %": 100 * sample.throttled,
        "total cores used": sample.load.machine_s / sample.load.elapsed_s,
    }


def _extrapolate(cost_s: float, idle_cores: float) -> Figures:
    return {LEADER_COST: 1e6 * cost_s, CEILING: (1 - idle_cores) / cost_s if cost_s > 0 else None}


def _idle_cores(sample: Sample) -> float:
    return sample.idle.leader_s / sample.idle.elapsed_s


def _leader_cost_s(sample: Sample) -> float:
    return _cost_above_idle_s(sample, sample.total.leader_s, sample.idle.leader_s)


def _cost_above_idle_s(sample: Sample, used_s: float, idle_s: float) -> float:
    """Return a node's CPU time per operation. It may be negative if it is smaller than the idle cost's variation."""
    return (used_s - idle_s * sample.total.elapsed_s / sample.idle.elapsed_s) / sample.operations
