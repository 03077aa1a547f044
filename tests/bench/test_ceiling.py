"""Tests for the arithmetic behind the published ceiling of a cluster."""

from __future__ import annotations

import pytest

from bench.scale_out.ceiling import CEILING, LEADER_COST, MIXED_ORDERS, SUMMED_ORDERS, figures
from bench.scale_out.leader import Sample, Samples, Usage
from bench.scale_out.traffic import Workload

pytestmark = pytest.mark.slow


def sample(cost_ms: float) -> Sample:
    """Return 1,000 operations on a leader that uses 2 % of a core when idle."""
    idle = Usage(elapsed_s=10, leader_s=0.2, follower_s=[0, 0], machine_s=1)
    load = Usage(elapsed_s=40, leader_s=0.7, follower_s=[0, 0], machine_s=40)
    total = Usage(elapsed_s=50, leader_s=1 + cost_ms, follower_s=[0, 0], machine_s=50)
    return Sample(operations=1000, retries=0, throttled=1, idle=idle, load=load, total=total)


def samples(visit_ms: float) -> Samples:
    return {
        Workload.VISITS: sample(visit_ms),
        Workload.GUESTS: sample(2),
        Workload.CUSTOMERS: sample(5),
        Workload.MIXED: sample(0.6),
    }


def test_ceiling_excludes_the_idle_cost_and_includes_the_visits() -> None:
    result = figures(samples(visit_ms=0.21), share=0.1)
    assert result[Workload.GUESTS][CEILING] == pytest.approx(490)
    assert result[SUMMED_ORDERS] == pytest.approx({LEADER_COST: 10_000, CEILING: 98})
    assert result[MIXED_ORDERS] == pytest.approx({LEADER_COST: 20_000, CEILING: 49})


def test_negative_cost_has_no_ceiling_and_does_not_make_orders_cheaper() -> None:
    result = figures(samples(visit_ms=-0.01), share=0.1)
    assert result[Workload.VISITS][CEILING] is None
    assert result[SUMMED_ORDERS][LEADER_COST] == pytest.approx(3000)
