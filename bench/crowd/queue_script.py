"""What the script of the queue's page reads and computes (`services/pages/static/queue.js`).

It does not import the shop's own types, because `--against` also runs it with versions that lack them.
"""

from __future__ import annotations

import html
import math
import re

import msgspec
from msgspec import Struct

STATUS_PATH = "/queue/now.json"
# All that a browser requests, however often the page is reloaded. `test_queue_browser.py` checks it.
RELOAD_PATHS = ("/queue/wait.en.html", "/queue/reloads.js")
RECHECK_S = 120
ERROR_RETRY_S = 5
RENEW_S = 240
_PLACE = re.compile(rb'data-place="([^"]+)"')


class Place(Struct, rename="camel"):
    state: str
    url: str
    sku: str
    delay: int
    number: int
    is_waitlist: bool = False


class Status(Struct):
    issued: int
    serving: int
    speed: int
    stock: dict[str, int]
    closed: list[str]
    waitlists: dict[str, int] = {}

    def should_continue(self, place: Place, waited_s: float) -> bool:
        """Return whether the page goes back to the shop: to take its turn, to renew its place, or to try again."""
        if not place.number:
            return place.sku not in self.closed
        if place.is_waitlist:
            return self.waitlists.get(place.sku, math.inf) >= place.number or waited_s > RENEW_S
        return self.serving >= place.number

    def next_poll_s(self, place: Place) -> int:
        """Return the delay for any kind of place. `poll_delay_s` is the estimate for a ticket."""
        if not place.number:
            return RECHECK_S
        if place.is_waitlist:
            return place.delay
        delay_s = self.poll_delay_s(place)
        return min(delay_s, ERROR_RETRY_S) if self.issued < place.number else delay_s

    def poll_delay_s(self, place: Place) -> int:
        ahead = place.number - self.serving
        sell_out_s = max(12, self.stock.get(place.sku, math.inf) / self.speed)
        return max(1, int(min(ahead / self.speed, 30 + ahead / 200, 120, sell_out_s)))


def read_place(page: bytes) -> Place | None:
    """Return the visitor's place, or None if this is another page."""
    match = _PLACE.search(page)
    return msgspec.json.decode(html.unescape(match[1].decode()), type=Place) if match else None
