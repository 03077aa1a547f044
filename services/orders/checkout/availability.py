"""Tells the customers of unreserved orders when their goods sell out, and when they are back in stock.

Sales, stock adjustments and imports know nothing about this, so they cost no more. While any order waits without a
reservation, each process compares their index (`records/unreserved.py`) with the stock. A difference is recorded in the
order, which sends the email and updates its page. Compare-and-set ensures that only one process records it.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

import structlog

import kvstore
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import decode_intact, report_damage
from services.orders.records.orders import order_key
from services.orders.records.products import discarded_key
from services.orders.records.unreserved import (
    WAITING_ORDERS,
    decode_waiting_order,
    is_covered,
    read_free_units,
    read_removed_skus,
    waiting_entry,
)
from services.orders.rules.draft import Draft
from services.shared.store.sealing import DECODE_ERRORS

_CHECK_INTERVAL_S: Final = 1.0
_PAUSE_FACTOR: Final = 19  # however many orders wait, checking them takes at most a twentieth of the time
_RETRY_DELAY_S: Final = 5.0

log = structlog.get_logger("services.orders")


async def watch_availability(store: kvstore.Client) -> None:
    while True:
        try:
            await _wait_for_unreserved_order(store)
            started_s = time.monotonic()
            await _check_waiting_orders(store)
            await asyncio.sleep(max(_CHECK_INTERVAL_S, _PAUSE_FACTOR * (time.monotonic() - started_s)))
        except (kvstore.KvError, kvstore.Again) as error:
            log.warning("cannot check the stock of unreserved orders", error=type(error).__name__)
            await asyncio.sleep(_RETRY_DELAY_S)
        except Exception as error:  # keep running, because nothing would notice if this task died
            log.error("failed to check the stock of unreserved orders", exc_info=error)
            await asyncio.sleep(_RETRY_DELAY_S)


async def _wait_for_unreserved_order(store: kvstore.Client) -> None:
    page = await store.range(prefix=WAITING_ORDERS, limit=1, keys_only=True)
    if not page.records:
        async with store.watch(prefix=WAITING_ORDERS, from_revision=page.revision + 1) as changes:
            await anext(changes)


async def _check_waiting_orders(store: kvstore.Client) -> None:
    records = [record async for record in store.scan(prefix=WAITING_ORDERS)]
    entries = await decode_intact(store, records, decode_waiting_order)
    free_units = await read_free_units(store, {sku for entry in entries for sku in entry.units})
    markers = await store.get_many([discarded_key(sku) for sku in free_units])
    reused_skus = {sku for sku, marker in zip(free_units, markers, strict=True) if marker}
    for entry in entries:
        is_sold_out = not is_covered(entry.units, free_units)
        if not is_sold_out and (skus := reused_skus.intersection(entry.units)):
            is_sold_out = bool(await read_removed_skus(store, entry.order_id, skus))
        if is_sold_out != entry.is_reported_sold_out:
            try:
                await OrderStore(store).apply(entry.order_id, _record_availability)
            except DECODE_ERRORS:  # must not keep the other customers from being told
                await report_damage(store, order_key(entry.order_id))


def _record_availability(draft: Draft) -> None:
    order = draft.order
    if waiting_entry(order) is not None and draft.is_sold_out != order.is_reported_sold_out:
        draft.set(availability_changes=order.availability_changes + 1)
        draft.add_event("order.sold_out" if draft.is_sold_out else "order.back_in_stock")
