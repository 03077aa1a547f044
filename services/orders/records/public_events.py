"""Order, product and stock events published to other services (`services/shared/events/log.py`).

Unlike an order's permanent history (`EventRecord`), these events contain no free text: only ids, states, numbers and
metadata, which is encrypted for orders (`texts.py`). Their types are defined in `contracts/events.py`.

The log also carries `Notifications`, which are used only to send emails.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from msgspec import Struct, ValidationError, convert

import kvstore
from services.contracts import events
from services.contracts.orders import is_guest
from services.orders.records.orders import Grant, Order, Part, Payment, Refund
from services.orders.records.products import Product
from services.shared.events.log import EventLog, RawEvent
from services.shared.store.owners import Service

_ORDER_STOCK: Final = "stock"  # internal type, expanded on read
_SHOP_NOTICES: Final = "shop-news"  # internal type, hidden from event readers
_CUSTOMER_EMAILS: Final = "customer-news"  # likewise
# An event's id has three digits for its position in a log record, so a long order's stock events take several records.
STOCK_EVENTS_PER_RECORD: Final = 250


class DueEmail(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A customer email triggered by an order update.

    `version` identifies the update. `kind`, `number` and `detail` form the `Notice`, and `message` is written by staff.
    Free text is encrypted, and becomes unreadable on erasure (`texts.py`).
    """

    order_id: int
    version: int
    kind: str
    number: int = 0
    detail: str = ""
    message: str | None = None
    traceparent: str = ""


class Notifications(NamedTuple):
    """The notifications in one log record. `for_shop` contains (order id, notice name) pairs."""

    for_shop: list[tuple[int, str]]
    emails: list[DueEmail]


def placement_entries(order: Order) -> list[RawEvent]:
    """Return a new order's events as compact entries, each for a log record of its own. `_expand` unpacks them.

    There is only one, unless the order is long.
    """
    lines = {line.sku: line.quantity for line in order.lines}
    form = "paying" if order.with_payment else "of"
    data: dict[str, Any] = {form: (order.id, order.user_id, order.total, order.currency, lines)}
    if uncounted := [line.sku for line in order.lines if not line.is_counted]:
        data["uncounted"] = uncounted
    if order.metadata:
        data["metadata"] = order.metadata
    if len(lines) <= STOCK_EVENTS_PER_RECORD:
        return [(events.ORDER_PLACED, "", data)]
    stock = {line.sku: _placement_deltas(line.quantity, order.total) for line in order.lines if line.is_counted}
    return [(events.ORDER_PLACED, "", data | {"stock_follows": True}), *order_stock_entries(order.id, stock)]


def _placement_deltas(quantity: int, total: int) -> list[int]:
    return [-quantity, quantity, 0] if total else [-quantity, 0, quantity]


def order_event(type_: str, order: Order, part: Part | None = None, **extra: Any) -> RawEvent:
    data = {"order_id": order.id, "user_id": order.user_id, **extra}
    if order.metadata:
        data["metadata"] = order.metadata
    if type_ == events.ORDER_CONFIRMED:
        data |= {"total": order.total, "currency": order.currency, "is_guest": is_guest(order.user_id)}
        if order.is_test:
            data["is_test"] = True
    elif isinstance(part, Payment):
        data |= {"attempt": part.attempt, "amount": part.amount, "captured": part.captured, "currency": part.currency}
    elif isinstance(part, Grant | Refund):
        data |= {"number": part.number, "amount": part.amount, "currency": part.currency}
    elif part is not None:
        data |= {"number": part.number, "lines": part.lines}
    return type_, events.order(order.id), data


def stock_changed(sku: str, on_hand: int, reserved: int = 0, allocated: int = 0, **cause: int) -> RawEvent:
    data = {"sku": sku, "on_hand": on_hand, "reserved": reserved, "allocated": allocated, **cause}
    return events.STOCK_CHANGED, events.stock(sku), data


def order_stock_entries(order_id: int, changes: dict[str, list[int]]) -> list[RawEvent]:
    """Return compact `stock_changed` entries, one per log record. `changes` maps each SKU to its three deltas."""
    items = list(changes.items())
    batches = (
        items[start : start + STOCK_EVENTS_PER_RECORD] for start in range(0, len(items), STOCK_EVENTS_PER_RECORD)
    )
    return [(_ORDER_STOCK, "", {"of": (order_id, dict(batch))}) for batch in batches]


def shop_notice_entries(order_id: int, names: list[str]) -> list[RawEvent]:
    """Return the log entries for the shop's notices. Append them after the events that caused them."""
    return [(_SHOP_NOTICES, "", {"of": (order_id, names)})] if names else []


def email_entries(emails: list[DueEmail]) -> list[RawEvent]:
    """Return the log entries for customer emails. Append them after the events that caused them."""
    return [(_CUSTOMER_EMAILS, "", {"of": emails})] if emails else []


def parse_notifications(record: kvstore.Record) -> Notifications | None:
    """Return the notifications in a log record, or None if it is damaged."""
    entries = EVENT_LOG.raw_events(record)
    notifications = Notifications([], [])
    try:
        for type_, _, data in entries or ():
            if type_ == _SHOP_NOTICES:
                order_id, names = convert(data.get("of"), tuple[int, list[str]])
                notifications.for_shop.extend((order_id, name) for name in names)
            elif type_ == _CUSTOMER_EMAILS:
                notifications.emails.extend(convert(data.get("of"), list[DueEmail]))
    except ValidationError:
        return None
    return None if entries is None else notifications


def parse_order_ids(record: kvstore.Record) -> set[int] | None:
    """Return the order ids in a log record, or None if it is damaged. Avoids the cost of expanding compact entries."""
    if (entries := EVENT_LOG.raw_events(record)) is None:
        return None
    ids = set()
    for type_, _, data in entries:
        order_id = data.get("order_id")
        if type_ in (events.ORDER_PLACED, _ORDER_STOCK):
            fields = data.get("paying") or data.get("of")
            if not (isinstance(fields, list) and fields and isinstance(order_id := fields[0], int)):
                return None
        if isinstance(order_id, int):
            ids.add(order_id)
    return ids


def product_event(product: Product, skus: list[str], *, is_new: bool) -> RawEvent:
    """Return the event for a created or updated product. `skus` are the variants whose items changed."""
    type_ = events.PRODUCT_CREATED if is_new else events.PRODUCT_UPDATED
    metadata = {"metadata": product.metadata} if product.metadata else {}
    return type_, events.product(product.id), {"product_id": product.id, "skus": skus, **metadata}


def _expand(stored: RawEvent) -> Iterator[RawEvent]:
    type_, _, data = stored
    if type_ in (_SHOP_NOTICES, _CUSTOMER_EMAILS):
        return
    if type_ == _ORDER_STOCK:
        order_id, changes = data["of"]
        yield from (stock_changed(sku, *amounts, order_id=order_id) for sku, amounts in changes.items())
        return
    if type_ != events.ORDER_PLACED:
        yield stored
        return
    order_id, user_id, total, currency, quantities = data.get("paying") or data["of"]
    subject = events.order(order_id)
    ids = {"order_id": order_id, "user_id": user_id}
    if "metadata" in data:
        ids["metadata"] = data["metadata"]
    lines = [{"sku": sku, "quantity": quantity} for sku, quantity in quantities.items()]
    yield type_, subject, {**ids, "total": total, "currency": currency, "lines": lines}
    if not total:  # a free order is confirmed immediately, and its stock is allocated
        yield events.ORDER_CONFIRMED, subject, {**ids, "total": 0, "currency": currency, "is_guest": is_guest(user_id)}
    uncounted = set(data.get("uncounted", ()))
    for sku, quantity in quantities.items():
        if sku not in uncounted and "stock_follows" not in data:
            yield stock_changed(sku, *_placement_deltas(quantity, total), order_id=order_id)
    if "paying" in data:
        yield (
            "payment.authorising",
            subject,
            {**ids, "attempt": 1, "amount": total, "captured": 0, "currency": currency},
        )


EVENT_LOG: Final = EventLog(Service.ORDERS, _expand)
