"""Checks that no customer withdrawal is lost, and that an applied withdrawal leaves nothing to ship."""

from __future__ import annotations

from collections.abc import Iterator

from services.admin.audit.findings import Difference
from services.admin.audit.orders.goods import sum_quantities
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords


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
