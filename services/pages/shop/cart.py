"""The cart. The order service keeps the cart of a user. The cart of a guest is in the cookie until the sign-in."""

from __future__ import annotations

from typing import Final

from services.contracts.carts import CartBody, CartItemBody, CartState, LineProblem, QuoteBody
from services.contracts.catalogue import QUANTITY_MAX, ProductBody
from services.pages.backend import Refusal, wrong_field
from services.pages.cookie import GUEST_LINES_MAX
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.visit import Visit
from services.pages.wording import N_
from services.shared.web import paging


async def read_cart(visit: Visit) -> CartBody | QuoteBody | None:
    """Return the visitor's cart with the prices and the stock of this moment, or None if it is empty. Raises
    `Refusal`."""
    cart = await users_cart(visit) if visit.user is not None else await _guests_cart(visit)
    return cart if cart is not None and cart.lines else None


async def users_cart(visit: Visit) -> CartBody | None:
    """Return the user's cart, or None for a guest. Raises `Refusal`.

    First move the lines that the user chose as a guest into it. Each stays in the cookie until it has arrived, so none
    is lost while the order service is away. If the cart has the product already, the larger quantity counts. So it does
    no harm to move a line twice."""
    if visit.user is None:
        return None
    cart = await _newest_cart(visit)
    _count(visit, cart)
    for sku, quantity in list(visit.memory.guest_cart.items()):
        try:
            cart = await _set_line(visit, cart, sku, max(_held(cart, sku), quantity))
        except Refusal as refusal:
            if refusal.status not in (404, 409, 422):  # the refusal is not about this line
                raise
            visit.say(N_("Some products could not stay in your cart. Please check it."))
        del visit.memory.guest_cart[sku]
    return cart


async def show_cart(visit: Visit) -> View:
    return View("shop/cart.html", cart=await read_cart(visit))


async def add(visit: Visit) -> str:
    """Add pieces of this page's product to the cart."""
    product = await visit.orders.get(f"/v1/products/{visit.part('sku')}", ProductBody)
    cart, quote = await users_cart(visit), await _guests_cart(visit)
    if quote is not None and quote.currency not in (None, product.currency):
        raise Refusal("mixed_currencies")
    more = visit.number("quantity")
    if more < 1:
        raise wrong_field("quantity", "invalid_value")
    await _set_line(visit, cart, product.sku, _held(cart or quote, product.sku) + more)
    visit.say(N_("The product is in your cart."))
    return "/cart"


async def update(visit: Visit) -> str | None:
    """Save all quantities of the form, whichever of its buttons was pressed. So no typed number is lost."""
    cart, goes_on = await users_cart(visit), visit.text("then") == "checkout"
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
    if cart is None:
        key = visit.header_value("key") if visit.form else visit.new_key()
        cart = (await visit.orders.send("POST", "/v1/carts", headers={"Idempotency-Key": key})).decoded(CartBody)
    method, body = ("PUT", {"quantity": quantity}) if quantity else ("DELETE", None)
    cart = (await visit.orders.send(method, f"/v1/carts/{cart.id}/lines/{sku}", body)).decoded(CartBody)
    _count(visit, cart)
    return cart


async def _newest_cart(visit: Visit) -> CartBody | None:
    """Return the user's newest cart, unless it is ordered. Older ones do not count: if an order is cancelled, its cart
    becomes active again, and nobody expects these goods in the next order. So the checkout begins a new cart."""
    newest = (await visit.orders.get("/v1/carts", paging.Page[CartItemBody], limit=1)).data
    if not newest or newest[0].state is not CartState.ACTIVE:
        return None
    return await visit.orders.find(f"/v1/carts/{newest[0].id}", CartBody)


async def _guests_cart(visit: Visit) -> QuoteBody | None:
    """Have the order service price the cookie's cart."""
    lines = ",".join(f"{sku}:{quantity}" for sku, quantity in visit.memory.guest_cart.items())
    return await visit.orders.get("/v1/quote", QuoteBody, lines=lines) if lines else None


def _held(cart: CartBody | QuoteBody | None, sku: str) -> int:
    return sum(line.quantity for line in cart.lines if line.sku == sku) if cart is not None else 0


def _count(visit: Visit, cart: CartBody | None) -> None:
    visit.memory.cart_pieces = sum(line.quantity for line in cart.lines) if cart is not None else 0


PAGES: Final = [Page("/cart", show_cart, actions={"update": update})]
