"""Derives costs from the samples of `leader.py`, and extrapolates them to a leader with a whole core."""

from __future__ import annotations

from bench.scale_out.leader import Sample, Samples
from bench.scale_out.traffic import Workload

LEADER_COST = "**leader CPU µs, above idle**"
CEILING = "**per second on a whole core, extrapolated**"
THROTTLED_MIN = 0.8  # a saturated leader stays below 1, because the load tails off as the last browsers finish

Figures = dict[str, float | None]
"""Values by name. A ceiling is None unless the leader was saturated."""


def figures(samples: Samples, share: float) -> dict[str, Figures]:
    """Return one round's figures for each workload."""
    return {
        "idle": {"leader, % of a core": 100 * _idle_cores(samples[Workload.VISITS])},
        **{workload: _workload_figures(sample, share) for workload, sample in samples.items()},
    }


def _workload_figures(sample: Sample, share: float) -> Figures:
    followers_s = [
        _cost_above_idle_s(sample, used_s, idle_s)
        for used_s, idle_s in zip(sample.total.follower_s, sample.idle.follower_s, strict=True)
    ]
    return {
        **_extrapolate(sample),
        "leader CPU µs, including idle": 1e6 * sample.total.leader_s / sample.operations,
        "both followers' CPU µs, above idle": 1e6 * sum(followers_s),
        "busier follower's CPU µs, above idle": 1e6 * max(followers_s),
        "per second, measured": sample.operations / sample.load.elapsed_s,
        "leader's quota used, %": 100 * sample.load.leader_s / sample.load.elapsed_s / share,
        "periods throttled, %": 100 * sample.throttled,
        "total cores used": sample.load.machine_s / sample.load.elapsed_s,
    }


def _extrapolate(sample: Sample) -> Figures:
    """Give no ceiling for a leader with time to spare, which hardly batches and so seems several times as costly."""
    cost_s = _cost_above_idle_s(sample, sample.total.leader_s, sample.idle.leader_s)
    is_saturated = sample.throttled >= THROTTLED_MIN and cost_s > 0
    return {LEADER_COST: 1e6 * cost_s, CEILING: (1 - _idle_cores(sample)) / cost_s if is_saturated else None}


def _idle_cores(sample: Sample) -> float:
    return sample.idle.leader_s / sample.idle.elapsed_s


def _cost_above_idle_s(sample: Sample, used_s: float, idle_s: float) -> float:
    """Return a node's CPU time per operation. It may be negative if it is smaller than the idle cost's variation."""
    return (used_s - idle_s * sample.total.elapsed_s / sample.idle.elapsed_s) / sample.operations
