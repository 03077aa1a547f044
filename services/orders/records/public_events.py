"""The events of orders, products and stock for other services (`services/shared/events/log.py`).

An order's own history (`EventRecord`) stays for ever, and may quote what people typed. These events have only ids,
states, numbers and metadata, which is encrypted for an order (`texts.py`). `contracts/events.py` has their types.

The log also carries the notifications of a change (`News`), which only `emails/following.py` reads.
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

_STOCK_OF_ORDER: Final = "stock"  # the type of a short form. No reader sees it
_SHOP_NEWS: Final = "shop-news"  # the same. It stands for no event
_CUSTOMER_NEWS: Final = "customer-news"  # the same


class DueEmail(Struct, frozen=True, array_like=True, omit_defaults=True):
    """An email to a customer that a change of an order has caused. `version` tells the changes of one order apart.
    `kind`, `number` and `detail` are its `Notice`. `message` is a text of staff. All typed texts are encrypted, and an
    erasure makes them unreadable (`texts.py`)."""

    order_id: int
    version: int
    kind: str
    number: int = 0
    detail: str = ""
    message: str | None = None
    traceparent: str = ""


class News(NamedTuple):
    """The notifications in a record of the log. Each of the shop's is the id of an order and the name of a notice."""

    of_shop: list[tuple[int, str]]
    emails: list[DueEmail]


def placed(order: Order) -> RawEvent:
    """Return the short form of all events of a new order. `_expand` makes them from it when somebody reads them."""
    lines = {line.sku: line.quantity for line in order.lines}
    form = "paying" if order.with_payment else "of"
    data: dict[str, Any] = {form: (order.id, order.user_id, order.total, order.currency, lines)}
    if uncounted := [line.sku for line in order.lines if not line.is_counted]:
        data["uncounted"] = uncounted
    if order.metadata:
        data["metadata"] = order.metadata
    return events.ORDER_PLACED, "", data


def of_order(type_: str, order: Order, part: Part | None = None, **more: Any) -> RawEvent:
    """Return an event of an order, or of one of its parts."""
    data = {"order_id": order.id, "user_id": order.user_id, **more}
    if order.metadata:
        data["metadata"] = order.metadata
    if type_ == events.ORDER_CONFIRMED:
        data |= {"total": order.total, "currency": order.currency, "is_guest": is_guest(order.user_id)}
    elif isinstance(part, Payment):
        data |= {"attempt": part.attempt, "amount": part.amount, "captured": part.captured, "currency": part.currency}
    elif isinstance(part, Grant | Refund):
        data |= {"number": part.number, "amount": part.amount, "currency": part.currency}
    elif part is not None:
        data |= {"number": part.number, "lines": part.lines}
    return type_, events.order(order.id), data


def stock_changed(sku: str, on_hand: int, reserved: int = 0, allocated: int = 0, **cause: int) -> RawEvent:
    """Return the event that a product's three numbers have changed by these amounts."""
    data = {"sku": sku, "on_hand": on_hand, "reserved": reserved, "allocated": allocated, **cause}
    return events.STOCK_CHANGED, events.stock(sku), data


def stock_of_order(order_id: int, changes: dict[str, list[int]]) -> RawEvent:
    """Return the short form of one `stock_changed` for each SKU. `changes` has the three amounts of each."""
    return _STOCK_OF_ORDER, "", {"of": (order_id, changes)}


def shop_news(order_id: int, names: list[str]) -> list[RawEvent]:
    """Return the shop's new notices of an order (`rules/notifications.py`), to be appended after the events of their
    cause."""
    return [(_SHOP_NEWS, "", {"of": (order_id, names)})] if names else []


def customer_news(emails: list[DueEmail]) -> list[RawEvent]:
    """Return the emails to a customer, to be appended after the events of their cause."""
    return [(_CUSTOMER_NEWS, "", {"of": emails})] if emails else []


def news_in(record: kvstore.Record) -> News | None:
    """Return the notifications in a record of the log, or None if the record is damaged."""
    happened, news = EVENT_LOG.raw_events(record), News([], [])
    try:
        for type_, _, data in happened or ():
            if type_ == _SHOP_NEWS:
                order_id, names = convert(data.get("of"), tuple[int, list[str]])
                news.of_shop.extend((order_id, name) for name in names)
            elif type_ == _CUSTOMER_NEWS:
                news.emails.extend(convert(data.get("of"), list[DueEmail]))
    except ValidationError:
        return None
    return None if happened is None else news


def orders_in(record: kvstore.Record) -> set[int] | None:
    """Return the ids of the orders that a record of the log names, or None if the record is damaged. It does not expand
    the short forms, which would make an event for each line."""
    if (happened := EVENT_LOG.raw_events(record)) is None:
        return None
    ids = set()
    for type_, _, data in happened:
        order_id = data.get("order_id")
        if type_ in (events.ORDER_PLACED, _STOCK_OF_ORDER):
            short = data.get("paying") or data.get("of")
            if not (isinstance(short, list) and short and isinstance(order_id := short[0], int)):
                return None
        if isinstance(order_id, int):
            ids.add(order_id)
    return ids


def of_product(product: Product, skus: list[str], *, is_new: bool) -> RawEvent:
    """Return the event that a product was written. `skus` are the variants whose items have changed."""
    type_ = events.PRODUCT_CREATED if is_new else events.PRODUCT_UPDATED
    metadata = {"metadata": product.metadata} if product.metadata else {}
    return type_, events.product(product.id), {"product_id": product.id, "skus": skus, **metadata}


def _expand(stored: RawEvent) -> Iterator[RawEvent]:
    type_, _, data = stored
    if type_ in (_SHOP_NEWS, _CUSTOMER_NEWS):
        return
    if type_ == _STOCK_OF_ORDER:
        order_id, changes = data["of"]
        yield from (stock_changed(sku, *amounts, order_id=order_id) for sku, amounts in changes.items())
        return
    if type_ != events.ORDER_PLACED:
        yield stored
        return
    order_id, user_id, total, currency, quantities = data.get("paying") or data["of"]
    subject, ids = events.order(order_id), {"order_id": order_id, "user_id": user_id}
    if "metadata" in data:
        ids["metadata"] = data["metadata"]
    lines = [{"sku": sku, "quantity": quantity} for sku, quantity in quantities.items()]
    yield type_, subject, {**ids, "total": total, "currency": currency, "lines": lines}
    if not total:  # an order that costs nothing is confirmed at once, and its stock is allocated
        yield events.ORDER_CONFIRMED, subject, {**ids, "total": 0, "currency": currency, "is_guest": is_guest(user_id)}
    uncounted = set(data.get("uncounted", ()))
    for sku, quantity in quantities.items():
        if sku not in uncounted:
            yield stock_changed(sku, -quantity, *((quantity, 0) if total else (0, quantity)), order_id=order_id)
    if "paying" in data:
        yield (
            "payment.authorising",
            subject,
            {**ids, "attempt": 1, "amount": total, "captured": 0, "currency": currency},
        )


EVENT_LOG: Final = EventLog(Service.ORDERS, _expand)
