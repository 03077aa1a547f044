"""Checks that no customer withdrawal is lost, and that an applied withdrawal has taken effect."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from services.admin.audit.findings import Difference
from services.admin.audit.orders.goods import sum_quantities
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.orders.records.orders import EventRecord


@ORDER_CHECKS("withdrawal_history")
def withdrawal_history(case: OrderRecords) -> Iterator[Difference]:
    """Each withdrawal has one event for its receipt, and another once it is applied or closed."""
    states = [withdrawal.state.value for withdrawal in case.order.withdrawals]
    counts = {"received": len(states), "decided": states.count("applied") + states.count("closed")}
    for name, count in counts.items():
        if (actual := sum(event.type == f"order.withdrawal_{name}" for event in case.events)) != count:
            yield Difference(case.key, f"{count} order.withdrawal_{name} events", actual)


@ORDER_CHECKS("withdrawal_applied")
def withdrawal_applied(case: OrderRecords) -> Iterator[Difference]:
    """The units of an applied withdrawal were cancelled or shipped, unless the whole order has ended."""
    if any(event.type in ("order.cancelling", "order.expired") for event in case.events):
        return
    shipped = sum_quantities(shipment.lines for shipment in case.shipments)
    for withdrawal in case.order.withdrawals:
        counts = withdrawal.quantities or [line.quantity for line in case.order.lines]
        for line, count in zip(case.order.lines, counts, strict=False):
            if withdrawal.state == "applied" and (handled := line.cancelled + shipped[line.sku]) < count:
                yield Difference(case.key, f"{count} of {line.sku} cancelled or shipped", handled)


@ORDER_CHECKS("withdrawal_replaced")
def withdrawal_replaced(case: OrderRecords) -> Iterator[Difference]:
    """If a customer withdraws from a whole line after a unit was replaced instead of refunded, the line is refunded,
    the order needs attention, or staff have since decided on it."""
    order = case.order
    replaced = sum_quantities(shipment.replacements for shipment in case.shipments)
    grants = [grant for grant in case.grants if grant.state != "withdrawn" and grant.origin != "provider"]
    is_flagged = bool(set(order.attention_codes) - {"email_rejected", "refund_overdue"})  # unrelated to what is owed
    if not replaced or is_flagged or sum(grant.amount for grant in grants) >= order.captured:
        return
    granted_by_sku: Counter[str] = Counter()
    for grant in grants:
        granted_by_sku.update({part.sku: part.amount for part in grant.lines})
    receipts = [event for event in case.events if event.type == "order.withdrawal_received"]
    for withdrawal, receipt in zip(order.withdrawals, receipts, strict=False):
        if withdrawal.state != "applied":
            continue
        later_events = [event for event in case.events if event.seq > receipt.seq]
        counts = withdrawal.quantities or [line.quantity for line in order.lines]
        for line, count in zip(order.lines, counts, strict=False):
            if count < line.quantity or not (replaced[line.sku] and line.deducted):
                continue
            granted = granted_by_sku[line.sku]
            due = line.total * (line.returned + line.cancelled) // (line.quantity or 1) - line.uncharged
            if (
                line.returned
                and granted < due
                and not any(_is_decision(case, event, line.sku) for event in later_events)
            ):
                yield Difference(case.key, f"{due} granted for the replaced {line.sku}, or attention", granted)


def _is_decision(case: OrderRecords, event: EventRecord, sku: str) -> bool:
    """Return whether an event may record a staff decision on what the customer gets for `sku`."""
    number = event.data.get("number")
    if event.type in ("return.received", "return.partially_received"):
        return sku in sum_quantities(return_.received for return_ in case.returns if return_.number == number)
    if event.type == "shipment.shipped":
        return sku in sum_quantities(parcel.replacements for parcel in case.shipments if parcel.number == number)
    if event.type == "grant.approved":
        return any(grant.number == number and grant.origin == "staff" for grant in case.grants)
    return event.type in ("order.attended", "grant.withdrawn")
