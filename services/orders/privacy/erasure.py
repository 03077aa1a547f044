"""Erasure: removes a person's data from the orders when their account is erased. The event of the user service starts
this job (`user_events.py`). If an admin erases a guest, a job does the same for each of the guest's orders.

The orders stay. Their delivery addresses and the notes of staff are deleted, and so are the person's carts. If the
person was staff, the audit log keeps their work, but not their IP addresses.

An order that is under way still needs its address. So does one that owes a refund, because staff may have to ask where
the money should go. Such an order gets a deadline (`forget_by_ms`). The change after which the address is no longer
needed also deletes the address, in the same transaction (`draft.py`). The user was told a last date for this
(`Retention` in the user service). On that date the same job runs again, and deletes the remaining addresses. Staff have
to look at such an order: it cannot be shipped.

A customer can dispute a payment after the erasure. So a paid order does not delete its address and tracking numbers at
once, but moves them into a `Proof`, which only admins can read. `FORGET_ORDER` deletes that when the chargeback period
is over.

Each order that loses its address is reported to the user service, which tells us again after a restore
(`erasure_reports.py`).

Invoices keep the buyer's name and billing address, for as long as the shop must keep them (`invoices/issuing.py`).

An order keeps the user's id, which names nobody any more. The texts that people typed about it become unreadable when
its address goes (`records/texts.py`). An order that has ended gets the deadline too, so that a later text is not kept.

An account's order with a damaged record loses its address at once. The job does all its other work, and then
fails, so that staff see it and can retry it after the repair.
"""

from __future__ import annotations

from typing import Final

import msgspec

import kvstore
from kvstore.unstable import JobRun
from services.contracts import events
from services.contracts.orders import is_guest
from services.contracts.states import OrderState
from services.orders.checkout.carts import active_carts_of, cart_key, carts_of
from services.orders.invoices.buyers import keep_buyer
from services.orders.invoices.issuing import FORGET_BUYER, summaries_of
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import Order, address_key, decode_order, order_key, user_orders_of
from services.orders.records.public_events import EVENT_LOG
from services.orders.rules.draft import FORGET_ORDER, Draft
from services.orders.staff.notes import forget_notes
from services.shared.api.audit_api import AuditReader
from services.shared.problems import Problem
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.owners import Service
from services.shared.store.records import read_values
from services.shared.work import jobs

# The subject of this job is the id of the user. An order that is still under way keeps its address until it ends, or
# until the moment `by_ms` (an argument) at the latest. The job runs again at `tokens_gone_ms`, because until then an
# access token may still store a cart.
FORGET_CUSTOMER: Final = "forget-customer"

# Each order or cart needs at most three writes, so this is well within the 1,024 operations of a transaction. The
# largest orders have some 270 KB, so a batch takes at most 27 MB of memory.
_BATCH: Final = 100
_ENDED: Final = (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)

# A code for which staff have to look at an order. docs/shop/orders.md says what they can do.
ADDRESS_ERASED: Final = "address_erased"


async def forget_customer(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """The handler of `FORGET_CUSTOMER`. It is idempotent."""
    user_id = int(run.job.subject)
    by_ms = int(run.job.arguments["by_ms"])
    is_last = now_ms() >= by_ms
    await _forget_carts(store, user_id)
    await AuditReader(store, Service.ORDERS).erase_origins(user_id)
    some_left = await _forget_orders(store, orders, user_id, by_ms, is_last=is_last)
    again_ms = int(run.job.arguments.get("tokens_gone_ms", by_ms if some_left and not is_last else 0))
    again = jobs.put(Service.ORDERS, FORGET_CUSTOMER, str(user_id), due_ms=again_ms, by_ms=by_ms)
    await run.finish(success=[again] if again_ms else [])


async def forget_order(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """The handler of `FORGET_ORDER`, whose subject is the id of an order. It is idempotent.

    With the argument `by_ms`, an admin has erased a guest. Then it does nothing to the order of an account, because the
    user service cannot check the ids that it is given. Without it, the order has lost its address before. If a restore
    has brought that back, it goes at once, even if the order seems to be under way."""
    by_ms = int(run.job.arguments.get("by_ms", now_ms()))
    is_last = now_ms() >= by_ms
    found = await read_values(store, [order_key(int(run.job.subject))], decode_order)
    if found and (is_guest(found[0].user_id) or "by_ms" not in run.job.arguments):
        is_left = await _mark(store, orders, found[0], by_ms, is_last=is_last)
        await forget_notes(store, [found[0].id])
        if is_left and not is_last:
            again = jobs.put(Service.ORDERS, FORGET_ORDER, run.job.subject, due_ms=by_ms, by_ms=by_ms)
            await run.finish(success=[again])
            return
    await run.finish()


def forget(draft: Draft, by_ms: int, *, is_last: bool) -> None:
    """The rule for each order of the customer. `is_last`: the last date has come."""
    if not 0 < draft.order.forget_by_ms <= by_ms:
        draft.set(forget_by_ms=by_ms)
    if is_last and draft.needs_contact and draft.has_address:
        draft.want_attention(ADDRESS_ERASED)
    if is_last or not draft.needs_contact:
        draft.forget_contact()


def forget_guest(draft: Draft) -> None:
    """Erase the contact, the addresses and the free texts of a guest's order. Raises `Problem` `order_state`."""
    if not is_guest(draft.order.user_id):
        raise Problem("order_state", "This order belongs to an account: erase the account")
    if draft.order.state not in _ENDED:
        raise Problem("order_state", "The order still needs its address: cancel it, or wait until it has arrived")
    if draft.needs_contact:
        raise Problem("order_state", "The shop still owes a refund: wait until staff have dealt with it")
    if draft.order.is_invoiced and draft.has_address:
        draft.schedule(FORGET_BUYER, str(draft.order.id))
    forget(draft, draft.now_ms, is_last=True)


async def _forget_orders(store: kvstore.Client, orders: OrderStore, user_id: int, by_ms: int, *, is_last: bool) -> bool:
    """Delete the notes on all orders of the user, and mark the orders. That deletes the personal data of those that
    no longer need them. Return whether some are still open. Raises `DecodeError` at the end if one is damaged."""
    some_left = False
    damage: msgspec.DecodeError | None = None
    index, after = user_orders_of(user_id), b""
    while True:
        page = await store.range(index + after, kvstore.prefix_end(index), limit=_BATCH, keys_only=True)
        ids = [int(record.key.rpartition(b"/")[2]) for record in page.records]
        if not ids:
            break
        await forget_notes(store, ids)
        for order_id, record in zip(ids, await store.get_many(map(order_key, ids)), strict=True):
            try:
                if record is not None:
                    some_left |= await _mark(store, orders, decode_order(record.value), by_ms, is_last=is_last)
            except msgspec.DecodeError as error:
                damage = error
                await _forget_damaged(store, order_id, user_id)
        if len(ids) < _BATCH:
            break
        after = page.records[-1].key[len(index) :] + b"\0"
    if damage is not None:
        raise damage
    return some_left


async def _forget_damaged(store: kvstore.Client, order_id: int, user_id: int) -> None:
    """Delete the address of an order that no rule can change. The event takes the person out of the index for staff."""
    if (await summaries_of(store, [order_id]))[order_id]:
        await keep_buyer(store, order_id)
    key = address_key(order_id)
    event = EVENT_LOG.append(("order.updated", events.order(order_id), {"order_id": order_id, "user_id": user_id}))
    await store.txn([kvstore.absent(key)], failure=[kvstore.Delete(key), event])


async def _mark(store: kvstore.Client, orders: OrderStore, order: Order, by_ms: int, *, is_last: bool) -> bool:
    """Apply `forget` to an order, and plan the end of its invoices' buyer. Return whether it is still open."""

    def mark(draft: Draft) -> None:
        nonlocal order
        forget(draft, by_ms, is_last=is_last)
        order = draft.order  # a refund may have begun since the order was read

    if order.is_invoiced:
        await keep_buyer(store, order.id)
    if _is_open(order) or order.proof_until_ms or not order.forget_by_ms:
        await orders.apply(order.id, mark)
    is_left = _is_open(order)
    if order.is_invoiced:  # an order that has not ended may still get its first invoice
        due_ms = by_ms if is_left else now_ms()
        await store.txn(success=[jobs.put(Service.ORDERS, FORGET_BUYER, str(order.id), due_ms=due_ms)])
    return is_left


def _is_open(order: Order) -> bool:
    return order.state not in _ENDED or order.owes_refund


async def _forget_carts(store: kvstore.Client, user_id: int) -> None:
    carts = carts_of(user_id)
    while (page := await store.range(prefix=carts, limit=_BATCH, keys_only=True)).records:
        places = [record.key[len(carts) :] for record in page.records]
        deletes = [(cart_key(ID_MAX - int(place)), carts + place, active_carts_of(user_id) + place) for place in places]
        await store.txn(success=[kvstore.Delete(key) for keys in deletes for key in keys])
