"""Reads the tables and the coupons, caches them for placing orders, and rate-limits the guessing of coupon codes.

The cache may be stale, and that does no harm: the transaction of an order compares `Tables.unchanged`. A code that does
not exist is never cached. So a new coupon works at once, and need not empty the caches.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Annotated, Final, NamedTuple

from cachetools import FIFOCache
from msgspec import Meta

import kvstore
from services.contracts.price_tables import METHOD_ID, ONE_CODE, PriceTables
from services.orders.prices.tables_and_coupons import Offer, Tables, Terms
from services.orders.records.invoices import SETTINGS_KEY, decode_settings
from services.orders.records.prices import (
    TABLES_KEY,
    VERSION_KEY,
    coupon_key,
    customer_uses_key,
    decode_coupon,
    decode_tables,
    uses_key,
)
from services.shared.http.client_addresses import address_bucket
from services.shared.http.limits import Limit
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.records import StaleReads, revision_of

Code = Annotated[
    str,
    Meta(
        pattern=rf"\A{ONE_CODE}\Z",
        description="The code of a coupon: up to 40 letters (A to Z), digits, hyphens and underscores. Capitals and "
        "small letters are the same.",
        examples=["WELCOME10"],
    ),
]
MethodId = Annotated[
    str,
    Meta(pattern=rf"\A{METHOD_ID}\Z", description="The `id` of one of the `shipping_options` of a quote or a cart."),
]

_CACHED_MAX: Final = 10_000  # some 5 MB. A coupon that is not cached costs one read
# Wrong codes in an hour, in one process. A person mistypes a few times, and many people may share an address.
GUESSES_OF_CUSTOMER: Final = 20
GUESSES_OF_ADDRESS: Final = 100
_HOUR_S: Final = 3600.0


class Shopper(NamedTuple):
    """The person who wants a price. `user_id` is 0 for a guest who does not order yet. `address` is the IP
    address, or empty. `network` is its number, if the person pays by card."""

    user_id: int
    address: str
    network: int = 0


NOBODY: Final = Shopper(0, "")


class Pricing:
    """One per process."""

    def __init__(self, store: kvstore.Client, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._store = store
        self._reads = StaleReads(store)
        self._plain = Terms(Tables(PriceTables(), 0))
        self._offers: FIFOCache[str, Terms] = FIFOCache(_CACHED_MAX)
        self._of_customer = Limit("coupons", GUESSES_OF_CUSTOMER, _HOUR_S, clock_s)
        self._of_address = Limit("coupons", GUESSES_OF_ADDRESS, _HOUR_S, clock_s)

    async def terms(self, code: str, shopper: Shopper, *, may_be_stale: bool = False) -> Terms:
        """Return the terms with a code that a customer has typed. It may be empty. Raises `Problem` `coupon_throttled`
        after too many wrong codes, also for a right one: otherwise the response would still tell them apart."""
        if not code:
            return self._plain if may_be_stale else await self.read()
        code = code.upper()
        terms = self._offers.get(code) if may_be_stale else None
        if terms is None:
            self._count(shopper, is_wrong=False)
            terms = await self.read(code, shopper.user_id)
        # This counts after the read. Otherwise guesses at the same moment would bypass the limit.
        self._count(shopper, is_wrong=terms.offer is None or not terms.offer.is_published(now_ms()))
        return terms

    async def read(self, code: str = "", user_id: int = 0) -> Terms:
        """Return the terms as they are now, with the uses of the coupon. `code` is in capitals. It is one read of the
        store, and another one if the tables or a coupon have changed."""
        keys = [coupon_key(code), uses_key(code), customer_uses_key(code, user_id)] if code else []
        tables, found = await self.tables_with(keys)
        if not found or found[0] is None:
            return Terms(tables, code)
        offer = Offer.of(decode_coupon(found[0].value))
        self._offers[code] = Terms(tables, code, offer)
        return Terms(tables, code, offer, *(int(number.value) if number else 0 for number in found[1:]))

    async def tables_with(
        self, others: Sequence[bytes], *, may_be_stale: bool = False
    ) -> tuple[Tables, list[kvstore.Record | None]]:
        """Return the tables, and the records of other keys from the same read. See `StaleReads` for `may_be_stale`."""
        keys = [VERSION_KEY, *others]
        version, *found = await self._reads.get_many(keys, may_be_stale=may_be_stale)
        if revision_of(version) != self._plain.tables.version:
            stored, invoicing, version, *found = await self._store.get_many([TABLES_KEY, SETTINGS_KEY, *keys])
            if revision_of(version) != self._plain.tables.version:  # many requests may have read it at once
                given = PriceTables() if stored is None else decode_tables(stored.value)
                is_invoicing = invoicing is not None and decode_settings(invoicing.value).is_on
                self._plain = Terms(Tables(given, revision_of(version), is_invoicing=is_invoicing))
                self._offers = FIFOCache(_CACHED_MAX)
        return self._plain.tables, found

    def _count(self, shopper: Shopper, *, is_wrong: bool) -> None:
        """Count a wrong code. Raises `Problem` `coupon_throttled` if there were too many."""
        for limit, client in (
            (self._of_customer, shopper.user_id),
            (self._of_address, address_bucket(shopper.address)),
        ):
            if not client:
                continue
            if wait_s := limit.wait_s(client):
                detail = f"Wait {wait_s} s, or order without a coupon"
                raise Problem("coupon_throttled", detail, headers={"Retry-After": str(wait_s)})
            if is_wrong:
                limit.add(client, 1)
