from __future__ import annotations

import pytest

from kvstore.system.pauses import TICK_INTERVAL_S, LoopPauses
from tests.support.fakes.virtual_time import VirtualTime


class FakeThread(VirtualTime):
    late_s = cpu_s = waited_s = 0.0

    def monotonic(self) -> float:
        return self.now_s + self.late_s

    def cpu_wait_s(self) -> float:
        return self.waited_s


@pytest.mark.parametrize(
    ("late_s", "cpu_s", "waited_s", "expected"),
    [
        (0.1, 0.0, 0.0, [0.1, 0.0, 0.0]),
        (0.1, 0.03, 0.02, [0.05, 0.03, 0.02]),
        (0.1, 0.09, 0.03, [0.0, 0.075, 0.025]),  # the thread was already busy before the timer was due
        (0.005, 0.025, 0.0, [0.0, 0.0, 0.0]),
    ],
)
def test_pause_is_split_by_cause(late_s: float, cpu_s: float, waited_s: float, expected: list[float]) -> None:
    thread = FakeThread()
    pauses = LoopPauses(thread, thread, lambda: thread.cpu_s)
    pauses.start()
    thread.advance(10.5 * TICK_INTERVAL_S)
    thread.late_s = late_s
    thread.cpu_s = cpu_s
    thread.waited_s = waited_s
    thread.advance(10 * TICK_INTERVAL_S)
    assert list(pauses.by_cause_s.values()) == pytest.approx(expected)
    assert sum(pauses.lengths.counts) == any(expected)
