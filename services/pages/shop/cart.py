"""The cart page. A user's cart is stored by the order service; a guest's is kept in cookies until sign-in."""

from __future__ import annotations

import asyncio
import re
from itertools import islice
from typing import Final

from services.contracts.addresses import COUNTRIES
from services.contracts.carts import CartBody, CartState, LineProblem, QuoteBody, QuoteProblem
from services.contracts.catalogue.products import QUANTITY_MAX, SKU_CHARS_MAX, SKU_PATTERN, SkuBody, quote_segment
from services.contracts.orders import SHORT_ORDER_LINES_MAX, LineItem, OrderBody
from services.contracts.price_tables import COUPON_CODE_PATTERN, METHOD_ID_PATTERN, CountriesBody
from services.pages.presentation.order_view import order_path
from services.pages.presentation.wording import N_, REFUSALS
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page
from services.pages.shop.limited_releases import checkout_url, is_waiting_for_stock, superseded_skus
from services.pages.shop.paying import unpaid_order
from services.pages.visitor.backend import Refusal, invalid_field
from services.pages.visitor.cookie import cart_fits
from services.pages.visitor.edits import Edits
from services.pages.visitor.visit import Visit
from services.shared.http.admission import Stage

_COUPON_CODE_RE: Final = re.compile(COUPON_CODE_PATTERN)
_ITEMS_UNAVAILABLE: Final = N_("Some items are no longer available. Please review your cart.")
_EARLIER_ITEMS: Final = N_("Your order also includes the items that were already in your cart.")
_VARIANT_REPLACED: Final = N_("We replaced the limited item in your cart with your new choice.")


def sku_path(sku: str) -> str:
    """Return the API path for a SKU. Raises `Refusal` if it is not a valid SKU, such as `..`."""
    if len(sku) > SKU_CHARS_MAX or not re.fullmatch(SKU_PATTERN, sku):
        raise Refusal("not_found", 404)
    return f"/v1/products/{quote_segment(sku)}"


async def read_sku(visit: Visit, sku: str) -> SkuBody:
    return await visit.orders.get(sku_path(sku), SkuBody)


async def read_cart(visit: Visit, shipping_method: str = "") -> CartBody | QuoteBody | None:
    """Return the visitor's cart with current prices and stock, or None if it is empty. Raises `Refusal`.

    If `shipping_method` is not available, the cart is priced with the default one.
    """
    cart = await _priced_cart(visit, shipping_method)
    if cart is not None and cart.problem is not None and cart.problem.startswith("coupon_"):
        _remove_coupon(visit)  # also because the service counts every lookup of an unknown code as a guess
        visit.warn(REFUSALS[cart.problem])
        visit.warn(N_("We have removed the coupon. Please check the new total."))
        cart = await _priced_cart(visit, shipping_method)
    return cart


def _remove_coupon(visit: Visit) -> None:
    """Forget the applied coupon, and clear the form's field unless the visitor has entered another code."""
    if "coupon" in visit.form and visit.text("coupon").upper() == visit.memory.coupon:
        visit.form["coupon"] = ""
    visit.memory.coupon = ""


async def _priced_cart(visit: Visit, shipping_method: str = "") -> CartBody | QuoteBody | None:
    terms = {"country": visit.memory.country, "coupon": visit.memory.coupon}
    if re.fullmatch(METHOD_ID_PATTERN, shipping_method):
        terms["shipping_method"] = shipping_method
    cart = await (read_user_cart if visit.user is not None else _quote_guest_cart)(visit, **terms)
    if cart is not None and cart.problem is QuoteProblem.SHIPPING_METHOD_UNAVAILABLE:
        return await _priced_cart(visit)
    if cart is None or not cart.lines:
        return None
    if visit.memory.checkout_pass is not None:
        visit.memory.checkout_pass.record_priced_cart(cart)
    return cart


async def read_countries(visit: Visit) -> CountriesBody:
    return await visit.get_shared("/v1/countries", CountriesBody, force_cache=not visit.is_staff)


def served_countries(cart: CartBody | QuoteBody | None, countries: CountriesBody) -> tuple[str, ...]:
    """Return the countries in which the cart's items are sold. An empty tuple means all countries."""
    needs_shipping = cart is None or any(line.needs_shipping for line in cart.lines)
    return countries.served if needs_shipping else countries.served_without_shipping


async def apply_coupon(visit: Visit) -> None:
    """Apply the form's coupon, or clear it if the field is empty. Raises `Refusal` if it is not valid."""
    code = visit.text("coupon").upper()
    if code == visit.memory.coupon:
        return
    if code and not _COUPON_CODE_RE.fullmatch(code):
        raise Refusal("coupon_unknown")
    previous, visit.memory.coupon = visit.memory.coupon, code
    if code == visit.text("quoted_coupon"):  # the form shows it as applied, so `read_cart` removes it if necessary
        return
    cart = await _priced_cart(visit)
    if cart is not None and cart.problem is not None and cart.problem.startswith("coupon_"):
        visit.memory.coupon = previous
        raise Refusal(cart.problem.value)


async def read_user_cart(visit: Visit, **terms: str) -> CartBody | None:
    """Return the user's cart, or None for a guest. `terms` are the quote parameters. Raises `Refusal`.

    Any guest cart is merged in first. It stays in the cookies until the merge completes, so an outage loses nothing. If
    both carts contain a product, the larger quantity wins, which makes the merge idempotent.
    """
    if visit.user is None:
        return None
    cart = await _newest_cart(visit, terms)
    _remember_cart(visit, cart)
    if visit.memory.guest_cart:
        current = _quantities_by_sku(cart)
        merged = {sku: max(current.get(sku, 0), quantity) for sku, quantity in visit.memory.guest_cart.items()}
        try:
            cart = await _set_lines(visit, cart, merged, skip_refused=True)
        except Refusal as refusal:
            if refusal.status not in (404, 409, 422):  # a retry may succeed
                raise
        if not merged.items() <= _quantities_by_sku(cart).items():
            visit.warn(_ITEMS_UNAVAILABLE)
        elif exceeds(cart, visit.memory.guest_cart):
            visit.flash(_EARLIER_ITEMS)
        visit.memory.guest_cart = {}
        if any(terms.values()):
            cart = await _newest_cart(visit, terms)
    return cart


def exceeds(cart: CartBody | QuoteBody | None, quantities: dict[str, int]) -> bool:
    """Return whether the cart contains any unit beyond `quantities`."""
    return any(quantity > quantities.get(sku, 0) for sku, quantity in _quantities_by_sku(cart).items())


def adopt_cart_copy(visit: Visit) -> None:
    """Move the browser's copy of the user's cart into the guest cart."""
    memory = visit.memory
    memory.guest_cart = memory.cart_copy | memory.guest_cart
    memory.cart_copy = {}
    units = sum(memory.guest_cart.values())
    if units < memory.cart_units:  # the copy did not fit in the cookies
        visit.warn(N_("Some items could not be copied from your account's cart. Please add them again."))
    memory.cart_units = units


def has_blocked_cookies(visit: Visit) -> bool:
    """Return whether the browser followed the redirect from `add` without the cookie that came with it."""
    return bool(visit.parameter("first")) and not visit.has_cookie


async def show_cart(visit: Visit) -> View:
    if has_blocked_cookies(visit):
        visit.refusal = Refusal("no_cookie", 403)
    cart, countries, unpaid = await asyncio.gather(read_cart(visit), read_countries(visit), unpaid_order(visit))
    served = served_countries(cart, countries)
    is_waiting = visit.refusal is None and await is_waiting_for_stock(visit, cart)  # a place outlasts the sell-out
    return View("shop/cart.html", cart=cart, countries=countries, served=served, unpaid=unpaid, is_waiting=is_waiting)


async def add(visit: Visit) -> str:
    """Add the form's variant to the cart, and return the next URL. A guest cart is only validated when it is displayed.

    "Buy now" (`then=checkout`) skips the cart page unless the cart contains other items. If the variant is already in
    the cart, its quantity is replaced, so that a visitor can go back and choose again. If it is in an unpaid order,
    which holds the stock and the coupon, the visitor is sent there instead.
    """
    is_buy_now = visit.text("then") == "checkout"
    sku = visit.text("sku")
    quantity = visit.number("quantity")
    sku_path(sku)  # validates the SKU
    if quantity < 1:
        raise invalid_field("quantity", "invalid_value")
    if is_buy_now and (unpaid := await unpaid_order(visit)) and any(line.sku == sku for line in unpaid.lines):
        visit.flash(N_("This item is already in your unpaid order. To buy more, add it to your cart."))
        return f"/orders/{unpaid.id}"
    cart = await read_user_cart(visit)
    current = _quantities_by_sku(cart) if visit.user is not None else visit.memory.guest_cart
    cart = await _set_lines(visit, cart, {sku: quantity if is_buy_now else current.get(sku, 0) + quantity})
    has_replaced_variant = cart is not None and bool(current.keys() - _quantities_by_sku(cart))
    if has_replaced_variant:
        current = _quantities_by_sku(cart)
    if visit.memory.checkout_pass is not None:
        visit.memory.checkout_pass.record_addition({*current, sku})
    if not is_buy_now:
        visit.flash(_VARIANT_REPLACED if has_replaced_variant else N_("Added to your cart."))
    elif current.keys() - {sku}:
        visit.flash(_EARLIER_ITEMS)
        return "/cart"
    path = checkout_url(visit, cart) if is_buy_now else "/cart"
    return path if visit.has_cookie else f"{path}?first=1"


async def reorder(visit: Visit) -> str:
    """Copy an order's items into the cart. For a product that is already there, the larger quantity wins."""
    order = await visit.orders.get(order_path(visit), OrderBody)
    cart = await read_user_cart(visit)
    current = _quantities_by_sku(cart) if visit.user is not None else visit.memory.guest_cart
    merged = {line.sku: max(current.get(line.sku, 0), line.quantity) for line in order.lines}
    cart = await _set_lines(visit, cart, merged, skip_refused=True)
    if cart is not None and not merged.items() <= _quantities_by_sku(cart).items():
        visit.warn(_ITEMS_UNAVAILABLE)
    return "/cart"


async def update(visit: Visit) -> str | None:
    """Save the whole cart form regardless of which button was pressed, so that no input is lost."""
    cart = await read_user_cart(visit)
    is_checkout = visit.text("then") == "checkout"
    current = _quantities_by_sku(cart) if cart is not None else dict(visit.memory.guest_cart)
    changed_skus = {line.sku for line in cart.lines if line.problem is LineProblem.PRODUCT_CHANGED} if cart else set()
    requested = _requested_quantities(visit, current)
    accepted_skus = set() if visit.text("then") or visit.text("remove") else changed_skus
    removed = {sku: 0 for sku, quantity in requested.items() if not quantity}
    updated = {
        sku: count for sku, count in requested.items() if count and (count != current[sku] or sku in accepted_skus)
    }
    if visit.memory.checkout_pass is not None:
        visit.memory.checkout_pass.record_removal(current, current.keys() - removed)
    for quantities in filter(None, (removed, updated)):  # removals must apply even if another change is rejected
        cart = await _set_lines(visit, cart, quantities)
    if visit.text("country") in COUNTRIES and visit.text("country") != visit.text("quoted_country"):
        visit.memory.country = visit.text("country")
    if Edits(visit.form).is_edited("coupon"):
        await apply_coupon(visit)
    if is_checkout:
        return checkout_url(visit, cart)
    visit.flash(N_("Your cart has been updated."))
    return None


def _requested_quantities(visit: Visit, current: dict[str, int]) -> dict[str, int]:
    """Apply the quantities that the visitor has edited. The others may have changed in another tab, and stay."""
    edits = Edits(visit.form)
    requested = dict(current)
    for sku, quantity in current.items():
        if sku == visit.text("remove"):
            requested[sku] = 0
        elif edits.is_edited(f"pieces:{sku}"):
            requested[sku] = visit.number(f"pieces:{sku}", quantity)
    return requested


async def _set_lines(
    visit: Visit, cart: CartBody | None, quantities: dict[str, int], *, skip_refused: bool = False
) -> CartBody | None:
    """Set quantities by SKU, where 0 removes the line. Return the user's cart, or None for a guest."""
    if min(quantities.values()) < 0:
        raise Refusal("no_quantity")
    if max(quantities.values()) > QUANTITY_MAX:
        raise Refusal("too_many_pieces")
    if visit.user is None:
        lines = {sku: count for sku, count in (visit.memory.guest_cart | quantities).items() if count}
        if len(lines) > SHORT_ORDER_LINES_MAX or not cart_fits(lines):
            raise Refusal("too_many_lines", 409)
        visit.memory.guest_cart, visit.memory.cart_units = lines, sum(lines.values())
        return None
    if cart is None:
        key = visit.header_value("key") if "key" in visit.form else visit.new_key()
        cart = (await visit.orders.send("POST", "/v1/carts", headers={"Idempotency-Key": key})).decoded(CartBody)
    body = {"lines": _as_lines(quantities), "skip_refused": skip_refused}
    cart = (await visit.orders.send("PATCH", f"/v1/carts/{cart.id}", body, is_repeatable=True)).decoded(CartBody)
    _remember_cart(visit, cart)
    if superseded := superseded_skus(cart, quantities):
        return await _remove_superseded(visit, cart, superseded)
    return cart


async def _remove_superseded(visit: Visit, cart: CartBody | QuoteBody, skus: list[str]) -> CartBody | None:
    """Remove earlier choices, because an order can contain only one variant of a limited release."""
    if visit.memory.checkout_pass is not None:
        current = _quantities_by_sku(cart)
        visit.memory.checkout_pass.record_removal(current, current.keys() - skus)
    visit.flash(_VARIANT_REPLACED)
    return await _set_lines(visit, cart if isinstance(cart, CartBody) else None, dict.fromkeys(skus, 0))


async def _newest_cart(visit: Visit, terms: dict[str, str]) -> CartBody | None:
    """Return the user's newest cart if it is active, or None.

    Cancelling an order reactivates its cart, but customers do not expect those items to reappear. The checkout
    therefore starts a new cart, and older ones are ignored.
    """
    cart = await visit.orders.find("/v1/carts/newest", CartBody, **terms)
    return cart if cart is not None and cart.state is CartState.ACTIVE else None


async def _quote_guest_cart(visit: Visit, **terms: str) -> QuoteBody | None:
    lines = _as_lines(visit.memory.guest_cart)
    units = sum(visit.memory.guest_cart.values())
    if visit.user is None and units < visit.memory.cart_units:  # the browser dropped some of the cart cookies
        visit.warn(_ITEMS_UNAVAILABLE)
        visit.memory.cart_units = units
    if not lines:
        return None
    body = {"lines": lines, **{name: value for name, value in terms.items() if value}}
    quote = (await visit.orders.send("POST", "/v1/quote", body, is_repeatable=True)).decoded(QuoteBody)
    if visit.user is None and (superseded := superseded_skus(quote, visit.memory.guest_cart)):
        await _remove_superseded(visit, quote, superseded)
        return await _quote_guest_cart(visit, **terms)
    return quote


def _as_lines(quantities: dict[str, int]) -> list[LineItem]:
    return [LineItem(sku, quantity) for sku, quantity in quantities.items()]


def _quantities_by_sku(cart: CartBody | QuoteBody | None) -> dict[str, int]:
    return {line.sku: line.quantity for line in cart.lines} if cart is not None else {}


def _remember_cart(visit: Visit, cart: CartBody | None) -> None:
    quantities = _quantities_by_sku(cart)
    visit.memory.cart_copy = dict(islice(quantities.items(), SHORT_ORDER_LINES_MAX))  # a guest cart holds no more
    visit.memory.cart_units = sum(quantities.values())


PAGES: Final = [Page("/cart", show_cart, actions={"update": update}, stage=Stage.CART)]
