"""Checks that the quantities on an order's lines match its shipments, returns and events."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case, is_cancelled_unpaid
from services.contracts.orders import LineItem
from services.orders.records.orders import Shipment

# Order state -> the allowed states of its unshipped stock.
HELD_AS: Final = {
    "pending_payment": ("reserved",),
    "confirmed": ("allocated",),
    "completed": ("allocated",),
    "cancelling": ("reserved", "allocated"),
    "cancelled": ("none",),
    "expired": ("none",),
}

FAILED: Final = ("lost", "returned_to_sender")


def summed(parts: Iterable[Iterable[LineItem]]) -> Counter[str]:
    """Return the total quantity per SKU."""
    total: Counter[str] = Counter()
    for lines in parts:
        for one in lines:
            total[one.sku] += one.quantity
    return total


def _compare_lines(case: Case, field: str, expected: Counter[str]) -> Iterator[Difference]:
    """Compare a field of the order's lines with the expected quantities."""
    found = Counter({line.sku: getattr(line, field) for line in case.order.lines})
    for sku in sorted(found.keys() | expected.keys()):
        if found[sku] != expected[sku]:
            yield Difference(case.key, f"{expected[sku]} of {sku} {field}", found[sku])


def _contents(shipments: list[Shipment]) -> Counter[str]:
    """Return the quantity per SKU in `shipments`, excluding missing units."""
    return summed(one.lines for one in shipments) - summed(one.missing for one in shipments)


@ORDER_CHECKS("line_bounds")
def line_bounds(case: Case) -> Iterator[Difference]:
    """On each line, returned ≤ delivered ≤ shipped ≤ quantity − cancelled − unheld, and returning + returned ≤ shipped.
    No quantity is negative."""
    for line in case.order.lines:
        back = line.returning + line.returned
        numbers = (line.returning, line.returned, line.cancelled, line.unheld)
        left = line.quantity - line.cancelled - line.unheld
        if min(numbers) < 0 or back > line.shipped or not line.returned <= line.delivered <= line.shipped <= left:
            found = f"{line.returned} (+ {line.returning}), {line.delivered}, {line.shipped}, {left} of {line.sku}"
            yield Difference(case.key, "returned ≤ delivered ≤ shipped ≤ quantity − cancelled − unheld", found)


@ORDER_CHECKS("line_shipped")
def line_shipped(case: Case) -> Iterator[Difference]:
    """A line's shipped quantity is the sum of its shipments, excluding lost and missing units. Only confirmed and
    completed orders have shipments, except for cash-on-delivery orders that were fully returned or written off."""
    good = [one for one in case.shipments if one.state not in FAILED]
    yield from _compare_lines(case, "shipped", _contents(good))
    if good and case.order.state not in ("confirmed", "completed") and not is_cancelled_unpaid(case):
        yield Difference(case.key, "no shipments", f"{len(good)}, although the order is {case.order.state}")


@ORDER_CHECKS("line_unheld")
def line_unheld(case: Case) -> Iterator[Difference]:
    """A line's units without reserved stock (`unheld`) do not exceed those lost in transit or written off with a
    cancelled order. Only cancelled units are written off."""
    lost = summed(one.lines if one.state in FAILED else one.missing for one in case.shipments)
    for line in case.order.lines:
        is_ended = case.order.state in ("cancelling", "cancelled")
        if not 0 <= line.written_off <= line.cancelled + (line.unheld if is_ended else 0):
            yield Difference(case.key, f"only cancelled units of {line.sku} written off", line.written_off)
        if line.unheld > lost[line.sku] + (line.written_off if is_ended else 0):
            yield Difference(case.key, f"at most {lost[line.sku]} of {line.sku} unheld", line.unheld)


@ORDER_CHECKS("shipment_restocked")
def shipment_restocked(case: Case) -> Iterator[Difference]:
    """A shipment's missing and restocked units do not exceed its contents. Only shipments that were returned to the
    sender are restocked."""
    for one in case.shipments:
        if not summed([one.missing]) <= summed([one.lines]):
            yield Difference(case.part("shipment", one.number), f"at most {one.lines} missing", one.missing)
        sent = _contents([one]) + summed([one.replacements]) if one.state == "returned_to_sender" else Counter[str]()
        back = summed([one.restocked])
        if not back <= sent:
            yield Difference(case.part("shipment", one.number), f"at most {dict(sent)}", dict(back))


@ORDER_CHECKS("line_delivered")
def line_delivered(case: Case) -> Iterator[Difference]:
    """A line's delivered quantity is the sum of its delivered shipments, excluding missing units."""
    yield from _compare_lines(case, "delivered", _contents([one for one in case.shipments if one.state == "delivered"]))


@ORDER_CHECKS("line_returns")
def line_returns(case: Case) -> Iterator[Difference]:
    """A line's `returned` counts the units received in returns, and `returning` those still due from open returns."""
    arrived = summed(one.received for one in case.returns)
    yield from _compare_lines(case, "returned", arrived)
    is_open = [one for one in case.returns if one.state in ("requested", "approved", "partially_received")]
    to_come = summed(one.lines for one in is_open) - summed(one.received for one in is_open)
    yield from _compare_lines(case, "returning", to_come)


@ORDER_CHECKS("line_cancelled")
def line_cancelled(case: Case) -> Iterator[Difference]:
    """A line's cancelled quantity is the sum of the quantities in the `order.lines_cancelled` events."""
    told: Counter[str] = Counter()
    for event in case.events:
        if event.type == "order.lines_cancelled":
            for one in event.data.get("lines", ()):
                told[one["sku"]] += one["quantity"]
    yield from _compare_lines(case, "cancelled", told)


@ORDER_CHECKS("return_restocked")
def return_restocked(case: Case) -> Iterator[Difference]:
    """A return restocks no more units than were received."""
    for one in case.returns:
        came = summed([one.received])
        back = summed([one.restocked])
        if not back <= came:
            yield Difference(case.part("return", one.number), f"at most {dict(came)}", dict(back))


@ORDER_CHECKS("return_received")
def return_received(case: Case) -> Iterator[Difference]:
    """A return's received units match its state: all of them if received, some if partially received, fewer than all if
    closed, and otherwise none."""
    for one in case.returns:
        announced, came = summed([one.lines]), summed([one.received])
        is_right = {
            "received": came == announced,
            "partially_received": Counter[str]() < came < announced,
            "closed": came < announced,
        }.get(one.state, not came)
        if not is_right:
            expected = f"quantities consistent with a {one.state} return of {dict(announced)}"
            yield Difference(case.part("return", one.number), expected, dict(came))


@ORDER_CHECKS("order_complete")
def order_complete(case: Case) -> Iterator[Difference]:
    """In a completed order, all goods are delivered or cancelled."""
    for line in case.order.lines:
        if case.order.state == "completed" and line.delivered + line.cancelled != line.quantity:
            yield Difference(case.key, f"{line.quantity} of {line.sku}", line.delivered + line.cancelled)


@ORDER_CHECKS("held_stock")
def held_stock(case: Case) -> Iterator[Difference]:
    """An order's stock is reserved, allocated or released, as its state requires. An unreserved order holds no stock,
    and can be confirmed only while it is a cash-on-delivery order awaiting acceptance."""
    expected = HELD_AS[case.order.state]
    if case.order.is_unreserved:
        expected = ("none",)
        is_cash = case.order.is_due_on_delivery or not case.order.owed
        is_held = is_cash and "unreserved" in case.order.attention_codes and not case.shipments
        if (case.order.state in ("confirmed", "completed") and not is_held) or case.order.reservation:
            yield Difference(case.key, "no reservation or confirmation without stock", case.order.state)
    if case.order.stock not in expected:
        yield Difference(case.key, " or ".join(expected), case.order.stock)
