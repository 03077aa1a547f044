"""Jobs that erase personal data from orders when an account or a guest is erased (see `user_events.py`).

Orders are kept, including the now anonymous user id. Addresses, staff notes and carts are deleted, and free text
becomes unreadable along with the address (`records/texts.py`). For a staff member, the audit log keeps their actions
but drops their IP addresses. Each erased address is reported to the user service, which replays the erasure after a
restore (`erasure_reports.py`).

Some data is retained for longer:

- An order keeps its address while it is in progress or a refund is due. The update that ends this need also deletes the
  address (`draft.py`). At the deadline promised to the user (`forget_by_ms`), the job runs again, deletes any remaining
  addresses and flags those orders for staff. Finished orders get the deadline too, so that text added later is not
  retained.
- A customer can still dispute a payment, so a paid order's address and tracking numbers are kept as a `Proof` that only
  admins can read. `FORGET_ORDER` deletes it when the chargeback period ends.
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

# The subject is the user id. The argument `by_ms` is the deadline for erasing the addresses of open orders. The job
# runs again at `tokens_gone_ms`, because an access token can still create a cart until then.
FORGET_CUSTOMER: Final = "forget-customer"

# At three writes per order or cart, this is well within a transaction's limit of 1,024 operations. The largest orders
# are about 270 KB, so a batch uses at most 27 MB of memory.
_BATCH: Final = 100
_ENDED: Final = (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)

# An attention code; see docs/shop/orders.md.
ADDRESS_ERASED: Final = "address_erased"


async def forget_customer(store: kvstore.Client, orders: OrderStore, run: JobRun) -> None:
    """Handle `FORGET_CUSTOMER`. Idempotent."""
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
    """Handle `FORGET_ORDER`, whose subject is an order id. Idempotent.

    The argument `by_ms` means that an admin erased a guest. Orders that belong to an account are then skipped, because
    the user service cannot validate the ids it receives. Without `by_ms`, the address was erased earlier. If a restore
    brought it back, it is deleted immediately, even if the order appears to be in progress.
    """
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
    """Set the order's erasure deadline, and erase its contact if it is no longer needed or the deadline has passed."""
    if not 0 < draft.order.forget_by_ms <= by_ms:
        draft.set(forget_by_ms=by_ms)
    if is_last and draft.needs_contact and draft.has_address:
        draft.want_attention(ADDRESS_ERASED)
    if is_last or not draft.needs_contact:
        draft.forget_contact()


def forget_guest(draft: Draft) -> None:
    """Erase the contact, addresses and free text of a guest order. Raises `Problem` `order_state`."""
    if not is_guest(draft.order.user_id):
        raise Problem("order_state", "This order belongs to an account: erase the account instead")
    if draft.order.state not in _ENDED:
        raise Problem("order_state", "The address is still needed: cancel the order, or wait until it is delivered")
    if draft.needs_contact:
        raise Problem("order_state", "A refund is still due: wait until it has been processed")
    if draft.order.is_invoiced and draft.has_address:
        draft.schedule(FORGET_BUYER, str(draft.order.id))
    forget(draft, draft.now_ms, is_last=True)


async def _forget_orders(store: kvstore.Client, orders: OrderStore, user_id: int, by_ms: int, *, is_last: bool) -> bool:
    """Delete staff notes from all of a user's orders and mark the orders for erasure.

    Return whether any are still open. If an order is damaged, raise `DecodeError` after processing the rest.
    """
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
    """Delete a damaged order's address directly, and emit the event that removes the customer from the staff index."""
    if (await summaries_of(store, [order_id]))[order_id]:
        await keep_buyer(store, order_id)
    key = address_key(order_id)
    event = EVENT_LOG.append(("order.updated", events.order(order_id), {"order_id": order_id, "user_id": user_id}))
    await store.txn([kvstore.absent(key)], failure=[kvstore.Delete(key), event])


async def _mark(store: kvstore.Client, orders: OrderStore, order: Order, by_ms: int, *, is_last: bool) -> bool:
    """Apply `forget` to an order and schedule the `FORGET_BUYER` job. Return whether the order is still open."""

    def mark(draft: Draft) -> None:
        nonlocal order
        forget(draft, by_ms, is_last=is_last)
        order = draft.order  # a refund may have started since the order was read

    if order.is_invoiced:
        await keep_buyer(store, order.id)
    if _is_open(order) or order.proof_until_ms or not order.forget_by_ms:
        await orders.apply(order.id, mark)
    is_left = _is_open(order)
    if order.is_invoiced:  # an open order may still receive its first invoice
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
