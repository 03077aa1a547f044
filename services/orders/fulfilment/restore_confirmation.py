"""Completes an admin's confirmation of a restore (`records/restores.py`), however many orders are open.

Every open order from the backup must get `is_handover_unknown` before the restore is closed, or its customer could
cancel a parcel that has left. This includes unpaid orders, because the restore may have lost their payment too.

An order with items to ship is also held (`may_have_shipped`) if the lost period shows a change to it, unless staff have
recorded a parcel since the restore, or were already asked because it was paid since then. An unpaid order gets that
hold if the lost period confirmed it. It then neither expires nor prompts for payment until staff answer.

The admin's request marks orders for a few seconds. If some remain, it stores a `Confirmation`, which any process of the
order service continues.

Rules:

1. The restore stays open until the last order is marked.
2. Marking is idempotent and precedes the write of its progress, so a crash or a second process only repeats a page.
3. A confirmation covers only the lost periods that the admin saw. Another restore discards it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.orders import HoldReason
from services.contracts.states import OrderState
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import decode_intact, report_damage
from services.orders.records.id_indexes import order_id_at, state_index_prefixes
from services.orders.records.lost_period import read_lost_events, records_prefix
from services.orders.records.orders import decode_event, decode_order, order_events_prefix, order_key
from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore, read_stored_restore
from services.orders.rules.draft import Draft
from services.shared.problems import Problem
from services.shared.store.records import encode, read_ranges, revision_of
from services.shared.store.sealing import DECODE_ERRORS

CONFIRMATION_KEY: Final = b"orders/restore-confirmation"
# Unpaid orders come first, so that an order paid during the scan is not missed.
_INDEXES: Final = state_index_prefixes((OrderState.PENDING_PAYMENT, OrderState.CONFIRMED))
_PAGE_SIZE: Final = 100  # a larger transaction would conflict with other changes more often
_WRITE_BYTES_MAX: Final = 512 * 1024  # leaves room in the transaction for one more order of the largest size
_POLL_INTERVAL_S: Final = 5.0  # an admin may be waiting, but there is almost never anything to do
_CONFIRMED: Final = "order.confirmed"
_ANSWERING_EVENTS: Final = ("shipment.shipped", _CONFIRMED)

log = structlog.get_logger("services.orders")


class Confirmation(Struct, frozen=True, tag_field="v", tag=1):
    """The lost periods that an admin has confirmed, and the progress of the scan of open orders.

    The scan has finished `indexes_done` state indexes, and resumes after the position `after` in the next one.
    """

    orders: LostInterval | None
    accounts: LostInterval | None
    confirmed_ms: int
    indexes_done: int = 0
    after: bytes = b""
    orders_checked: int = 0

    @property
    def is_complete(self) -> bool:
        return self.orders is None or self.indexes_done >= len(_INDEXES)

    def apply_to(self, restore: Restore) -> Restore:
        """Return the restore, closed if all its orders are marked."""
        if not self.is_complete:
            return restore
        return replace(restore, orders=None, accounts=None, confirmed_ms=self.confirmed_ms)

    def writes(self, restore: Restore) -> list[kvstore.Operation]:
        """Return the writes that save the progress or close the restore. They require that `restore` is unchanged."""
        if not self.is_complete:
            return [kvstore.Put(CONFIRMATION_KEY, encode(self))]
        return [kvstore.Put(RESTORE_KEY, encode(self.apply_to(restore))), kvstore.Delete(CONFIRMATION_KEY)]


_decode_confirmation: Final = msgspec.json.Decoder(Confirmation).decode


async def read_confirmation(store: kvstore.Client, restore: Restore) -> tuple[Confirmation | None, kvstore.Compare]:
    """Return this restore's unfinished confirmation, if any, and a comparison that fails if the record changes."""
    record = await store.get(CONFIRMATION_KEY)
    unchanged = kvstore.unchanged(CONFIRMATION_KEY, revision_of(record))
    for confirmation in await decode_intact(store, [record], _decode_confirmation):
        if (confirmation.orders, confirmation.accounts) == (restore.orders, restore.accounts):
            return confirmation, unchanged
    return None, unchanged


async def mark_next_page(store: kvstore.Client, restore: Restore, confirmation: Confirmation) -> Confirmation:
    """Mark the next open orders, and return the new progress without storing it.

    Raises `KvError`, and `Problem` `contended`.
    """
    index = _INDEXES[confirmation.indexes_done]
    start = kvstore.key_after(index + confirmation.after)
    page = await store.range(start, kvstore.prefix_end(index), limit=_PAGE_SIZE, keys_only=True)
    positions = [record.key.removeprefix(index) for record in page.records]
    ids = []
    for position in positions:
        if not position.isdigit():
            await report_damage(store, index + position)
        elif restore.is_in_doubt(order_id := order_id_at(position)):
            ids.append(order_id)
    confirmation = replace(confirmation, orders_checked=confirmation.orders_checked + len(ids))
    await _hold_changed_orders(store, restore, ids)
    while ids:
        ids = await store.run_transaction(partial(_mark_orders, store, ids))
    if page.more:
        return replace(confirmation, after=positions[-1])
    return replace(confirmation, indexes_done=confirmation.indexes_done + 1, after=b"")


async def _hold_changed_orders(store: kvstore.Client, restore: Restore, ids: Sequence[int]) -> None:
    prefixes = map(records_prefix, ids)
    reads = [kvstore.Range(prefix, kvstore.prefix_end(prefix), limit=1, keys_only=True) for prefix in prefixes]
    for order_id, lost_records in zip(ids, await read_ranges(store, reads), strict=True):
        try:
            if lost_records and not await _was_asked(store, restore, order_id):
                was_confirmed = any(event.type == _CONFIRMED for event in await read_lost_events(store, order_id))
                await OrderStore(store).apply(order_id, partial(_hold_if_shippable, was_confirmed=was_confirmed))
        except DECODE_ERRORS:
            await report_damage(store, order_key(order_id))
        except kvstore.Again:
            raise Problem("contended", "Too many concurrent updates to an order: try again") from None


async def _was_asked(store: kvstore.Client, restore: Restore, order_id: int) -> bool:
    records = [record async for record in store.scan(prefix=order_events_prefix(order_id))]
    events = await decode_intact(store, records, decode_event)
    return any(event.at_ms >= restore.orders_ms and event.type in _ANSWERING_EVENTS for event in events)


def _hold_if_shippable(draft: Draft, *, was_confirmed: bool) -> None:
    state = draft.order.state
    is_confirmed = state is OrderState.CONFIRMED or (state is OrderState.PENDING_PAYMENT and was_confirmed)
    if is_confirmed and any(line.open for line in draft.order.lines):
        draft.hold(HoldReason.MAY_HAVE_SHIPPED)


async def _mark_orders(store: kvstore.Client, ids: Sequence[int], txn: kvstore.Transaction) -> list[int]:
    """Mark as many orders as fit in the transaction, and return the ids of the rest."""
    records = await txn.get_many([order_key(order_id) for order_id in ids])
    size_bytes = 0
    for done, (order_id, record) in enumerate(zip(ids, records, strict=True)):
        if size_bytes >= _WRITE_BYTES_MAX:
            return list(ids[done:])
        for order in await decode_intact(store, [record], decode_order):
            if not order.is_handover_unknown:
                value = encode(replace(order, is_handover_unknown=True))
                txn.put(order_key(order_id), value)  # a damaged `order.id` must not overwrite another order
                size_bytes += len(value)
    return []


async def advance_confirmation(store: kvstore.Client) -> bool:
    """Continue or discard the stored confirmation. Return False if there is none, or another process was faster."""
    if await store.get(CONFIRMATION_KEY) is None:
        return False
    restore, restore_unchanged = await read_stored_restore(store)
    confirmation, unchanged = await read_confirmation(store, restore)
    writes: list[kvstore.Operation] = [kvstore.Delete(CONFIRMATION_KEY)]
    if confirmation is not None:
        writes = (await mark_next_page(store, restore, confirmation)).writes(restore)
    return (await store.txn([restore_unchanged, unchanged], writes)).succeeded


async def finish_confirmations(store: kvstore.Client) -> None:
    """Complete each confirmation that its request left unfinished. Runs until cancelled."""
    while True:
        await asyncio.sleep(_POLL_INTERVAL_S)
        try:
            while await advance_confirmation(store):
                pass
        except (kvstore.KvError, Problem) as error:
            log.warning("cannot check or continue the confirmation of a restore; will retry", code=error.code)
