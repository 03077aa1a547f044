"""Finds Checkout Sessions whose id the shop never received."""

from __future__ import annotations

import asyncio
from typing import Final

from services.orders.providers.provider import LIST_MAX, Lookup, payment_key
from services.orders.providers.stripe_objects import CheckoutSession, Page
from services.orders.providers.stripe_transport import PAGES_MAX, ListMethod, iter_pages

_CLOCK_SKEW_S: Final = 300  # the shop's clock may be this far ahead of Stripe's
_LIST_LAG_S: Final = 30  # a new session may take this long to appear in lists


class SessionIndex:
    """Finds Checkout Sessions by our request key.

    Stripe can only list sessions by time, and its search API can lag by an hour. After an outage, many payments are
    looked up concurrently, so they share incremental scans of that list. Only ids are cached, because they never
    change.
    """

    def __init__(self, list_method: ListMethod, key_field: str) -> None:
        self._list_method = list_method
        self._key_field = key_field
        self._ids: dict[str, str] = {}
        self._from_s = self._until_s = 0  # `_ids` contains every session created in this interval
        self._last_started_scan = self._last_finished_scan = 0  # scan sequence numbers
        self._lock = asyncio.Lock()

    async def find(self, lookup: Lookup) -> str | None:
        """Return the id of the payment's session, or None if there is none. Raises `ProviderUnknown`."""
        key = payment_key(lookup.key)
        since_s = max(0, lookup.sent_ms // 1000 - _CLOCK_SKEW_S)
        scan_on_entry = self._last_started_scan
        async with self._lock:
            is_covered = self._last_finished_scan > 0 and self._from_s <= since_s <= self._until_s + 2 * _CLOCK_SKEW_S
            if key in self._ids or (is_covered and self._last_finished_scan > scan_on_entry):
                return self._ids.get(key)
            is_covered = is_covered and len(self._ids) < PAGES_MAX * LIST_MAX
            self._last_started_scan += 1
            ids: dict[str, str] = {}
            until_s = self._until_s if is_covered else since_s
            async for page in iter_pages(self._list_method, Page[CheckoutSession], created={"gte": until_s}):
                ids |= {session.key(self._key_field): session.id for session in page}
                until_s = max([until_s, *(session.created - _LIST_LAG_S for session in page)])
            if not is_covered:
                self._ids = {}
                self._from_s = since_s
            self._ids |= ids
            self._until_s, self._last_finished_scan = until_s, self._last_started_scan
            return self._ids.get(key)
