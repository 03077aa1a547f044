"""Rate limits for requests, and the daily storage quota of a customer.

Each process counts in its own memory, because a limit protects this process. Counting in the store would cost more than
most requests. So with several processes on one port, a client may get several times the quota. Sign-ins are different:
they have a common throttle in the store (`services/users/throttle.py`).

The algorithm is GCRA, a leaky bucket that keeps one timestamp per client: the time at which its bucket is empty again.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from services.shared.http.client_addresses import counted_address
from services.shared.problems import Problem

# Some 10 MB. With more clients than this in one window, the longest idle ones are forgotten.
_CLIENTS_MAX: Final = 100_000
_DAY_S: Final = 24 * 3600.0
# Offices, and mobile carriers most of all, have many customers at one address. They do not all order on one day.
_CUSTOMERS_AT_AN_ADDRESS: Final = 16
# Sums of times are rounded. Without this margin, the last request of a quota is refused at some times of the clock.
_ROUNDING_S: Final = 1e-6


class Standing:
    """The rate limit state of one client after a request: how many more it may send, and when it has the whole quota
    again."""

    __slots__ = ("remaining", "reset_s")

    def __init__(self, remaining: int, reset_s: int) -> None:
        self.remaining = remaining
        self.reset_s = reset_s


class Limit:
    """A rate limit: allows each client `quota` requests in `window_s`."""

    def __init__(
        self, name: str, quota: int, window_s: float = 60.0, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._name = name
        self._quota = quota
        self._window_s = window_s
        self._each_s = window_s / quota
        self._clock_s = clock_s
        # A plain dict finds its first key only by a scan over those that were deleted before it.
        self._spread_until: OrderedDict[object, float] = OrderedDict()
        self.policy = f'"{name}";q={quota};w={window_s:g}'

    def take(self, client: object) -> Standing:
        """Count one request. Above the quota, it counts nothing and raises `Problem` `rate_limited`."""
        now = self._clock_s()
        until = max(self._spread_until.pop(client, now), now) + self._each_s
        ahead_s = until - now
        if ahead_s > self._window_s + _ROUNDING_S:
            self._spread_until[client] = until - self._each_s
            wait_s = math.ceil(ahead_s - self._window_s)
            headers = {"Retry-After": str(wait_s), **self.headers(Standing(0, wait_s))}
            raise Problem("rate_limited", f"Wait {wait_s} s, then go on more slowly", headers=headers)
        self._keep(client, until)
        return Standing(int((self._window_s - ahead_s) / self._each_s), math.ceil(ahead_s))

    def wait_s(self, client: object, count: int = 1) -> int:
        """Return in how many seconds the client may send `count` requests, or 0. This counts nothing."""
        until = self._spread_until.get(client)
        ahead_s = 0.0 if until is None else max(0.0, until - self._clock_s())
        return max(0, math.ceil(ahead_s + (count - self._quota) * self._each_s))

    def has_counted(self, client: object) -> bool:
        """Return whether the client has less than the whole quota."""
        return client in self._spread_until and self._spread_until[client] > self._clock_s()

    def give_back(self, client: object) -> None:
        """Count one request less. A client never gets more than the whole quota."""
        if client in self._spread_until:
            self._spread_until[client] -= self._each_s

    def add(self, client: object, cost: float) -> None:
        """Count as much as `cost` requests would. This is never refused: the client has to wait later instead."""
        now = self._clock_s()
        self._keep(client, max(self._spread_until.pop(client, now), now) + cost * self._each_s)

    def clear(self) -> None:
        """Give all clients the whole quota."""
        self._spread_until.clear()

    def _keep(self, client: object, until: float) -> None:
        if len(self._spread_until) >= _CLIENTS_MAX:
            self._spread_until.popitem(last=False)
        self._spread_until[client] = until  # moves the client to the end: the dict is in the order of last use

    def headers(self, standing: Standing) -> dict[str, str]:
        """Return the headers that tell a client about its limit."""
        return {
            "RateLimit-Policy": self.policy,
            "RateLimit": f'"{self._name}";r={standing.remaining};t={standing.reset_s}',
        }


class Allowance:
    """A customer's daily storage quota at this service. Otherwise one customer could fill the store.

    A change counts as 1 KiB. The response to a command counts twice in addition, because it is in the new record, and
    is kept for retries. Addresses have an allowance as well, because one person can have many accounts."""

    def __init__(self, service: str, customer_kib: int, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._of_customer = Limit(f"{service}-stored", customer_kib, _DAY_S, clock_s)
        self._of_address = Limit(f"{service}-stored", customer_kib * _CUSTOMERS_AT_AN_ADDRESS, _DAY_S, clock_s)

    def take(self, user_id: int, address: str) -> None:
        """Count a change that begins now. Raises `Problem` `rate_limited` if nothing is left."""
        self._of_customer.take(user_id)  # first, so that a customer who is refused uses up nothing of the others
        counted = counted_address(address)
        if counted is not None:
            self._of_address.take(counted)

    def add(self, user_id: int, address: str, size_bytes: int) -> None:
        """Count the response to a command, or the new lines of a cart."""
        kib, counted = 2 * size_bytes / 1024, counted_address(address)
        if counted is not None:
            self._of_address.add(counted, kib)
        self._of_customer.add(user_id, kib)
