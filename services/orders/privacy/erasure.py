"""Jobs that erase personal data from orders when an account or a guest is erased (see `user_events.py`).

Orders are kept, including the now anonymous user id. Addresses, staff notes, carts and places are deleted. Free text
becomes unreadable along with the address (`records/texts.py`). For a staff member, the audit log keeps their actions
but drops their IP addresses. Each erased address is reported to the user service, which replays the erasure after a
restore (`erasure_reports.py`).

Some data is retained for longer:

- An order keeps its address while it is in progress or a refund is due. The update that ends this need also deletes the
  address (`draft.py`). At the deadline promised to the user (`forget_by_ms`), the job runs again, deletes any remaining
  addresses and flags those orders for staff. Finished orders get the deadline too, so that text added later is not
  retained. The owner of an erased account is emailed a link to each order that keeps its address.
- A customer can still dispute a payment, so a paid order's address and tracking numbers are kept as a `Proof` that only
  admins can read. `FORGET_ORDER_JOB` deletes it when the chargeback period ends.
- Invoices keep the buyer's name and billing address for their retention period (`invoices/issuing.py`).

If one of an account's orders is damaged, its address is deleted immediately. The job finishes its other work and then
fails, so that staff notice and can retry it after the repair.
"""

from __future__ import annotations

from typing import Final

import msgspec

import kvstore
from kvstore.unstable import JobRun
from services.contracts import events
from services.contracts.orders import is_guest
from services.contracts.states import OrderState
from services.orders.checkout.carts import active_carts_prefix, cart_key, user_carts_prefix
from services.orders.invoices.buyers import preserve_buyer
from services.orders.invoices.issuing import FORGET_BUYER, read_summaries
from services.orders.order.order_store import OrderStore
from services.orders.records.limited_releases import decode_place, place_writes, user_places_prefix
from services.orders.records.lost_period import erased_order_key
from services.orders.records.orders import Attention, Order, address_key, decode_order, order_key, user_orders_prefix
from services.orders.records.public_events import EVENT_LOG
from services.orders.rules.contact_rules import has_link
from services.orders.rules.draft import FORGET_ORDER_JOB, Draft
from services.orders.staff.notes import forget_notes
from services.shared.api.audit_api import AuditReader
from services.shared.problems import Problem
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.owners import Service
from services.shared.store.records import read_values
from services.shared.work import jobs

# The subject is the user id. The argument `by_ms` is the deadline for erasing the addresses of open orders. The job
# runs again at `tokens_gone_ms`, because an access token can still create a cart until then.
FORGET_CUSTOMER_JOB: Final = "forget-customer"

# At three writes per order or cart, this is well within the 1,024 operations that every cluster version accepts. The
# largest orders are about 750 KB, so a batch uses at most 75 MB of memory.
_BATCH_SIZE: Final = 100
CLOSED_STATES: Final = (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)


async def forget_customer(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """Handle `FORGET_CUSTOMER_JOB`. Idempotent."""
    user_id = int(run.job.subject)
    by_ms = int(run.job.arguments["by_ms"])
    deadline_passed = now_ms() >= by_ms
    await _forget_carts(store, user_id)
    await _forget_places(store, user_id)
    await AuditReader(store, Service.ORDERS).erase_origins(user_id)
    has_open_orders = await _forget_orders(store, orders, user_id, by_ms, deadline_passed=deadline_passed)
    next_run_ms = int(run.job.arguments.get("tokens_gone_ms", by_ms if has_open_orders and not deadline_passed else 0))
    next_job = jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, str(user_id), due_ms=next_run_ms, by_ms=by_ms)
    await run.finish(success=[next_job] if next_run_ms else [])


async def forget_order(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """Handle `FORGET_ORDER_JOB`, whose subject is an order id. Idempotent.

    The argument `by_ms` means that an admin erased a guest. Orders that belong to an account are then skipped, because
    the user service cannot validate the ids it receives. Without `by_ms`, the address was erased earlier. If a restore
    brought it back, it is deleted immediately, even if the order appears to be in progress.
    """
    by_ms = int(run.job.arguments.get("by_ms", now_ms()))
    deadline_passed = now_ms() >= by_ms
    matches = await read_values(store, [order_key(int(run.job.subject))], decode_order)
    if not matches:  # a restore has lost the order, and the review may have a copy
        await run.finish(success=[kvstore.Put(erased_order_key(int(run.job.subject)), b"")])
        return
    if is_guest(matches[0].user_id) or "by_ms" not in run.job.arguments:
        is_open = await _mark_for_erasure(store, orders, matches[0], by_ms, deadline_passed=deadline_passed)
        await forget_notes(store, [matches[0].id])
        if is_open and not deadline_passed:
            next_job = jobs.put(Service.ORDERS, FORGET_ORDER_JOB, run.job.subject, due_ms=by_ms, by_ms=by_ms)
            await run.finish(success=[next_job])
            return
    await run.finish()


def forget(draft: Draft, by_ms: int, *, deadline_passed: bool) -> None:
    """Set the order's erasure deadline, and erase its contact if it is no longer needed or the deadline has passed."""
    if not has_link(draft.order) and draft.must_keep_contact_details and not deadline_passed:
        draft.set(withdrawn_links=draft.now_ms)  # emails the first link
    if not 0 < draft.order.forget_by_ms <= by_ms:
        draft.set(forget_by_ms=by_ms)
    if deadline_passed and draft.must_keep_contact_details and draft.has_address:
        draft.flag_for_review(Attention.ADDRESS_ERASED)
    if deadline_passed or not draft.must_keep_contact_details:
        draft.forget_contact()


def forget_guest(draft: Draft) -> None:
    """Erase the contact, addresses and free text of a guest order. Raises `Problem` `order_state`."""
    if not is_guest(draft.order.user_id):
        raise Problem("order_state", "This order belongs to an account: erase the account instead")
    if draft.order.state not in CLOSED_STATES:
        raise Problem("order_state", "The address is still needed: cancel the order, or wait until it is delivered")
    if draft.must_keep_contact_details:
        raise Problem("order_state", "A refund is still due: wait until it has been processed")
    if draft.order.is_invoiced and draft.has_address:
        draft.schedule(FORGET_BUYER, str(draft.order.id))
    forget(draft, draft.now_ms, deadline_passed=True)


async def _forget_orders(
    store: kvstore.Client, orders: OrderStore, user_id: int, by_ms: int, *, deadline_passed: bool
) -> bool:
    """Delete staff notes from all of a user's orders and mark the orders for erasure.

    Return whether any are still open. If an order is damaged, raise `DecodeError` after processing the rest.
    """
    has_open_orders = False
    decode_error: msgspec.DecodeError | None = None
    index = user_orders_prefix(user_id)
    after = b""
    while True:
        page = await store.range(index + after, kvstore.prefix_end(index), limit=_BATCH_SIZE, keys_only=True)
        ids = [int(record.key.rpartition(b"/")[2]) for record in page.records]
        if not ids:
            break
        await forget_notes(store, ids)
        for order_id, record in zip(ids, await store.get_many(map(order_key, ids)), strict=True):
            try:
                if record is not None:
                    has_open_orders |= await _mark_for_erasure(
                        store, orders, decode_order(record.value), by_ms, deadline_passed=deadline_passed
                    )
            except msgspec.DecodeError as error:
                decode_error = error
                await _forget_damaged(store, order_id, user_id)
        if len(ids) < _BATCH_SIZE:
            break
        after = page.records[-1].key[len(index) :] + b"\0"
    if decode_error is not None:
        raise decode_error
    return has_open_orders


async def _forget_damaged(store: kvstore.Client, order_id: int, user_id: int) -> None:
    """Delete a damaged order's address directly, and emit the event that removes the customer from the staff index."""
    if (await read_summaries(store, [order_id]))[order_id]:
        await preserve_buyer(store, order_id)
    key = address_key(order_id)
    event = EVENT_LOG.append(("order.updated", events.order(order_id), {"order_id": order_id, "user_id": user_id}))
    await store.txn([kvstore.absent(key)], failure=[kvstore.Delete(key), event])


async def _mark_for_erasure(
    store: kvstore.Client, orders: OrderStore, order: Order, by_ms: int, *, deadline_passed: bool
) -> bool:
    """Apply `forget` to an order and schedule the `FORGET_BUYER` job. Return whether the order is still open."""

    def mark(draft: Draft) -> None:
        nonlocal order
        forget(draft, by_ms, deadline_passed=deadline_passed)
        order = draft.order  # a refund may have started since the order was read

    if order.is_invoiced:
        await preserve_buyer(store, order.id)
    if _is_open(order) or order.proof_until_ms or not order.forget_by_ms:
        await orders.apply(order.id, mark)
    is_open = _is_open(order)
    if order.is_invoiced:  # an open order may still receive its first invoice
        due_ms = by_ms if is_open else now_ms()
        await store.txn(success=[jobs.put(Service.ORDERS, FORGET_BUYER, str(order.id), due_ms=due_ms)])
    return is_open


def _is_open(order: Order) -> bool:
    return order.state not in CLOSED_STATES or order.owes_refund


async def _forget_places(store: kvstore.Client, user_id: int) -> None:
    """Delete a user's places in limited releases. One that changes concurrently lapses within minutes instead."""
    async for record in store.scan(prefix=user_places_prefix(user_id)):
        unchanged = kvstore.unchanged(record.key, record.mod_revision)
        await store.txn([unchanged], place_writes(decode_place(record.value), None))


async def _forget_carts(store: kvstore.Client, user_id: int) -> None:
    prefix = user_carts_prefix(user_id)
    while (page := await store.range(prefix=prefix, limit=_BATCH_SIZE, keys_only=True)).records:
        suffixes = [record.key[len(prefix) :] for record in page.records]
        deletes = [
            (cart_key(ID_MAX - int(suffix)), prefix + suffix, active_carts_prefix(user_id) + suffix)
            for suffix in suffixes
        ]
        await store.txn(success=[kvstore.Delete(key) for keys in deletes for key in keys])
