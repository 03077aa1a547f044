"""Checks that the quantities on an order's lines match its shipments, returns and events."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords, is_cancelled_unpaid
from services.contracts.orders import LineItem
from services.orders.records.orders import Shipment

# Order state -> the allowed states of its unshipped stock.
STOCK_STATES: Final = {
    "pending_payment": ("reserved",),
    "confirmed": ("allocated",),
    "completed": ("allocated",),
    "cancelling": ("reserved", "allocated"),
    "cancelled": ("none",),
    "expired": ("none",),
}

FAILED_SHIPMENT_STATES: Final = ("lost", "returned_to_sender")


def sum_quantities(line_groups: Iterable[Iterable[LineItem]]) -> Counter[str]:
    total: Counter[str] = Counter()
    for lines in line_groups:
        for line in lines:
            total[line.sku] += line.quantity
    return total


def _compare_lines(case: OrderRecords, field: str, expected: Counter[str]) -> Iterator[Difference]:
    actual = Counter({line.sku: getattr(line, field) for line in case.order.lines})
    for sku in sorted(actual.keys() | expected.keys()):
        if actual[sku] != expected[sku]:
            yield Difference(case.key, f"{expected[sku]} of {sku} {field}", actual[sku])


def _contents(shipments: list[Shipment]) -> Counter[str]:
    """Return the quantity per SKU in `shipments`, excluding missing units."""
    sent = sum_quantities(shipment.lines for shipment in shipments)
    return sent - sum_quantities(shipment.missing for shipment in shipments)


@ORDER_CHECKS("line_bounds")
def line_bounds(case: OrderRecords) -> Iterator[Difference]:
    """On each line, returned ≤ delivered ≤ shipped ≤ quantity − cancelled − unheld, and returning + returned ≤ shipped.
    No quantity is negative."""
    for line in case.order.lines:
        in_returns = line.returning + line.returned
        quantities = (line.returning, line.returned, line.cancelled, line.unheld)
        limit = line.quantity - line.cancelled - line.unheld
        if (
            min(quantities) < 0
            or in_returns > line.shipped
            or not line.returned <= line.delivered <= line.shipped <= limit
        ):
            actual = f"{line.returned} (+ {line.returning}), {line.delivered}, {line.shipped}, {limit} of {line.sku}"
            yield Difference(case.key, "returned ≤ delivered ≤ shipped ≤ quantity − cancelled − unheld", actual)


@ORDER_CHECKS("line_shipped")
def line_shipped(case: OrderRecords) -> Iterator[Difference]:
    """A line's shipped quantity is the sum of its shipments, excluding missing units and shipments that were lost or
    returned to the sender. Only confirmed and completed orders have shipped units, except for cash-on-delivery orders
    that were fully returned or written off."""
    shipments = [shipment for shipment in case.shipments if shipment.state not in FAILED_SHIPMENT_STATES]
    yield from _compare_lines(case, "shipped", _contents(shipments))
    if shipments and case.order.state not in ("confirmed", "completed") and not is_cancelled_unpaid(case):
        yield Difference(case.key, "no shipments", f"{len(shipments)}, although the order is {case.order.state}")


@ORDER_CHECKS("line_unheld")
def line_unheld(case: OrderRecords) -> Iterator[Difference]:
    """A line's units without reserved stock (`unheld`) do not exceed those that were lost in transit, returned to the
    sender, or written off with a cancelled order. Only cancelled units are written off."""
    lost = sum_quantities(
        shipment.lines if shipment.state in FAILED_SHIPMENT_STATES else shipment.missing for shipment in case.shipments
    )
    for line in case.order.lines:
        is_cancelled = case.order.state in ("cancelling", "cancelled")
        if not 0 <= line.written_off <= line.cancelled + (line.unheld if is_cancelled else 0):
            yield Difference(case.key, f"write-offs of {line.sku} limited to cancelled units", line.written_off)
        if line.unheld > lost[line.sku] + (line.written_off if is_cancelled else 0):
            yield Difference(case.key, f"at most {lost[line.sku]} of {line.sku} without allocated stock", line.unheld)


@ORDER_CHECKS("shipment_restocked")
def shipment_restocked(case: OrderRecords) -> Iterator[Difference]:
    """A shipment's missing and restocked units do not exceed its contents. Only shipments that were returned to the
    sender are restocked."""
    for shipment in case.shipments:
        if not sum_quantities([shipment.missing]) <= sum_quantities([shipment.lines]):
            yield Difference(
                case.child_key("shipment", shipment.number), f"at most {shipment.lines} missing", shipment.missing
            )
        returned = (
            _contents([shipment]) + sum_quantities([shipment.replacements])
            if shipment.state == "returned_to_sender"
            else Counter[str]()
        )
        restocked = sum_quantities([shipment.restocked])
        if not restocked <= returned:
            yield Difference(case.child_key("shipment", shipment.number), f"at most {dict(returned)}", dict(restocked))


@ORDER_CHECKS("line_delivered")
def line_delivered(case: OrderRecords) -> Iterator[Difference]:
    """A line's delivered quantity is the sum of its delivered shipments, excluding missing units."""
    delivered = [shipment for shipment in case.shipments if shipment.state == "delivered"]
    yield from _compare_lines(case, "delivered", _contents(delivered))


@ORDER_CHECKS("line_returns")
def line_returns(case: OrderRecords) -> Iterator[Difference]:
    """A line's `returned` counts the units received in returns, and `returning` those still due from open returns."""
    received = sum_quantities(return_.received for return_ in case.returns)
    yield from _compare_lines(case, "returned", received)
    open_returns = [
        return_ for return_ in case.returns if return_.state in ("requested", "approved", "partially_received")
    ]
    requested = sum_quantities(return_.lines for return_ in open_returns)
    outstanding = requested - sum_quantities(return_.received for return_ in open_returns)
    yield from _compare_lines(case, "returning", outstanding)


@ORDER_CHECKS("line_cancelled")
def line_cancelled(case: OrderRecords) -> Iterator[Difference]:
    """A line's cancelled quantity is the sum of the quantities in the `order.lines_cancelled` events."""
    cancelled: Counter[str] = Counter()
    for event in case.events:
        if event.type == "order.lines_cancelled":
            for line in event.data.get("lines", ()):
                cancelled[line["sku"]] += line["quantity"]
    yield from _compare_lines(case, "cancelled", cancelled)


@ORDER_CHECKS("return_restocked")
def return_restocked(case: OrderRecords) -> Iterator[Difference]:
    """A return restocks no more units than were received."""
    for return_ in case.returns:
        received = sum_quantities([return_.received])
        restocked = sum_quantities([return_.restocked])
        if not restocked <= received:
            yield Difference(case.child_key("return", return_.number), f"at most {dict(received)}", dict(restocked))


@ORDER_CHECKS("return_received")
def return_received(case: OrderRecords) -> Iterator[Difference]:
    """A return's received units match its state: all of them if received, some if partially received, fewer than all if
    closed, and otherwise none."""
    for return_ in case.returns:
        requested, received = sum_quantities([return_.lines]), sum_quantities([return_.received])
        is_consistent = {
            "received": received == requested,
            "partially_received": Counter[str]() < received < requested,
            "closed": received < requested,
        }.get(return_.state, not received)
        if not is_consistent:
            expected = f"quantities consistent with a return of {dict(requested)} that is {return_.state}"
            yield Difference(case.child_key("return", return_.number), expected, dict(received))


@ORDER_CHECKS("order_complete")
def order_complete(case: OrderRecords) -> Iterator[Difference]:
    """In a completed order, all goods are delivered or cancelled."""
    for line in case.order.lines:
        if case.order.state == "completed" and line.delivered + line.cancelled != line.quantity:
            yield Difference(case.key, f"{line.quantity} of {line.sku}", line.delivered + line.cancelled)


@ORDER_CHECKS("held_stock")
def held_stock(case: OrderRecords) -> Iterator[Difference]:
    """An order's stock is reserved, allocated or released, as its state requires. An unreserved order holds no stock,
    and can be confirmed only while it is a cash-on-delivery order awaiting acceptance."""
    expected = STOCK_STATES[case.order.state]
    if case.order.is_unreserved:
        expected = ("none",)
        is_cash = case.order.is_due_on_delivery or not case.order.owed
        is_on_hold = is_cash and "unreserved" in case.order.attention_codes and not case.shipments
        if (case.order.state in ("confirmed", "completed") and not is_on_hold) or case.order.reservation:
            yield Difference(case.key, "no reservation or confirmation without stock", case.order.state)
    if case.order.stock not in expected:
        yield Difference(case.key, " or ".join(expected), case.order.stock)
