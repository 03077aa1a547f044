"""Request rate limits and daily storage quotas.

Limits protect a single process and are tracked in its memory, because using the store would cost more than most
requests. With several workers, a client may therefore get a multiple of the quota. Sign-ins, registrations and
emails are throttled in the store (`services/users/throttle.py`).

The algorithm is GCRA, a leaky bucket that stores one timestamp per client: when its bucket will be empty.
"""

from __future__ import annotations

import math
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from services.shared.http.client_addresses import address_bucket
from services.shared.problems import Problem

# About 10 MB. Beyond this, the least recently seen clients are evicted.
_CLIENTS_MAX: Final = 100_000
_DAY_S: Final = 24 * 3600.0
# Offices and mobile carriers put many customers behind one address, but they do not all order on the same day.
_CUSTOMERS_PER_ADDRESS: Final = 16
# Tolerance for floating-point error, which could otherwise reject the last request of a quota.
_EPSILON_S: Final = 1e-6


class LimitStatus:
    """A client's remaining requests, and the seconds until its quota is fully restored."""

    __slots__ = ("remaining", "reset_s")

    def __init__(self, remaining: int, reset_s: int) -> None:
        self.remaining = remaining
        self.reset_s = reset_s


class Limit:
    """A rate limit of `quota` requests per `window_s` for each client."""

    def __init__(
        self, name: str, quota: int, window_s: float = 60.0, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._name = name
        self._quota = quota
        self._window_s = window_s
        self._interval_s = window_s / quota
        self._clock_s = clock_s
        # Not a plain dict, which has to scan past deleted entries to find its first key.
        self._empty_at: OrderedDict[object, float] = OrderedDict()
        self.policy = f'"{name}";q={quota};w={window_s:g}'

    def take(self, client: object) -> LimitStatus:
        """Count one request, or raise `Problem` `rate_limited` without counting it."""
        now = self._clock_s()
        empty_at = max(self._empty_at.pop(client, now), now) + self._interval_s
        drain_time_s = empty_at - now
        if drain_time_s > self._window_s + _EPSILON_S:
            self._empty_at[client] = empty_at - self._interval_s
            wait_s = math.ceil(drain_time_s - self._window_s)
            headers = {"Retry-After": str(wait_s), **self.headers(LimitStatus(0, wait_s))}
            raise Problem("rate_limited", f"Wait {wait_s} s, then retry at a lower rate", headers=headers)
        self._update(client, empty_at)
        return LimitStatus(int((self._window_s - drain_time_s) / self._interval_s), math.ceil(drain_time_s))

    def wait_s(self, client: object, count: int = 1) -> int:
        """Return the seconds until the client may send `count` requests, without consuming quota."""
        empty_at = self._empty_at.get(client)
        drain_time_s = 0.0 if empty_at is None else max(0.0, empty_at - self._clock_s())
        return max(0, math.ceil(drain_time_s + (count - self._quota) * self._interval_s))

    def has_usage(self, client: object) -> bool:
        return client in self._empty_at and self._empty_at[client] > self._clock_s()

    def refund(self, client: object) -> None:
        if client in self._empty_at:
            self._empty_at[client] -= self._interval_s

    def add(self, client: object, cost: float) -> None:
        """Charge `cost` requests unconditionally. Any excess delays the client's later requests."""
        now = self._clock_s()
        self._update(client, max(self._empty_at.pop(client, now), now) + cost * self._interval_s)

    def clear(self) -> None:
        self._empty_at.clear()

    def _update(self, client: object, empty_at: float) -> None:
        if len(self._empty_at) >= _CLIENTS_MAX:
            self._empty_at.popitem(last=False)
        self._empty_at[client] = empty_at  # reinsert at the end, to maintain LRU order

    def headers(self, status: LimitStatus) -> dict[str, str]:
        return {
            "RateLimit-Policy": self.policy,
            "RateLimit": f'"{self._name}";r={status.remaining};t={status.reset_s}',
        }


class Allowance:
    """A daily storage quota, which stops a single customer from filling the store.

    Each write costs 1 KiB. A command also costs twice its response size, because the data is stored both in the new
    record and for retries. IP addresses have a quota too, because one person can have many accounts.
    """

    def __init__(self, service: str, customer_kib: int, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._per_customer = Limit(f"{service}-stored", customer_kib, _DAY_S, clock_s)
        self._per_address = Limit(f"{service}-stored", customer_kib * _CUSTOMERS_PER_ADDRESS, _DAY_S, clock_s)

    def take(self, user_id: int, address: str) -> None:
        """Charge one write. Raises `Problem` `rate_limited` if the quota is exhausted."""
        self._per_customer.take(user_id)  # first, so that a rejected customer does not drain the shared quota
        bucket = address_bucket(address)
        if bucket is not None:
            self._per_address.take(bucket)

    def refund(self, user_id: int, address: str) -> None:
        self._per_customer.refund(user_id)
        self._per_address.refund(address_bucket(address))

    def add(self, user_id: int, address: str, size_bytes: int) -> None:
        """Charge for a command's response or a cart's new lines."""
        kib = 2 * size_bytes / 1024
        bucket = address_bucket(address)
        if bucket is not None:
            self._per_address.add(bucket, kib)
        self._per_customer.add(user_id, kib)
