"""Marks parcels as delivered that were shipped long ago.

Many shops never learn that a parcel has arrived. But until then its order cannot be completed, and keeps the address
of an erased customer. The reconciliation goes through all confirmed orders (`payments/reconciliation_rounds.py`), and
writes a job for each that may have such a parcel. So shipping writes no job.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvstore.unstable import JobRun
from services.contracts.states import ShipmentState
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import Order
from services.orders.rules.draft import Draft
from services.orders.rules.fulfilment_rules import deliver

OLD_PARCELS_JOB: Final = "old-parcels"  # its subject is the id of the order
# By then even a parcel to another country has arrived or come back, or its customer has complained.
ARRIVED_AFTER_MS: Final = 30 * 24 * 3_600_000


def may_have_old_parcels(order: Order, now_ms: int) -> bool:
    """Return whether the order is old enough, and has goods on their way."""
    return order.created_ms + ARRIVED_AFTER_MS <= now_ms and any(line.shipped > line.delivered for line in order.lines)


def deliver_if_old(draft: Draft, number: int) -> None:
    """Mark a parcel as delivered if it has been on its way for `ARRIVED_AFTER_MS`."""
    shipment = draft.shipments[number]
    if shipment.state is ShipmentState.SHIPPED and shipment.created_ms + ARRIVED_AFTER_MS <= draft.now_ms:
        deliver(draft, number)


async def deliver_old_parcels(orders: OrderStore, run: JobRun) -> None:
    """The handler of `OLD_PARCELS_JOB`. Each parcel has its own transaction, because it may be large."""
    found = await orders.read(int(run.job.subject))
    assert found is not None  # orders are never deleted
    for number, shipment in found.shipments.items():
        if shipment.state is ShipmentState.SHIPPED:
            await orders.apply(found.order.id, partial(deliver_if_old, number=number), known=found)
    await run.finish()
