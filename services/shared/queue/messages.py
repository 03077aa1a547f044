"""What a process reports about the queue, and the status that it receives and publishes."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from services.shared.http.bodies import RequestBody

REPORTS_PATH: Final = "/v1/queue-reports"
TICKET_HEADER: Final = "Queue-Ticket"  # the storefront sends it with an order, so that a ticket admits only one
PASS_TTL_S: Final = 900  # the time to order after admission; enough to sign in and type an address
SKUS_MAX: Final = 32  # only the most wanted SKUs are tracked, which keeps the status under a few KB
FIRST_POLL_S: Final = 8  # within the proxies' idle timeout, so the first poll needs no new connection
_POLL_MAX_S: Final = 120  # well within the time for which a called ticket is valid
_SELL_OUT_POLL_S: Final = 12  # how soon everyone should learn that a product has sold out

_Count = Annotated[int, Meta(ge=0, le=10**15)]


class QueueReport(RequestBody, frozen=True):
    """A process's activity since its last report.

    - `process`: a random id.
    - `issued`: the number of tickets that it issued. `wanted` counts them by SKU.
    - `waiting`: the number of buyers who are waiting for one of its slots.
    - `overflow`: the lowest called number for which it had no room, or 0.
    """

    process: _Count
    issued: _Count = 0
    wanted: Annotated[dict[str, _Count], Meta(max_length=SKUS_MAX)] = field(default_factory=dict)
    waiting: _Count = 0
    overflow: _Count = 0


class QueueStatus(Struct, frozen=True, kw_only=True):
    """The "now serving" document.

    - `issued`, `serving`, `expired`: the highest numbers that have been issued, have been called, and have expired.
    - `ordering`: the highest number whose holder has had time for the checkout. API orders wait for this one.
    - `speed`: an upper estimate of the numbers called per second.
    - `stock`: the available units of the SKUs that people are waiting for. For a waitlist, this includes unpaid orders.
    - `closed`: the SKUs for which no more tickets are issued.
    - `closed_pages`: for each product that has no open variant left, its handle and a closed SKU.
    - `waitlists`: for each SKU of a limited release that people wait for, the highest place that has been called.
    - `starts`: the start times of the next limited releases, by SKU. No tickets are issued for them until then.
    """

    issued: int = 0
    serving: int = 0
    ordering: int = 0
    expired: int = 0
    speed: int = 1
    stock: dict[str, int] = {}
    closed: list[str] = []
    closed_pages: dict[str, str] = {}
    waitlists: dict[str, int] = {}
    starts: dict[str, str] = {}

    def poll_delay_s(self, number: int, sku: str = "") -> int:
        """Return when a ticket's holder should check again. Keep in sync with `services/pages/static/queue.js`.

        That is before their turn, and before their product sells out. People far back check rarely, because in a large
        crowd even cached polls are a considerable load.
        """
        ahead = number - self.serving
        delay_s = min(ahead / self.speed, 30 + ahead / 200, _POLL_MAX_S)
        if sku in self.stock:
            delay_s = min(delay_s, max(_SELL_OUT_POLL_S, self.stock[sku] / self.speed))
        return max(1, int(delay_s))
