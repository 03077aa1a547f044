from __future__ import annotations

import pytest

from kvstore.system.timing.backoff import backoff_s


def test_each_failure_doubles_the_delay_up_to_the_maximum() -> None:
    assert [backoff_s(failures, 0.5, 3.0, 1.0) for failures in (0, 1, 2, 3, 10_000)] == [0.5, 1.0, 2.0, 3.0, 3.0]


@pytest.mark.parametrize(("min_fraction", "shortest_s"), [(0.0, 0.0), (0.5, 1.0)])
def test_jitter_shortens_the_delay(min_fraction: float, shortest_s: float) -> None:
    assert backoff_s(1, 1.0, 9.0, 0.0, min_fraction=min_fraction) == shortest_s
    assert shortest_s < backoff_s(1, 1.0, 9.0, 0.3, min_fraction=min_fraction) < 2.0
