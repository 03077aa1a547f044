"""The stock of a variant: the three figures that staff see, and the three counters that the store has.

| figure | units that are | it is |
|---|---|---|
| on hand | free to sell | the counter `on_hand` |
| reserved | held for unpaid orders | the counter `reserved`, plus the units in flight |
| allocated | held for paid orders, and not shipped | the counter `total`, minus the other two figures |

An order is *in flight* from its placement with an immediate payment until the next thing that happens to it
(`Order.is_in_flight`). Its units are listed in its entry of the index by state, and not counted in `reserved`. So a
sale changes one counter for each line.

`total` is what should be on the shelf. Only a stock count can make `on_hand` negative (`catalogue/stock_counts.py`).

Example: a shop has 10 mugs, and a customer orders 2 with a card.

| | `on_hand` | `reserved` | `total` | in flight | staff see |
|---|---|---|---|---|---|
| the order is placed | 8 | 0 | 10 | 2 | 8, 2, 0 |
| either the card is declined | 8 | 2 | 10 | | 8, 2, 0 |
| or it pays | 8 | 0 | 10 | | 8, 0, 2 |
| and the mugs are shipped | 8 | 0 | 8 | | 8, 0, 0 |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

import kvstore
from services.contracts.states import OrderState
from services.orders.records.damage import readable
from services.orders.records.orders import STATE_INDEX, Order
from services.orders.records.products import on_hand_key, reserved_key, total_key

_UNPAID: Final = b"%b%b/" % (STATE_INDEX, OrderState.PENDING_PAYMENT.encode())
_decode_units: Final = msgspec.json.Decoder(dict[str, int]).decode


def units_in_flight(order: Order) -> dict[str, int]:
    """Return the units of an order by SKU if it is in flight, and otherwise none."""
    return {line.sku: line.quantity for line in order.lines if line.is_counted} if order.is_in_flight else {}


async def read_in_flight(store: kvstore.Client, revision: int) -> Counter[str]:
    """Return the units of all orders that are in flight at a revision, by SKU. It scans one short index entry for each
    order that waits for payment. Raises `KvError`."""
    entries = [record async for record in store.scan(prefix=_UNPAID, revision=revision) if record.value]
    units: Counter[str] = Counter()
    for of_order in await readable(store, entries, _decode_units):
        units.update(of_order)
    return units


def stock_writes(changes: Mapping[str, Sequence[int]], landed: Mapping[str, int]) -> list[kvstore.Add]:
    """Return the writes that change the figures on hand, reserved and allocated by these amounts, by SKU. `landed` are
    the units that are no longer in flight. The store refuses to take units that are not on hand or not reserved."""
    writes = []
    for sku in {**changes, **landed}:
        on_hand, reserved, allocated = changes.get(sku, (0, 0, 0))
        if on_hand:
            writes.append(kvstore.Add(on_hand_key(sku), on_hand, min=0 if on_hand < 0 else None))
        if counted := reserved + landed.get(sku, 0):
            writes.append(kvstore.Add(reserved_key(sku), counted, min=0))
        if total := on_hand + reserved + allocated:
            writes.append(kvstore.Add(total_key(sku), total))
    return writes
