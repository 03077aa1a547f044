"""Stock accounting: the three levels shown to staff, and the three stored counters behind them.

| level | meaning | computed as |
|---|---|---|
| on hand | available for sale | the `on_hand` counter |
| reserved | held for unpaid orders | the `reserved` counter plus the units in flight |
| allocated | held for paid, unshipped orders | the `total` counter minus the other two levels |

An order placed with an online payment is *in flight* until its next event (`Order.is_in_flight`). Its units are stored
in its state index entry instead of `reserved`, so a sale updates only one counter per line.

`total` is what should be on the shelf. Only a stock count can make `on_hand` negative (`catalogue/stock_counts.py`).

Example: a shop has 10 mugs, and a customer orders 2 by card.

| | `on_hand` | `reserved` | `total` | in flight | staff see |
|---|---|---|---|---|---|
| order placed | 8 | 0 | 10 | 2 | 8, 2, 0 |
| if declined | 8 | 2 | 10 | | 8, 2, 0 |
| if paid | 8 | 0 | 10 | | 8, 0, 2 |
| paid and shipped | 8 | 0 | 8 | | 8, 0, 0 |
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec
import structlog

import kvstore
from services.contracts.states import OrderState
from services.orders.records.alerts import AlertKind, raise_alert
from services.orders.records.damage import decode_intact
from services.orders.records.orders import STATE_INDEX, Order
from services.orders.records.products import on_hand_key, reserved_key, total_key
from services.orders.records.unpaid_counts import product_count_key

_UNPAID_INDEX: Final = b"%b%b/" % (STATE_INDEX, OrderState.PENDING_PAYMENT.encode())
_decode_units: Final = msgspec.json.Decoder(dict[str, int]).decode
_decode_number: Final = msgspec.json.Decoder(int).decode
_ALERT_TIMEOUT_S: Final = 0.5  # the check delays a customer's response

log = structlog.get_logger("services.orders")


def units_in_flight(order: Order) -> dict[str, int]:
    return {line.sku: line.quantity for line in order.lines if line.is_counted} if order.is_in_flight else {}


async def read_in_flight(store: kvstore.Client, revision: int) -> Counter[str]:
    """Return the total units in flight at a revision, by SKU.

    This scans one small index entry per order awaiting payment. Raises `KvError`.
    """
    entries = [record async for record in store.scan(prefix=_UNPAID_INDEX, revision=revision) if record.value]
    units: Counter[str] = Counter()
    for order_units in await decode_intact(store, entries, _decode_units):
        units.update(order_units)
    return units


async def read_unsold(store: kvstore.Client, skus: Sequence[str]) -> dict[str, int]:
    """Return each SKU's units that are on hand or in unpaid orders, all at one revision. Raises `KvError`.

    Units in flight need a scan, so they are included only if a SKU would otherwise appear to be sold out.
    """
    if not skus:
        return {}
    reads = [kvstore.Range(build_key(sku)) for sku in skus for build_key in (on_hand_key, reserved_key)]
    result = await store.txn(success=reads)
    counters = {record.key: int(record.value) for page in result.ranges for record in page.records}
    unsold = Counter({sku: counters.get(on_hand_key(sku), 0) + counters.get(reserved_key(sku), 0) for sku in skus})
    if min(unsold.values()) <= 0:
        unsold.update(await read_in_flight(store, result.revision))
    return {sku: max(unsold[sku], 0) for sku in skus}


async def read_stock_counters(
    store: kvstore.Client, skus: Sequence[str], *key_builders: Callable[[str], bytes]
) -> dict[str, list[int]]:
    """Return one counter per key builder for each SKU. Missing or damaged counters read as 0. Raises `KvError`."""
    records = await store.get_many([build_key(sku) for sku in skus for build_key in key_builders])
    counters = {
        record.key: value
        for record in records
        if record
        for value in await decode_intact(store, [record], _decode_number)
    }
    return {sku: [counters.get(build_key(sku), 0) for build_key in key_builders] for sku in skus}


async def alert_if_reserved(store: kvstore.Client, requested: Mapping[str, int]) -> None:
    """Alert the owner if the `requested` units of a SKU are unavailable only because unpaid orders reserve them.

    Store errors are logged rather than raised, because the customer's request does not depend on this check.
    """
    if not requested:
        return
    try:
        async with asyncio.timeout(_ALERT_TIMEOUT_S):
            counters = await read_stock_counters(store, list(requested), on_hand_key, reserved_key, product_count_key)
            if any(on_hand < requested[sku] <= on_hand + sum(held) for sku, (on_hand, *held) in counters.items()):
                await raise_alert(store, AlertKind.UNPAID_ORDERS)
    except (kvstore.KvError, TimeoutError) as error:
        log.warning("failed to check reserved stock", error=type(error).__name__)


def stock_writes(changes: Mapping[str, Sequence[int]], no_longer_in_flight: Mapping[str, int]) -> list[kvstore.Add]:
    """Return the writes that apply each SKU's (on hand, reserved, allocated) deltas.

    Units in `no_longer_in_flight` are added to the `reserved` counter. The store rejects writes that would take more
    units than are on hand or reserved.
    """
    writes = []
    for sku in {**changes, **no_longer_in_flight}:
        on_hand, reserved, allocated = changes.get(sku, (0, 0, 0))
        if on_hand:
            writes.append(kvstore.Add(on_hand_key(sku), on_hand, min=0 if on_hand < 0 else None))
        if reserved_delta := reserved + no_longer_in_flight.get(sku, 0):
            writes.append(kvstore.Add(reserved_key(sku), reserved_delta, min=0))
        if total_delta := on_hand + reserved + allocated:
            writes.append(kvstore.Add(total_key(sku), total_delta))
    return writes
