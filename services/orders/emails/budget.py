"""Rate limits for emails about unpaid orders.

Anyone can trigger these emails to any address, and spam damages the sender reputation that receipts and password resets
depend on. The shop sends at most `Budget.emails_per_hour` of them, and at most `UNVERIFIED_EMAILS_PER_DAY` to any
unverified address. Emails to the verified buyers of a limited release are limited only per mailbox, because it is
normal for many of its orders to end unpaid within minutes.

An email that exceeds a limit waits as one job, so the backlog is bounded by the stored orders. It counts against the
same limits when it is retried.

Each counter is the version of an empty key that expires after a day:

| key, after `orders/` | counts emails |
|---|---|
| `budget/emails/{hour}` | from the whole shop |
| `mailbox/{pseudonym}/{day}` | to one unverified mailbox |
| `mailbox/{pseudonym}/{hour}` | to one verified mailbox, if they were deferred or concern a limited release |
"""

from __future__ import annotations

import secrets
from typing import Final

import kvstore
from services.contracts.email_addresses import base_address
from services.contracts.states import OrderState
from services.orders.checkout.unpaid_budget import BUDGET_KEY, budget_from_record
from services.orders.records.alerts import AlertKind, raise_alert
from services.orders.records.full_order import FullOrder
from services.orders.records.orders import Order
from services.orders.rules.notifications import OrderEmail
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data

HOUR_MS: Final = 3600_000
UNVERIFIED_EMAILS_PER_DAY: Final = 10  # enough for a guest who reorders several times
# Per verified mailbox. Keeps its backlog from using up the shop's budget, and allows two emails every ten minutes.
VERIFIED_EMAILS_PER_HOUR: Final = 12
_DAY_MS: Final = 24 * HOUR_MS
_LIMITED_KINDS: Final = (
    OrderEmail.RECEIVED,
    OrderEmail.PAYMENT_DUE,
    OrderEmail.AVAILABILITY,
    OrderEmail.CANCELLED,
    OrderEmail.EXPIRED,
)


def is_rate_limited(full_order: FullOrder, kind: OrderEmail) -> bool:
    """Return whether an attacker could have triggered this email at no cost."""
    if kind is OrderEmail.WITHDRAWAL:  # a withdrawal voids an authorised payment before its email is sent
        return not (full_order.was_authorised or full_order.shipments)  # a free order has no payment
    return kind in _LIMITED_KINDS and not full_order.order.captured


def is_useful_later(order: Order, kind: OrderEmail) -> bool:
    """Return whether a rate-limited email is worth sending late, unlike a request to pay for an expired order."""
    if order.is_unpaid or order.state in (OrderState.CONFIRMED, OrderState.COMPLETED):
        return True
    return kind is OrderEmail.WITHDRAWAL or (order.is_proved and (kind is OrderEmail.CANCELLED or not order.total))


def hours_until_retry(order: Order, queued_ms: int) -> int | None:
    """Return how long to defer an email that was first queued at `queued_ms`, or None to drop it."""
    if now_ms() - queued_ms < _DAY_MS:
        return 1
    if order.is_proved or order.is_unpaid:
        return 1 + secrets.randbelow(24)  # spread an old backlog over the day, instead of rereading it every hour
    return None


class EmailBudget:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    async def take(self, order: Order, email: str, *, was_deferred: bool) -> bool:
        """Count an email about an unpaid order, and return whether it may be sent. Raises `KvError`."""
        limits = {}
        if order.limited_release is None or not order.is_proved:
            shop_key = b"orders/budget/emails/%d" % (now_ms() // HOUR_MS)
            limits[shop_key] = budget_from_record(await self._store.get(BUDGET_KEY)).emails_per_hour
        if not order.is_proved:
            limits[await self._mailbox_key(email, _DAY_MS)] = UNVERIFIED_EMAILS_PER_DAY
        elif was_deferred or order.limited_release is not None:
            limits[await self._mailbox_key(email, HOUR_MS)] = VERIFIED_EMAILS_PER_HOUR
        lease = kvstore.lease_for(_DAY_MS / 1000)
        compare = [kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.LESS, limits[key]) for key in limits]
        result = await self._store.txn(compare, [kvstore.Put(key, b"", lease=lease) for key in limits])
        if not result.succeeded:
            await raise_alert(self._store, AlertKind.UNPAID_MAILS)
        return result.succeeded

    async def _mailbox_key(self, email: str, period_ms: int) -> bytes:
        mailbox = await personal_data(self._store, Service.ORDERS).pseudonym(f"mailbox {base_address(email)}")
        return f"orders/mailbox/{mailbox}/{now_ms() // period_ms}".encode()
