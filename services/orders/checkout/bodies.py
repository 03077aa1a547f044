"""The answers about carts: the lines with the prices and stock of this moment, and what keeps them from being ordered.

They promise nothing: the transaction that places the order checks prices and stock again.
"""

from __future__ import annotations

from collections.abc import Mapping

import kvstore
from services.contracts.carts import CartBody, CartItemBody, CartLineBody, CartState, LineProblem
from services.orders.catalogue.limits import Limits
from services.orders.catalogue.records import Product, decode_product, on_hand_key, product_key
from services.orders.checkout.carts import Cart, CartLine
from services.orders.order.records import TOTAL_MAX
from services.shared.store.records import body_of, read_keys


def cart_item(cart: Cart) -> CartItemBody:
    """Return the cart as a list shows it."""
    return body_of(CartItemBody, cart, line_count=len(cart.lines))


async def priced(store: kvstore.Client, cart: Cart, limits: Limits) -> CartBody:
    """Return the cart with the prices and the stock of this moment, all read at one revision."""
    products: dict[str, Product] = {}
    on_hand: dict[str, int] = {}
    if cart.lines:
        # 100 of the largest products are 930 KB, so they fit into one result of the store (1 MiB).
        keys = [key for line in cart.lines for key in (product_key(line.sku), on_hand_key(line.sku))]
        found = await read_keys(store, keys)
        for line, product, number in zip(cart.lines, found[::2], found[1::2], strict=True):
            if product is not None:
                products[line.sku] = decode_product(product.value)
            on_hand[line.sku] = int(number.value) if number is not None else 0
    return cart_body(cart, products, on_hand, limits)


def cart_body(cart: Cart, products: Mapping[str, Product], on_hand: Mapping[str, int], limits: Limits) -> CartBody:
    """Return the cart as its owner sees it. `products` and `on_hand` are by SKU."""
    lines = tuple(_line(cart, line, products.get(line.sku), on_hand.get(line.sku, 0), limits) for line in cart.lines)
    total: int | None = sum(line.total or 0 for line in lines)
    assert total is not None
    if total > TOTAL_MAX or any(line.problem is LineProblem.TOTAL_TOO_LARGE for line in lines):
        total = None
    is_fine = total is not None and all(line.problem is None for line in lines)
    can_be_ordered = is_fine and bool(lines) and cart.state is CartState.ACTIVE
    return body_of(CartBody, cart, lines=lines, total=total, can_be_ordered=can_be_ordered)


def _line(cart: Cart, line: CartLine, product: Product | None, available: int, limits: Limits) -> CartLineBody:
    if product is None or not product.is_active:  # customers do not see the price of an archived product
        name = line.sku if product is None else product.name
        problem = LineProblem.PRODUCT_UNAVAILABLE
        return CartLineBody(line.sku, line.quantity, name, None, None, None, 0, problem)
    total: int | None = line.quantity * product.price
    assert total is not None
    wrong: LineProblem | None = None
    if product.currency != cart.currency:
        total, wrong = None, LineProblem.MIXED_CURRENCIES
    elif total > TOTAL_MAX:
        total, wrong = None, LineProblem.TOTAL_TOO_LARGE
    elif line.name and line.name != product.name:
        wrong = LineProblem.PRODUCT_CHANGED
    elif line.quantity > limits.in_order(product.customer_limit):
        wrong = LineProblem.TOO_MANY_PIECES
    elif line.quantity > available:
        wrong = LineProblem.INSUFFICIENT_STOCK
    return CartLineBody(line.sku, line.quantity, product.name, product.price, product.currency, total, available, wrong)
