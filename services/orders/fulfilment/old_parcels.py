"""Marks parcels as delivered once they have been in transit for 30 days.

Many shops never receive a delivery confirmation. Without one, the order cannot complete, and retains the address of an
erased customer. Periodic reconciliation (`payments/reconciliation_rounds.py`) enqueues a job for each confirmed order
that may be affected, so shipping does not need to schedule one.

Pickups are exempt: the shop hands them over itself, so an old one is probably uncollected or on hold.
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

OLD_PARCELS_JOB: Final = "old-parcels"  # the subject is the order id
# By then even an international parcel has arrived or been returned, or the customer has complained.
TRANSIT_TIME_MAX_MS: Final = 30 * 24 * 3_600_000


def may_have_old_parcels(order: Order, now_ms: int) -> bool:
    is_old = order.created_ms + TRANSIT_TIME_MAX_MS <= now_ms
    return is_old and not order.quote.is_pickup and any(line.shipped > line.delivered for line in order.lines)


def deliver_if_old(draft: Draft, number: int) -> None:
    shipment = draft.shipments[number]
    is_old = shipment.created_ms + TRANSIT_TIME_MAX_MS <= draft.now_ms
    if shipment.state is ShipmentState.SHIPPED and is_old and not draft.order.quote.is_pickup:
        deliver(draft, number)


async def deliver_old_parcels(orders: OrderStore, run: JobRun) -> None:
    """Handle `OLD_PARCELS_JOB`, using one transaction per parcel because shipment records can be large."""
    snapshot = await orders.read(int(run.job.subject))
    assert snapshot is not None  # orders are never deleted
    for number, shipment in snapshot.shipments.items():
        if shipment.state is ShipmentState.SHIPPED:
            await orders.apply(snapshot.order.id, partial(deliver_if_old, number=number), known=snapshot)
    await run.finish()
