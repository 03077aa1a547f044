"""The answers about carts: the lines with the prices and stock of this moment, and what keeps them from being ordered.

They promise nothing: the transaction that places the order checks prices and stock again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import kvstore
from services.contracts.carts import CartBody, CartItemBody, CartLineBody, CartState, LineProblem, QuoteBody
from services.orders.catalogue.limits import Limits
from services.orders.catalogue.records import (
    Product,
    decode_product,
    hash_in,
    on_hand_key,
    picture_hash_key,
    product_key,
)
from services.orders.checkout.carts import Cart, CartLine
from services.orders.order.records import TOTAL_MAX
from services.shared.store.records import body_of, read_keys


class _Offer(NamedTuple):
    """A product, the pieces on hand, and the hash of its picture."""

    product: Product
    available: int
    picture: str


def cart_item(cart: Cart) -> CartItemBody:
    """Return the cart as a list shows it."""
    return body_of(CartItemBody, cart, line_count=len(cart.lines))


async def priced(store: kvstore.Client, cart: Cart, limits: Limits) -> CartBody:
    """Return the cart with the prices and the stock of this moment."""
    return cart_body(cart, _priced_lines(cart.lines, await _offers(store, cart.lines), cart.currency, limits))


async def quote(store: kvstore.Client, wanted: Sequence[CartLine], limits: Limits) -> QuoteBody:
    """Return the prices and the stock of goods that are in no cart. Anybody may ask, so an archived product looks like
    an unknown one."""
    offers = {sku: offer for sku, offer in (await _offers(store, wanted)).items() if offer.product.is_active}
    currency = next((offer.product.currency for offer in offers.values()), "")
    lines = _priced_lines(wanted, offers, currency, limits)
    return QuoteBody(currency or None, lines, _total(lines), _can_be_ordered(lines))


def cart_body(cart: Cart, lines: tuple[CartLineBody, ...] = ()) -> CartBody:
    """Return the cart as its owner sees it. `lines` are its lines with their prices."""
    can_be_ordered = _can_be_ordered(lines) and cart.state is CartState.ACTIVE
    return body_of(CartBody, cart, lines=lines, total=_total(lines), can_be_ordered=can_be_ordered)


async def _offers(store: kvstore.Client, lines: Sequence[CartLine]) -> dict[str, _Offer]:
    """Return those products of the lines that exist, by SKU and in their order."""
    if not lines:
        return {}
    kinds = (product_key, on_hand_key, picture_hash_key)
    found = await read_keys(store, [key_of(line.sku) for line in lines for key_of in kinds])
    return {
        line.sku: _Offer(decode_product(product.value), int(number.value) if number else 0, hash_in(picture))
        for line, product, number, picture in zip(lines, found[::3], found[1::3], found[2::3], strict=True)
        if product is not None
    }


def _total(lines: tuple[CartLineBody, ...]) -> int | None:
    total = sum(line.total or 0 for line in lines)
    return None if total > TOTAL_MAX or any(line.problem is LineProblem.TOTAL_TOO_LARGE for line in lines) else total


def _can_be_ordered(lines: tuple[CartLineBody, ...]) -> bool:
    return bool(lines) and _total(lines) is not None and all(line.problem is None for line in lines)


def _priced_lines(
    lines: Sequence[CartLine], offers: Mapping[str, _Offer], currency: str, limits: Limits
) -> tuple[CartLineBody, ...]:
    return tuple(_line(line, offers.get(line.sku), currency, limits) for line in lines)


def _line(line: CartLine, offer: _Offer | None, currency: str, limits: Limits) -> CartLineBody:
    if offer is None or not offer.product.is_active:  # customers do not see the price of an archived product
        name = line.sku if offer is None else offer.product.name
        return CartLineBody(line.sku, line.quantity, name, None, None, None, 0, LineProblem.PRODUCT_UNAVAILABLE)
    product, available, picture = offer
    total: int | None = line.quantity * product.price
    assert total is not None
    wrong: LineProblem | None = None
    if product.currency != currency:
        total, wrong = None, LineProblem.MIXED_CURRENCIES
    elif total > TOTAL_MAX:
        total, wrong = None, LineProblem.TOTAL_TOO_LARGE
    elif line.name and line.name != product.name:
        wrong = LineProblem.PRODUCT_CHANGED
    elif line.quantity > limits.in_order(product.customer_limit):
        wrong = LineProblem.TOO_MANY_PIECES
    elif line.quantity > available:
        wrong = LineProblem.INSUFFICIENT_STOCK
    return CartLineBody(
        line.sku, line.quantity, product.name, product.price, product.currency, total, available, wrong, picture
    )
