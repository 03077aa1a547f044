"""Finds the outcomes of a period that were reversed after it, as an expiry is by a late payment.

It reads the histories of the period's own orders, so the cost does not grow with everything that has happened since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, Literal

import kvstore
from services.orders.records.damage import decode_intact
from services.orders.records.movements import MOVEMENTS, PAID_STATES, Movement, movements_from
from services.orders.records.orders import decode_event, decode_order, order_events_prefix, order_key
from services.shared.store.records import read_ranges

Outcome = Literal["paid", "lost"]
Reversal = tuple[int, Outcome]  # with the order's id

_REVERSED_BY_EVENT: Final[dict[str, Outcome]] = {"order.pending_payment": "paid", "order.confirmed": "lost"}
_ORDERS_PER_READ: Final = 50  # also the number of histories that are read concurrently


async def find_later_reversals(
    store: kvstore.Client, movements: Sequence[tuple[int, Movement]], end_ms: int, revision: int
) -> set[Reversal]:
    """Return the reversals since `end_ms` for the orders of `movements`, which are listed with their order ids."""
    later = await store.range(movements_from(end_ms), kvstore.prefix_end(MOVEMENTS), limit=1, revision=revision)
    if not later.records:
        return set()
    lost_ids = {order_id for order_id, movement in movements if movement.lost > 0}
    ids = sorted(lost_ids.union(order_id for order_id, movement in movements if movement.paid > 0))
    reversals: set[Reversal] = set()
    for offset in range(0, len(ids), _ORDERS_PER_READ):
        reads = [kvstore.Range(order_key(id_), revision=revision) for id_ in ids[offset : offset + _ORDERS_PER_READ]]
        records = [record for result in await read_ranges(store, reads) for record in result]
        candidates = []
        for order in await decode_intact(store, records, decode_order):
            is_plain_sale = order.state in PAID_STATES and order.payments <= 1 and order.id not in lost_ids
            if order.updated_ms >= end_ms and not is_plain_sale:
                candidates.append(order.id)
        reversals.update(*await asyncio.gather(*(_read_reversals(store, id_, end_ms, revision) for id_ in candidates)))
    return reversals


async def _read_reversals(store: kvstore.Client, order_id: int, end_ms: int, revision: int) -> set[Reversal]:
    records = [record async for record in store.scan(prefix=order_events_prefix(order_id), revision=revision)]
    return {
        (order_id, _REVERSED_BY_EVENT[event.type])
        for event in await decode_intact(store, records, decode_event)
        if event.at_ms >= end_ms and event.type in _REVERSED_BY_EVENT
    }
