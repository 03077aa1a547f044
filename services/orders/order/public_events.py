"""The events of orders, products and stock for other services (`services/shared/events/log.py`).

An order's own history (`EventRecord`) stays for ever, and may quote what people typed. These events have only ids,
states and numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from services.contracts import events
from services.orders.order.records import Order, Part, Payment, Refund
from services.shared.events.log import EventLog, Happened
from services.shared.store.owners import Service


def placed(order: Order) -> Happened:
    """Return the one event that placing an order writes. Its changes of stock follow from it."""
    data = {
        "order_id": order.id,
        "user_id": order.user_id,
        "total": order.total,
        "currency": order.currency,
        "lines": [{"sku": line.sku, "quantity": line.quantity} for line in order.lines],
    }
    return events.ORDER_PLACED, events.order(order.id), data


def of_order(type_: str, order: Order, part: Part | None = None, **more: Any) -> Happened:
    """Return an event of an order, or of one of its parts."""
    data = {"order_id": order.id, "user_id": order.user_id, **more}
    if isinstance(part, Payment):
        data |= {"attempt": part.attempt, "amount": part.amount, "captured": part.captured, "currency": part.currency}
    elif isinstance(part, Refund):
        data |= {"number": part.number, "amount": part.amount, "currency": part.currency}
    elif part is not None:
        data |= {"number": part.number, "lines": part.lines}
    return type_, events.order(order.id), data


def stock_changed(sku: str, on_hand: int, reserved: int = 0, allocated: int = 0, **cause: int) -> Happened:
    """Return the event that a product's three numbers have changed by these amounts."""
    data = {"sku": sku, "on_hand": on_hand, "reserved": reserved, "allocated": allocated, **cause}
    return events.STOCK_CHANGED, events.product(sku), data


def of_product(sku: str, *, is_new: bool = False) -> Happened:
    """Return the event that a product was written."""
    return events.PRODUCT_CREATED if is_new else events.PRODUCT_UPDATED, events.product(sku), {"sku": sku}


def _implied(stored: Happened) -> Iterator[Happened]:
    type_, subject, data = stored
    if type_ != events.ORDER_PLACED:
        return
    if not data["total"]:
        yield "order.confirmed", subject, {"order_id": data["order_id"], "user_id": data["user_id"]}
    for line in data["lines"]:
        reserved, allocated = (line["quantity"], 0) if data["total"] else (0, line["quantity"])
        yield stock_changed(line["sku"], -line["quantity"], reserved, allocated, order_id=data["order_id"])


EVENT_LOG: Final = EventLog(Service.ORDERS, _implied)
