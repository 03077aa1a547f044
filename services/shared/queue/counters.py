"""The queue's shared counters, and the rules for calling numbers. This module does no I/O.

Called buyers wait briefly for a slot (`shared/http/admission.py`), and that short wait controls the pace:

1. The fewer buyers wait in the busiest process, the more numbers are called.
2. While hardly any wait, the pace grows exponentially, which skips abandoned tickets and uses spare capacity.
3. If more buyers answer than a process has room for, the counter moves back. They keep their numbers.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec import Struct

from services.shared.http.admission import CALLED_BUYERS_MAX
from services.shared.queue.messages import FIRST_POLL_S, SKUS_MAX, QueueReport, QueueStatus

CALL_TTL_S: Final = 300  # how long a called ticket is valid; a hidden tab or a locked phone may answer minutes late
_CHECKOUT_S: Final = 15  # a quick buyer's time from the call to the order, which an API client does not need
_WAITING_TARGET: Final = CALLED_BUYERS_MAX // 2
_BUSY_WAITING: Final = _WAITING_TARGET // 8  # fewer also wait in a shop with spare capacity
_OVERLOAD_TTL_S: Final = 10.0  # a busy shop has lulls of a few seconds, during which its queues stay closed
_ANSWER_S: Final = 2.0  # the time that a called buyer takes to arrive. Reacting faster would make the queue oscillate
_PATIENCE_S: Final = 4.0  # before speeding up, because most of the load of called buyers comes with their orders
_BOOST_PER_S: Final = 2.5  # skips 50,000 abandoned tickets in eight seconds
_IDLE_MAX_S: Final = 12.0  # limits the pace to about 70,000 numbers a second
_RECENT_BOOST_MAX: Final = 2  # per process, for tickets whose holders have not polled yet and would miss a faster call
_STEP_MAX_S: Final = 1.0  # time without reports, such as an election, is not made up for
_REPORT_TTL_S: Final = 3.0  # several reports
_STOREFRONT_RESTART_S: Final = 30.0  # while no storefront reports, the API's buyers wait this long for it to return
_CHECKPOINT_S: Final = 2.0  # keeps the record at a few KB
_TICKETS_PER_UNIT: Final = 3  # enough to sell out even if two thirds of the people leave
_CLOSING_TICKETS_MIN: Final = 30  # so that a few addresses cannot close the queue for the last unit


class _Checkpoint(NamedTuple):
    at_s: int
    issued: int
    serving: int


class _Load(NamedTuple):
    at_s: float
    waiting: int


class _Demand(NamedTuple):
    """The tickets for one SKU, which are assumed to be spread evenly over the numbers from `after` + 1 to `last`."""

    tickets: float
    after: float
    last: int

    def waiting(self, serving: float) -> float:
        uncalled_share = (self.last - serving) / max(self.last - self.after, 1)
        return self.tickets * min(max(uncalled_share, 0), 1)


class Counters(Struct, tag_field="v", tag=1):
    """The state of the queue. Times are Unix timestamps. `idle_s` grows while hardly any buyers wait for a slot."""

    issued: int = 0
    serving: float = 0.0
    idle_s: float = 0.0
    called_at_s: float = 0.0
    busy_at_s: float = 0.0
    storefront_at_s: float = 0.0
    loads: dict[int, _Load] = {}
    demand: dict[str, _Demand] = {}
    checkpoints: list[_Checkpoint] = []

    def is_changed_by(self, report: QueueReport) -> bool:
        return bool(report.issued or report.overflow or self.issued > self.serving)

    def apply(self, report: QueueReport, now_s: float, *, is_storefront: bool = True) -> None:
        """Add a report's tickets, and call the numbers that are due."""
        now_s = max(now_s, min(self.called_at_s, now_s + _REPORT_TTL_S))  # tolerate skew, but not a clock set back
        self._record_checkpoint(now_s)
        if self.serving == self.issued and now_s - self.called_at_s > _REPORT_TTL_S:
            self.called_at_s = now_s  # a new queue starts slowly, because many have just entered without a ticket
        self._add_tickets(report)
        self.loads = {process: load for process, load in self.loads.items() if abs(now_s - load.at_s) < _REPORT_TTL_S}
        self.loads[report.process] = _Load(now_s, report.waiting)
        if self._is_busy:
            self.busy_at_s = now_s
        if is_storefront:
            self.storefront_at_s = now_s
        if report.overflow:
            self.serving = min(self.serving, report.overflow - 1)
            self.idle_s = 0.0
        elif is_storefront or now_s - self.storefront_at_s > _STOREFRONT_RESTART_S:
            self._call_numbers(now_s)

    def status(self, now_s: float, stock: dict[str, int]) -> QueueStatus:
        """Return the status, without `closed_pages`. `stock` contains the available units of `wanted_skus`."""
        # While the pace is still growing, people must check earlier than the current pace suggests.
        boost = self._boost if self._is_busy else self._boost**2
        closed = [sku for sku, units in stock.items() if units and self._is_oversubscribed(sku, units)]
        is_overloaded = now_s - self.busy_at_s < _OVERLOAD_TTL_S  # tickets alone must not close an idle shop
        return QueueStatus(
            issued=self.issued,
            serving=int(self.serving),
            ordering=self._called_before(now_s - _CHECKOUT_S),
            expired=self._called_before(now_s - CALL_TTL_S),
            speed=round(boost * _WAITING_TARGET / _ANSWER_S),
            stock=stock,
            closed=closed if is_overloaded else [],
        )

    def wanted_skus(self, now_s: float) -> list[str]:
        """Return the SKUs of the tickets that are still valid."""
        expired = self._called_before(now_s - CALL_TTL_S)
        return [sku for sku, demand in self.demand.items() if demand.last > expired]

    def _is_oversubscribed(self, sku: str, units: int) -> bool:
        tickets_max = max(_TICKETS_PER_UNIT * units, _CLOSING_TICKETS_MIN)
        return sku in self.demand and self.demand[sku].waiting(self.serving) > tickets_max

    @property
    def _waiting(self) -> int:
        return max((load.waiting for load in self.loads.values()), default=0)

    @property
    def _is_busy(self) -> bool:
        return self._waiting >= _BUSY_WAITING

    @property
    def _boost(self) -> float:
        return float(_BOOST_PER_S ** max(0, self.idle_s - _PATIENCE_S))

    def _call_numbers(self, now_s: float) -> None:
        elapsed_s = min(max(now_s - self.called_at_s, 0), _STEP_MAX_S)
        self.called_at_s = now_s
        step = max(0, _WAITING_TARGET - self._waiting) * elapsed_s / _ANSWER_S
        polled = max((point.issued for point in self.checkpoints if now_s - point.at_s >= FIRST_POLL_S), default=0)
        step_max = max(polled - self.serving, step * _RECENT_BOOST_MAX * len(self.loads))
        is_limited = step * self._boost > step_max
        self.serving = min(self.serving + min(step * self._boost, step_max), self.issued)
        if self.serving == self.issued:
            self.idle_s = 0.0
        elif is_limited:
            self.idle_s = _PATIENCE_S
        else:
            self.idle_s += -elapsed_s if self._is_busy else elapsed_s
            self.idle_s = min(max(self.idle_s, 0), _IDLE_MAX_S)

    def _add_tickets(self, report: QueueReport) -> None:
        previous = self.issued
        self.issued += report.issued
        for sku, tickets in report.wanted.items():
            demand = self.demand.get(sku)
            if demand is None or demand.last <= self.serving:
                self.demand[sku] = _Demand(tickets, previous, self.issued)
            else:
                after = max(demand.after, self.serving)
                self.demand[sku] = _Demand(demand.waiting(self.serving) + tickets, after, self.issued)
        ranked = sorted(self.demand.items(), key=lambda pair: (pair[1].waiting(self.serving), pair[1].tickets))
        self.demand = dict(ranked[-SKUS_MAX:])

    def _record_checkpoint(self, now_s: float) -> None:
        self.checkpoints = [point for point in self.checkpoints if 0 <= now_s - point.at_s < CALL_TTL_S]
        if not self.checkpoints or now_s - self.checkpoints[-1].at_s >= _CHECKPOINT_S:
            self.checkpoints.append(_Checkpoint(int(now_s), self.issued, int(self.serving)))

    def _called_before(self, time_s: float) -> int:
        recent = (point.serving for point in self.checkpoints if point.at_s > time_s)
        return min((int(self.serving), *recent))
