"""Moves an account's orders to its new email address, once the customer has confirmed it.

Only orders that use a former address of the account are changed, so an address entered for one order is kept. Finished
orders are included, because a return or refund still causes emails.

`orders/email-change/{user}` holds the changes that `MOVE_ORDERS_JOB` has yet to apply. Successive changes are merged
into that record, so their jobs can run in any order.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

import kvstore
from kvstore.unstable import JobRun
from services.contracts import events
from services.contracts.email_addresses import normalise_email
from services.orders.order.contacts import read_contacts
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import report_damage
from services.orders.records.orders import ShipTo, order_key, user_orders_prefix
from services.orders.rules.contact_rules import follow_account_email
from services.orders.rules.draft import Draft
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import write
from services.shared.store.sealing import DECODE_ERRORS, DataKey, Personal, seal, sealed_part, unseal
from services.shared.work import jobs

MOVE_ORDERS_JOB: Final = "move-orders-to-email"  # the subject is the user id
EMAIL_CHANGES: Final = b"orders/email-change/"
# Time enough to retry a failed job. The record must expire, because it would otherwise survive an erasure.
_CHANGE_TTL_S: Final = 7 * 24 * 3600
_ORDERS_PER_RUN: Final = 100


class PendingEmailChange(Struct, frozen=True, tag_field="v", tag=1):
    """An account's current address, and the normalised former ones that its orders may still use."""

    email: Personal[str]
    former_emails: Personal[tuple[str, ...]]

    def applies_to(self, email: str | None) -> bool:
        return email is not None and email != self.email and normalise_email(email) in self.former_emails


async def record_email_change(store: kvstore.Client, txn: kvstore.Transaction, event: events.EmailChanged) -> None:
    """Record a change in `txn`, and enqueue its job. An event without addresses, as after an erasure, is ignored."""
    if not event.email:
        return
    key = b"%b%d" % (EMAIL_CHANGES, event.user_id)
    earlier = await _decode_change(store, await txn.get(key))
    former_emails = {normalise_email(event.former_email), *(earlier.former_emails if earlier else ())}
    change = PendingEmailChange(event.email, tuple(sorted(former_emails)))
    txn.put(key, await personal_data(store, Service.ORDERS).encode(change, SHOP), ttl=_CHANGE_TTL_S)
    write(txn, [jobs.put(Service.ORDERS, MOVE_ORDERS_JOB, str(event.user_id)), use_reserve(Service.ORDERS)])


async def move_orders(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """Handle `MOVE_ORDERS_JOB`. Each run changes one page of the account's orders, newest first. Idempotent."""
    arguments = run.job.arguments
    record = await store.get(EMAIL_CHANGES + run.job.subject.encode())
    change = await _decode_change(store, record)
    # A later change has its own job, which starts from the first page.
    if record is None or change is None or arguments.get("revision", record.mod_revision) != record.mod_revision:
        await run.finish()
        return
    is_latest = kvstore.unchanged(record.key, record.mod_revision)

    async def commit(compare: list[kvstore.Compare], success: list[kvstore.Operation]) -> bool:
        return (await store.txn([*compare, is_latest], success)).succeeded

    index = user_orders_prefix(int(run.job.subject))
    start = str(arguments.get("start", "")).encode() or index
    page = await store.range(start, kvstore.prefix_end(index), limit=_ORDERS_PER_RUN, keys_only=True)
    contacts = await read_contacts(store, [int(entry.key.rpartition(b"/")[2]) for entry in page.records])
    rule = partial(_move, change, await personal_data(store, Service.ORDERS).shop_key())
    for order_id, contact in contacts.items():
        try:
            if change.applies_to(contact.email):
                await orders.apply(order_id, rule, commit)
        except DECODE_ERRORS:
            await report_damage(store, order_key(order_id))
    next_step: kvstore.Operation = kvstore.Delete(record.key)
    if page.more:
        rest = kvstore.key_after(page.records[-1].key).decode()
        next_step = jobs.put(Service.ORDERS, MOVE_ORDERS_JOB, run.job.subject, start=rest, revision=record.mod_revision)
    if not await run.finish([is_latest], [next_step]):
        await run.finish()


def _move(change: PendingEmailChange, shop_key: DataKey, draft: Draft) -> None:
    if stored := draft.before.address:
        contact = unseal(ShipTo, stored, sealed_part(stored), shop_key)
        if change.applies_to(contact.email):
            follow_account_email(draft, seal(replace(contact, email=change.email), SHOP, shop_key))


async def _decode_change(store: kvstore.Client, record: kvstore.Record | None) -> PendingEmailChange | None:
    """Return the pending change, or None if there is none or it is damaged."""
    if record is None:
        return None
    try:
        return await personal_data(store, Service.ORDERS).decode(PendingEmailChange, record.value)
    except DECODE_ERRORS:
        await report_damage(store, record.key)
        return None
