"""Tests for the arithmetic behind the published ceiling of a cluster."""

from __future__ import annotations

import pytest

from bench.scale_out.ceiling import CEILING, LEADER_COST, figures
from bench.scale_out.leader import Sample, Usage
from bench.scale_out.traffic import Workload

pytestmark = pytest.mark.slow


def sample(cost_ms: float, throttled: float = 1) -> Sample:
    """Return 1,000 operations on a leader that uses 2 % of a core when idle."""
    idle = Usage(elapsed_s=10, leader_s=0.2, follower_s=[0, 0], machine_s=1)
    load = Usage(elapsed_s=40, leader_s=0.7, follower_s=[0, 0], machine_s=40)
    total = Usage(elapsed_s=50, leader_s=1 + cost_ms, follower_s=[0, 0], machine_s=50)
    return Sample(operations=1000, retries=0, throttled=throttled, idle=idle, load=load, total=total)


def test_ceiling_excludes_the_idle_cost() -> None:
    result = figures(dict.fromkeys(Workload, sample(2)), share=0.1)[Workload.MIXED]
    assert (result[LEADER_COST], result[CEILING]) == pytest.approx((2000, 490))


@pytest.mark.parametrize("unusable", [sample(-0.01), sample(2, throttled=0.5)])
def test_only_a_saturated_leader_is_extrapolated(unusable: Sample) -> None:
    assert figures(dict.fromkeys(Workload, unusable), share=0.1)[Workload.MIXED][CEILING] is None
