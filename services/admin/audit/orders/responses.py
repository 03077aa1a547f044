"""Checks carts, and the responses stored for idempotent retries."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from services.admin.audit.findings import Difference, declare
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.admin.audit.view import KEYS_PER_READ, RECORD_KEY, View, batched
from services.contracts.carts import CartState
from services.contracts.orders import is_guest
from services.contracts.states import ABORTED_ORDER_STATES
from services.orders.checkout.carts import Cart, decode_cart
from services.orders.records.orders import decode_order

RESPONSES: Final = b"orders/idem/"
CARTS: Final = b"orders/cart/"
GUEST_CARTS: Final = b"orders/guest-cart/"
RESPONSE_TARGET: Final = declare(
    "answered_order",
    "Stored responses refer only to records that exist, and each order belongs to the user who placed it.",
)
_LOCATION: Final = re.compile(r"/v1/orders/(\d+)(?:/(payment|grant|refund|shipment|return)s/(\d+))?")


class _Response(Struct, frozen=True):
    """The fields of an idempotency record that the auditor needs."""

    status: int
    location: str


_decode_response = msgspec.json.Decoder(_Response).decode


async def check_responses(view: View) -> int:
    """Check all stored responses, and return their count."""
    response_count = 0
    async for batch in batched(view.scan(RESPONSES), KEYS_PER_READ):
        targets: dict[bytes, tuple[bytes, bool]] = {}
        for record in batch:
            response = view.decode(_decode_response, record)
            match = _LOCATION.fullmatch(response.location) if response is not None else None
            if match is None:
                continue
            order_id, kind, number = match.groups()
            target_key = f"orders/order/{order_id}" if kind is None else f"orders/{kind}/{order_id}/{int(number):06d}"
            targets[record.key] = (target_key.encode(), kind is None)
        response_count += len(batch)
        target_records = await view.get([key for key, _ in targets.values()])
        for (response_key, (key, is_order)), target in zip(targets.items(), target_records, strict=True):
            if target is None:
                view.findings.add(RESPONSE_TARGET, response_key, key.decode(), "no such record")
            elif is_order:
                caller = response_key[len(RESPONSES) :].partition(b" ")[0].decode()
                order = view.decode(decode_order, target)
                if order is not None and caller != ("0" if is_guest(order.user_id) else str(order.user_id)):
                    view.findings.add(
                        RESPONSE_TARGET, response_key, f"an order by user {caller}", f"an order by user {order.user_id}"
                    )
    return response_count


def _has_released_cart(case: OrderRecords) -> bool:
    """Return whether the order has ever expired or been cancelled, even if a late transfer has since reopened it."""
    return case.order.state in ABORTED_ORDER_STATES or any(
        event.type in ("order.expired", "order.cancelled") for event in case.events
    )


@ORDER_CHECKS("ordered_cart")
def ordered_cart(case: OrderRecords) -> Iterator[Difference]:
    """An order and its cart refer to each other and belong to the same user. The cart can be reused once the order has
    expired or been cancelled."""
    cart = case.cart
    order = case.order
    if cart is None or _has_released_cart(case):
        return
    if cart.state is not CartState.ORDERED or cart.order_id != order.id:
        yield Difference(b"orders/cart/%d" % cart.id, f"ordered as {order.id}", f"{cart.state}, order {cart.order_id}")


@ORDER_CHECKS("cart_lines")
def cart_lines(case: OrderRecords) -> Iterator[Difference]:
    """An order contains the same products and quantities as the cart that it was placed from."""
    if case.cart is not None and (case.cart.order_id == case.order.id or not _has_released_cart(case)):
        expected = {line.sku: line.quantity for line in case.cart.lines}
        actual = {line.sku: line.quantity for line in case.order.lines}
        if expected != actual:
            yield Difference(case.key, expected, actual)


async def check_carts(view: View) -> int:
    """Check that each checked-out cart's order refers back to it. Return the number of carts."""
    cart_count = 0
    async for batch in batched(view.scan(CARTS), KEYS_PER_READ):
        cart_count += len(batch)
        ordered_carts: list[Cart] = []
        for record in batch:
            cart = view.decode(decode_cart, record)
            if cart is None:
                continue
            if record.key != b"orders/cart/%d" % cart.id:
                view.findings.add(RECORD_KEY, record.key, f"orders/cart/{cart.id}", record.key.decode(errors="replace"))
            if cart.state is CartState.ORDERED:
                ordered_carts.append(cart)
            elif cart.order_id:
                view.findings.add("ordered_cart", record.key, "no order", cart.order_id)
        order_records = await view.get([b"orders/order/%d" % cart.order_id for cart in ordered_carts])
        for cart, order_record in zip(ordered_carts, order_records, strict=True):
            order = view.decode(decode_order, order_record) if order_record is not None else None
            if order is None or (order.cart_id, order.user_id) != (cart.id, cart.user_id):
                actual = "no order" if order is None else f"an order for cart {order.cart_id} and user {order.user_id}"
                expected = f"an order for this cart and user {cart.user_id}"
                view.findings.add("ordered_cart", b"orders/cart/%d" % cart.id, expected, actual)
    return cart_count


async def check_guest_carts(view: View) -> int:
    """Check that each ordered guest cart refers to a guest's order. Return the number of these carts."""
    cart_count = 0
    async for batch in batched(view.scan(GUEST_CARTS), KEYS_PER_READ):
        cart_count += len(batch)
        order_records = await view.get([b"orders/order/" + record.value for record in batch])
        for record, order_record in zip(batch, order_records, strict=True):
            order = view.decode(decode_order, order_record) if order_record is not None else None
            if order is None or not is_guest(order.user_id):
                actual = "no order" if order is None else f"an order by user {order.user_id}"
                view.findings.add("ordered_cart", record.key, "a guest's order", actual)
    return cart_count
