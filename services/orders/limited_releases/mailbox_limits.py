"""Applies the limit of a limited release to all accounts that share a verified mailbox.

Two email addresses share a mailbox if they have the same `base_address` (`contracts/email_addresses.py`).

1. Each order compares and rewrites the `Mailbox`, so concurrent orders cannot exceed the limit. Units are counted from
   the listed orders, which therefore need no pseudonym of their own in order to give them back.
2. An account claims the mailbox before it asks for a place, so that aliases cannot hoard places. Another account can
   take over once the claimant neither has a place nor may be about to get one.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.orders.records.limited_releases import (
    MAILBOXES,
    Mailbox,
    counted_units,
    decode_mailbox,
    mailbox_write,
    place_key,
)
from services.orders.records.orders import LimitedRelease, decode_order, order_key
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import record_of, revision_of

_CLAIM_MS: Final = 60_000  # renewed halfway, and the other half outlasts a request for a place


class StoredMailbox(Struct, frozen=True):
    key: bytes
    mailbox: Mailbox
    unchanged: kvstore.Compare
    units: dict[int, int]  # by order id. Omits orders that no longer count, so the limit bounds its size

    async def claim(self, store: kvstore.Client, user_id: int, product_id: int) -> None:
        """Let this account ask for a place. Raises `Problem` `release_other_account`."""
        claimant = self.mailbox.claimant
        age_ms = abs(now_ms() - self.mailbox.claimed_ms)  # a claim from a fast clock must not last longer
        if claimant == user_id and age_ms < _CLAIM_MS / 2:
            return
        if claimant not in (0, user_id) and (age_ms < _CLAIM_MS or await store.get(place_key(claimant, product_id))):
            raise _claimed_by_other_account()
        write = mailbox_write(self.key, Mailbox(tuple(self.units), user_id, now_ms()))
        result = await store.txn([self.unchanged], [write], [kvstore.Range(self.key)])
        if not result.succeeded and _mailbox_of(record_of(result.ranges[0])).claimant != user_id:
            raise _claimed_by_other_account()

    def order_write(self, order_id: int) -> kvstore.Put:
        """Return the write that adds an order, after which another account can take over immediately."""
        return mailbox_write(self.key, replace(self.mailbox, order_ids=(*self.units, order_id), claimed_ms=0))


async def read_mailbox(store: kvstore.Client, mailbox_hash: str, release: LimitedRelease) -> StoredMailbox:
    pseudonym = await personal_data(store, Service.ORDERS).pseudonym(f"release {release.product_id} {mailbox_hash}")
    key = MAILBOXES + pseudonym.encode()
    record = await store.get(key)
    mailbox = _mailbox_of(record)
    order_records = await store.get_many([order_key(order_id) for order_id in mailbox.order_ids])
    orders = [decode_order(stored.value) for stored in order_records if stored is not None]
    units = {order.id: count for order in orders if (count := counted_units(order))}
    return StoredMailbox(key, mailbox, kvstore.unchanged(key, revision_of(record)), units)


def _mailbox_of(record: kvstore.Record | None) -> Mailbox:
    return Mailbox() if record is None else decode_mailbox(record.value)


def _claimed_by_other_account() -> Problem:
    detail = "Another account with your mailbox is buying this product: use that account, or let its place lapse"
    return Problem("release_other_account", detail, is_stored=False)
