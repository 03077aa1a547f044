from __future__ import annotations

from tests.campaigns.simulation.report.outcome import Options
from tests.campaigns.simulation.subprocesses import CAMPAIGN_SCRIPT, format_violations, read_result, start


def test_short_simulation_finds_no_violation() -> None:
    report = read_result(start(CAMPAIGN_SCRIPT, [Options(seed=2, nodes=3, duration_s=12.0)]))
    assert not (violations := format_violations([report])), violations
    assert report["total"]["faults"]
