"""The cart. The order service keeps the cart of a user. The cart of a guest is in the cookie until the sign-in."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from services.contracts.carts import CartBody, CartItemBody, CartState, LineProblem
from services.contracts.catalogue import QUANTITY_MAX, AvailabilityBody, ProductBody
from services.orders.catalogue.limits import Limits
from services.orders.catalogue.records import Product
from services.orders.checkout.bodies import cart_body
from services.orders.checkout.carts import Cart, CartLine
from services.pages.backend import Refusal, wrong_field
from services.pages.cookie import GUEST_LINES_MAX
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.visit import Visit
from services.pages.wording import N_
from services.shared.web import paging


class CartView(Struct, frozen=True):
    """A cart, or None if the visitor has none. `products` has those of its products that are for sale, by SKU."""

    cart: CartBody | None
    products: dict[str, ProductBody]


async def products_of(visit: Visit, skus: Iterable[str]) -> dict[str, ProductBody]:
    """Return those of the products that the visitor may see, by SKU. Raises `Refusal`."""
    found = await asyncio.gather(*(visit.orders.find(f"/v1/products/{sku}", ProductBody) for sku in skus))
    return {product.sku: product for product in found if product is not None}


async def read_cart(visit: Visit) -> CartView:
    """Return the visitor's cart with the prices and the stock of this moment. Raises `Refusal`."""
    if visit.user is None:
        products = await products_of(visit, visit.memory.guest_cart)
        cart = await _guest_cart(visit, products)
    else:
        cart = await _users_cart(visit)
        products = await products_of(visit, [line.sku for line in cart.lines] if cart else [])
    _count(visit, cart)
    return CartView(cart if cart is not None and cart.lines else None, products)


async def move_guest_cart(visit: Visit, lines: dict[str, int]) -> None:
    """Put the lines of a guest into the cart of the user who has just signed in. If a line is refused, say so."""
    try:
        cart = await _users_cart(visit)
        _count(visit, cart)
        for sku, quantity in lines.items():
            try:
                cart = await _set_line(visit, cart, sku, _held(cart, sku) + quantity)
            except Refusal as refusal:
                if refusal.is_passing:
                    raise
                visit.say(N_("Some products could not stay in your cart. Please check it."))
    except Refusal:  # the sign-in has succeeded, and must stay
        if lines:
            visit.say(N_("Some products could not stay in your cart. Please check it."))


async def show_cart(visit: Visit) -> View:
    return View("shop/cart.html", view=await read_cart(visit))


async def add(visit: Visit) -> str:
    """Add pieces of this page's product to the cart."""
    product = await visit.orders.get(f"/v1/products/{visit.part('sku')}", ProductBody)
    view = await read_cart(visit) if visit.user is None else CartView(await _users_cart(visit), {})
    if any(other.currency != product.currency for other in view.products.values()):
        raise Refusal("mixed_currencies")
    more = visit.number("quantity")
    if more < 1:
        raise wrong_field("quantity", "invalid_value")
    await _set_line(visit, view.cart, product.sku, _held(view.cart, product.sku) + more)
    visit.say(N_("The product is in your cart."))
    return "/cart"


async def update(visit: Visit) -> str | None:
    """Save all quantities of the form, whichever of its buttons was pressed. So no typed number is lost."""
    cart, goes_on = await _users_cart(visit), visit.text("then") == "checkout"
    held = {line.sku: line.quantity for line in cart.lines} if cart is not None else dict(visit.memory.guest_cart)
    changed = {line.sku for line in cart.lines if line.problem is LineProblem.PRODUCT_CHANGED} if cart else set()
    wanted = {sku: 0 if sku == visit.text("remove") else visit.number(f"pieces:{sku}", held[sku]) for sku in held}
    for sku, quantity in sorted(wanted.items(), key=lambda line: line[1]):  # a refusal must not keep a removed product
        if quantity != held[sku] or (sku in changed and not goes_on and not visit.text("remove")):
            cart = await _set_line(visit, cart, sku, quantity)
    if goes_on:
        return "/checkout"
    visit.say(N_("The cart is updated."))
    return None


async def _set_line(visit: Visit, cart: CartBody | None, sku: str, quantity: int) -> CartBody | None:
    """Set the quantity of a product. 0 removes it. Returns the cart of a user, and None for a guest."""
    if not 0 <= quantity <= QUANTITY_MAX:
        raise Refusal("too_many_pieces") if quantity > 0 else Refusal("no_pieces")
    if visit.user is None:
        lines = {name: count for name, count in (visit.memory.guest_cart | {sku: quantity}).items() if count}
        if len(lines) > GUEST_LINES_MAX:
            raise Refusal("guest_cart_full", 409)
        visit.memory.guest_cart, visit.memory.cart_pieces = lines, sum(lines.values())
        return None
    cart = cart or (await visit.command("/v1/carts")).decoded(CartBody)
    method, body = ("PUT", {"quantity": quantity}) if quantity else ("DELETE", None)
    cart = (await visit.orders.send(method, f"/v1/carts/{cart.id}/lines/{sku}", body)).decoded(CartBody)
    _count(visit, cart)
    return cart


async def _users_cart(visit: Visit) -> CartBody | None:
    """Return the user's newest cart, unless it is ordered. Older ones do not count: if an order is cancelled, its cart
    becomes active again, and nobody expects these goods in the next order. So the checkout begins a new cart."""
    if visit.user is None:
        return None
    newest = (await visit.orders.get("/v1/carts", paging.Page[CartItemBody], limit=1)).data
    if not newest or newest[0].state is not CartState.ACTIVE:
        return None
    return await visit.orders.find(f"/v1/carts/{newest[0].id}", CartBody)


async def _guest_cart(visit: Visit, products: dict[str, ProductBody]) -> CartBody | None:
    """Return the cookie's cart as the order service would show it."""
    if not visit.memory.guest_cart:
        return None
    stock = await visit.orders.get("/v1/stock", list[AvailabilityBody], skus=",".join(visit.memory.guest_cart))
    records = {
        sku: Product(sku, one.name, one.price, one.currency, 0, customer_limit=one.customer_limit)
        for sku, one in products.items()
    }
    cart = Cart(
        id=0,
        user_id=0,
        state=CartState.ACTIVE,
        version=0,
        currency=next((one.currency for one in products.values()), ""),
        lines=tuple(CartLine(sku, quantity) for sku, quantity in visit.memory.guest_cart.items()),
        created_ms=0,
        updated_ms=0,
    )
    return cart_body(cart, records, {one.sku: one.available for one in stock}, Limits())


def _held(cart: CartBody | None, sku: str) -> int:
    return sum(line.quantity for line in cart.lines if line.sku == sku) if cart is not None else 0


def _count(visit: Visit, cart: CartBody | None) -> None:
    visit.memory.cart_pieces = sum(line.quantity for line in cart.lines) if cart is not None else 0


PAGES: Final = [Page("/cart", show_cart, actions={"update": update})]
