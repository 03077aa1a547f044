"""Puts a blocked customer's orders on hold, including those placed as a guest or from another account.

The marker `orders/blocked/{pseudonym of a mailbox}` lists the sources of a block: the ids of blocked accounts, and 0 if
an admin blocked the email address directly. Markers survive erasure, so that a fraudster cannot lift a block that way.

A new order that matches a marker is held rather than rejected, because a rejection would prompt the fraudster to use
another address. Writing a marker also enqueues a job that holds existing orders.
"""

from __future__ import annotations

from typing import Final

import msgspec

import kvstore
from kvstore.unstable import JobRun
from services.contracts import events
from services.contracts.email_addresses import base_address
from services.contracts.orders import ContactBody, HoldReason
from services.contracts.states import OrderState
from services.orders.order.contacts import read_contacts
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import report_damage
from services.orders.records.orders import STATE_INDEX, ShipTo, order_key, user_orders_prefix
from services.orders.rules.draft import Draft
from services.shared.auth.tokens import mailbox_hash
from services.shared.store.ids import ID_MAX
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode, write
from services.shared.store.sealing import DECODE_ERRORS
from services.shared.work import jobs

HOLD_BLOCKED_JOB: Final = "hold-blocked"
BLOCK_MARKERS: Final = b"orders/blocked/"
_PAGE_SIZE: Final = 200  # orders per job run; their addresses fit in one store response
decode_block: Final = msgspec.json.Decoder(frozenset[int]).decode


async def block_keys(
    store: kvstore.Client, contact: ShipTo | ContactBody | None, account_hash: str = ""
) -> list[bytes]:
    """Return the marker keys for an order's contact and account. `account_hash` is the account's `mailbox_hash`."""
    contact_hash = mailbox_hash(base_address(contact.email)) if contact is not None and contact.email else ""
    personal = personal_data(store, Service.ORDERS)
    return [
        BLOCK_MARKERS + (await personal.pseudonym(f"blocked {digest}")).encode()
        for digest in {contact_hash, account_hash}
        if digest
    ]


async def is_customer_blocked(store: kvstore.Client, user_id: int, contact: ShipTo | None) -> bool:
    """Return whether an order's account or contact is blocked.

    This scans all markers, because orders do not store the account's mailbox. Use it only for rare staff commands.
    """
    keys = await block_keys(store, contact)
    return any(
        [marker.key in keys or user_id in _block_sources(marker) async for marker in store.scan(prefix=BLOCK_MARKERS)]
    )


def block_writes(key: bytes, marker: kvstore.Record | None, user_id: int = 0) -> list[kvstore.Put]:
    """Return the writes that add a block to a mailbox's marker. `user_id` is 0 for a direct block by an admin."""
    return [kvstore.Put(key, encode(sorted(_block_sources(marker) | {user_id}))), _hold_job(key.decode(), user_id)]


async def apply_block_event(store: kvstore.Client, txn: kvstore.Transaction, event: events.AccountBlocked) -> None:
    """Record in `txn` that an account was blocked or unblocked. Existing holds must be released manually."""
    for key in await block_keys(store, None, event.mailbox):
        marker = await txn.get(key)
        if not isinstance(event, events.AccountUnblocked):
            write(txn, [*block_writes(key, marker, event.user_id), use_reserve(Service.ORDERS)])
        elif others := _block_sources(marker) - {event.user_id}:
            write(txn, [kvstore.Put(key, encode(sorted(others))), use_reserve(Service.ORDERS)])
        else:
            txn.delete(key)


async def hold_blocked_orders(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """Handle `HOLD_BLOCKED_JOB`. Each run scans one page: first the account's orders, then all open orders."""
    arguments = run.job.arguments
    key = str(arguments["key"])
    user_id = int(arguments["user_id"])
    step = int(arguments["step"])
    # Scan unpaid orders before confirmed ones, so that an order paid during the scan is not missed.
    states = (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED)
    indexes = [user_orders_prefix(user_id), *(b"%b%b/" % (STATE_INDEX, state.encode()) for state in states)]
    if user_id not in _block_sources(await store.get(key.encode())):  # the block was lifted
        await run.finish()
        return
    start = str(arguments["after"]).encode() or indexes[step]
    page = await store.range(start, kvstore.prefix_end(indexes[step]), limit=_PAGE_SIZE, keys_only=True)
    ids = [int(record.key.rpartition(b"/")[2]) for record in page.records]
    if step:
        contacts = await read_contacts(store, [ID_MAX - inverted_id for inverted_id in ids])
        ids = [order_id for order_id, contact in contacts.items() if key.encode() in await block_keys(store, contact)]
    for order_id in ids:
        try:
            await orders.apply(order_id, _hold)
        except DECODE_ERRORS:  # a damaged order cannot be shipped anyway
            await report_damage(store, order_key(order_id))
    if page.more:
        await run.finish(success=[_hold_job(key, user_id, step, kvstore.key_after(page.records[-1].key).decode())])
    else:
        await run.finish(success=[_hold_job(key, user_id, step + 1)] if step + 1 < len(indexes) else [])


def _hold(draft: Draft) -> None:
    if draft.order.is_in_progress:  # even if fully shipped, since a lost or returned parcel would be resent
        draft.hold(HoldReason.CUSTOMER_BLOCKED)


def _block_sources(marker: kvstore.Record | None) -> frozenset[int]:
    return frozenset() if marker is None else decode_block(marker.value)


def _hold_job(key: str, user_id: int, step: int = 0, after: str = "") -> kvstore.Put:
    subject = f"{key.rpartition('/')[2]}-{user_id}-{step}"
    return jobs.put(Service.ORDERS, HOLD_BLOCKED_JOB, subject, key=key, user_id=user_id, step=step, after=after)
