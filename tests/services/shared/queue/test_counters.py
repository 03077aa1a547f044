from __future__ import annotations

from typing import Any

import msgspec

from services.shared.http.admission import CALLED_BUYERS_MAX
from services.shared.queue.counters import CALL_TTL_S, Counters
from services.shared.queue.member import TICK_S
from services.shared.queue.messages import QueueReport, QueueStatus

BUSY = CALLED_BUYERS_MAX


class Timeline:
    def __init__(self) -> None:
        self.counters = Counters()
        self.now_s = 1_000_000.0

    def report(self, seconds: float = TICK_S, *, process: int = 1, is_storefront: bool = True, **fields: Any) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.now_s += TICK_S
            self.counters.apply(QueueReport(process, **fields), self.now_s, is_storefront=is_storefront)

    def status(self, **stock: int) -> QueueStatus:
        return self.counters.status(self.now_s, stock)


def test_abandoned_crowd_is_skipped_without_skipping_the_next_one() -> None:
    queue = Timeline()
    queue.report(issued=50_000, waiting=BUSY)
    queue.report(10, waiting=BUSY)
    queue.report(6, waiting=3)
    queue.report(7, issued=200)
    assert 50_000 <= queue.status().serving < 50_300


def test_idle_process_calls_nobody_while_another_is_busy() -> None:
    queue = Timeline()
    for _ in range(30):
        queue.report(issued=100, waiting=BUSY)
        queue.report(process=2)
    assert queue.status().serving == 0
    queue.report(5, process=2)
    assert queue.status().serving > 0, "a process that has died must not hold up the queue"


def test_outage_or_storefront_restart_calls_no_burst() -> None:
    queue = Timeline()
    queue.report(issued=5000, waiting=BUSY)
    queue.report(20, process=2, is_storefront=False)
    assert queue.status().serving == 0
    queue.now_s += 600
    queue.report()
    assert 0 < queue.status().serving < 100
    queue.report(60, process=2, is_storefront=False)
    assert queue.status().serving == 5000, "the API must not depend on a storefront"


def test_queue_moves_after_the_clock_is_set_back() -> None:
    queue = Timeline()
    queue.report(issued=500, waiting=BUSY)
    queue.now_s -= 3600
    queue.report(20)
    assert queue.status().serving == 500


def test_overflow_takes_calls_back() -> None:
    queue = Timeline()
    queue.report(issued=5000)
    queue.report(18)
    queue.report(overflow=300)
    assert (queue.status().serving, queue.status().expired) == (299, 0)


def test_only_called_tickets_expire() -> None:
    queue = Timeline()
    queue.report(issued=5000)
    queue.report()
    called = queue.status().serving
    queue.report(CALL_TTL_S - 5, waiting=BUSY)
    assert queue.status().expired == 0
    queue.report(10, waiting=BUSY)
    assert queue.status().expired == called > 0


def test_queue_closes_by_the_tickets_for_each_sku_and_reopens() -> None:
    queue = Timeline()
    queue.report(issued=2000, wanted={"cup": 301, "pot": 299, "vase": 5}, waiting=BUSY)
    assert queue.status(cup=100, pot=100, vase=1).closed == ["cup"]
    assert queue.status(cup=110).closed == []
    queue.report(1)
    assert queue.status(cup=100).closed == []


def test_unused_tickets_do_not_close_a_shop_with_spare_capacity() -> None:
    queue = Timeline()
    queue.report(30, issued=500, wanted={"cup": 500}, waiting=3)
    assert queue.status().issued > queue.status().serving + 1000
    assert queue.status(cup=10).closed == []


def test_record_stays_small_and_tracks_new_demand() -> None:
    queue = Timeline()
    for number in range(1000):
        queue.report(issued=500, wanted={f"sku-{number}": 1, "cup": 400}, waiting=BUSY)
    assert len(msgspec.json.encode(queue.counters)) < 6000
    assert "cup" in queue.counters.wanted_skus(queue.now_s)
