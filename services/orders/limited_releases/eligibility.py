"""Decides who may buy a limited release, from when, and how soon they must pay. Connects their place with their order.

An order contains at most one variant of one limited release. Otherwise a customer would hold one place while waiting
for another, and the first would lapse.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import kvstore
from services.contracts.limited_releases import PLACE_POLL_S, PlaceStatus
from services.orders.limited_releases.mailbox_limits import StoredMailbox, read_mailbox
from services.orders.limited_releases.waitlists import Waitlists
from services.orders.records.limited_releases import (
    Place,
    bought_key,
    bought_writes,
    decode_place,
    place_key,
    place_writes,
)
from services.orders.records.orders import LimitedRelease, Order
from services.orders.records.products import Item
from services.shared.auth.tokens import Caller
from services.shared.problems import Problem
from services.shared.store.ids import now_ms, parse_timestamp
from services.shared.store.records import encode

ELIGIBILITY_PROBLEMS: Final = (
    "release_not_started",
    "release_needs_verified_email",
    "release_limit",
    "release_other_account",
    "release_full",
)
_PAY_WITHIN_MAX_MS: Final = 600_000  # enough for a bank's confirmation and a second card, while others wait
_EARLY_RETRY_MAX_S: Final = 60  # staff may move the start to an earlier time


def limited_release_of(items: Sequence[Item]) -> LimitedRelease | None:
    """Return the limited release among an order's items, if any. Raises `Problem` `too_many_releases`."""
    limited = [item for item in items if item.is_limited_release]
    if len(limited) > 1:
        detail = f"{limited[0].sku} and {limited[1].sku} are limited releases: order them separately"
        raise Problem("too_many_releases", detail)
    return LimitedRelease(limited[0].product_id, limited[0].sku, limited[0].customer_limit) if limited else None


def limited_pay_within_ms(usual_ms: int) -> int:
    """Return the time allowed for paying an order with a limited release, given that for other orders."""
    return min(usual_ms, _PAY_WITHIN_MAX_MS)


def check_started(sku: str, starts_at: str | None) -> None:
    """Raise `Problem` `release_not_started` if the start time is in the future."""
    starts_ms = parse_timestamp(starts_at) if starts_at else None
    if starts_ms is not None and (wait_ms := starts_ms - now_ms()) > 0:
        retry_s = min(math.ceil(wait_ms / 1000), _EARLY_RETRY_MAX_S)
        detail = f"{sku} goes on sale at {starts_at}: repeat this request then"
        raise Problem("release_not_started", detail, headers={"Retry-After": str(retry_s)})


def limit_exceeded(release: LimitedRelease) -> Problem:
    detail = f"{release.sku} is limited to {release.limit} per customer, including other variants and earlier orders"
    return Problem("release_limit", f"{detail}: order fewer, or cancel an order")


class LimitedReleases:
    def __init__(self, store: kvstore.Client, waitlists: Waitlists, *, has_emails: bool) -> None:
        self._store = store
        self._waitlists = waitlists
        self._has_emails = has_emails

    async def read_place(self, user_id: int, product_id: int) -> Place | None:
        record = await self._store.get(place_key(user_id, product_id))
        return None if record is None else decode_place(record.value)

    async def take_place(self, caller: Caller, release: LimitedRelease, quantity: int) -> Place:
        """Return the caller's new or existing place. Raises `Problem`: `insufficient_stock`, `ELIGIBILITY_PROBLEMS`."""
        mailbox = await self._check_mailbox(caller, release, quantity)
        bought = await self._store.get(bought_key(caller.user_id, release.product_id))
        if (int(bought.value) if bought else 0) + quantity > release.limit:
            raise limit_exceeded(release)
        if mailbox is not None:
            await mailbox.claim(self._store, caller.user_id, release.product_id)
        return await self._waitlists.ask(Place(caller.user_id, release.product_id, release.sku, quantity))

    async def use_place(
        self, caller: Caller | None, order: Order, response_key: bytes
    ) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        """Return the comparisons and writes that exchange the buyer's place for the order, taking one if necessary.

        `response_key` is the key of the request's idempotency record. Raises `Problem`: `release_needs_account`,
        `release_waiting`, `place_too_small`, and those of `take_place`.
        """
        release = order.limited_release
        assert release is not None
        if caller is None:
            raise Problem("release_needs_account", f"{release.sku} is a limited release: sign in to order it")
        wanted = Place(caller.user_id, release.product_id, release.sku, order.units[release.sku])
        record, response = await self._store.get_many([wanted.key, response_key])
        if response is not None:  # a retry takes no second place. This comparison fails, which replays the response
            return [kvstore.absent(response_key)], []
        place = None if record is None else decode_place(record.value)
        if place is None or not place.covers(wanted):
            place = await self.take_place(caller, release, wanted.quantity)
        if place.status is PlaceStatus.WAITING:
            detail = f"You are on the waitlist for {release.sku}: repeat this request to keep your place"
            raise Problem("release_waiting", detail, headers={"Retry-After": str(PLACE_POLL_S)})
        if not place.covers(wanted):
            raise Problem("place_too_small", f"Only {place.quantity} of {release.sku} could be set aside: order fewer")
        unchanged = kvstore.Compare(place.key, kvstore.Target.VALUE, kvstore.Relation.EQUAL, encode(place))
        writes = place_writes(place, None) + bought_writes(None, order)
        # Check again, because the place may have been taken with a token for another email address.
        mailbox = await self._check_mailbox(caller, release, wanted.quantity)
        if mailbox is None:
            return [unchanged], writes
        return [unchanged, mailbox.unchanged], [*writes, mailbox.order_write(order.id)]

    async def _check_mailbox(self, caller: Caller, release: LimitedRelease, quantity: int) -> StoredMailbox | None:
        """Return the caller's mailbox, or None if only accounts are limited. Raises `Problem` if it may not buy."""
        if not self._has_emails:
            return None
        if not caller.is_email_verified:
            raise Problem("release_needs_verified_email", f"Verify your email address before you order {release.sku}")
        mailbox = await read_mailbox(self._store, caller.mailbox, release)
        if sum(mailbox.units.values()) + quantity > release.limit:
            raise limit_exceeded(release)
        return mailbox
