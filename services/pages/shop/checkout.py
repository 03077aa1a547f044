"""The checkout: a single form with the addresses, the payment method and the totals.

Tax, shipping and address fields depend on the country. To work without JavaScript, the form has buttons that only
redisplay it with the customer's input. It also records the country and coupon it was priced for, and is redisplayed if
either has changed on submission, so customers never pay a total they have not seen.

Its links to the cart and the sign-in page are buttons too, so that the entries can be kept (`checkout_entries.py`).
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec
from aiohttp import web

from services.contracts.addresses import COUNTRIES, PostalAddress, destination_country
from services.contracts.carts import GUEST_CART_HEADER, CartBody, QuoteBody
from services.contracts.orders import NOTE_CHARS_MAX, GuestOrderBody, OrderBody, PaymentStatus
from services.contracts.price_tables import CountriesBody
from services.contracts.states import OrderState
from services.contracts.users import AccountBody, AddressBody
from services.pages.presentation.wording import BILLING, N_, REFUSALS, refusal_text
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, redirect
from services.pages.shop.cart import (
    apply_coupon,
    exceeds,
    has_blocked_cookies,
    read_cart,
    read_countries,
    served_countries,
    show_cart,
)
from services.pages.shop.checkout_entries import keep_entries, kept_entries
from services.pages.shop.limited_releases import checkout_url, limited_lines, read_held_place, url_without_place
from services.pages.shop.paying import (
    PaymentOption,
    order_and_wait,
    payment_options,
    read_store_credit,
    selected_payment,
    unpaid_order,
    url_after_payment,
)
from services.pages.visitor.backend import Refusal, Reply
from services.pages.visitor.visit import ADDRESS_FIELDS, Visit
from services.shared.api import paging
from services.shared.http.admission import Stage

_ALREADY_ORDERED: Final = N_(
    "You have already placed an order from this cart, so we did not place another. Any other items are still in your "
    "cart."
)
_ALREADY_ORDERED_CART_KEPT: Final = N_(
    "You have already placed an order from this cart, so we did not place another. Please look for its confirmation "
    "email before you order these items again."
)
_EXIT_URLS: Final = {"cart": "/cart", "sign-in": "/sign-in?next=/checkout", "register": "/register?next=/checkout"}
_REPRICED_CODES: Final = ("not_quoted", "shipping_not_quoted", "shipping_method_unavailable")


class _UserDetails(NamedTuple):
    """The buyer's data. `addresses` and `account` are None for guests, or if the user service is unavailable."""

    addresses: list[AddressBody] | None
    account: AccountBody | None
    store_credit: dict[str, int]


async def saved_addresses(visit: Visit) -> list[AddressBody]:
    return (await visit.users.get("/v1/users/me/addresses", paging.Page[AddressBody], limit=100)).data


async def _read_user_details(visit: Visit) -> _UserDetails:
    if visit.user is None:
        return _UserDetails(None, None, {})
    addresses, account, store_credit = await asyncio.gather(
        visit.optional(visit.users, saved_addresses(visit)),
        visit.optional(visit.users, visit.users.get("/v1/users/me", AccountBody)),
        read_store_credit(visit),
    )
    if addresses:  # an address saved before 3.2.0 may not have its destination's code
        addresses = [msgspec.structs.replace(address, country=destination_country(address)) for address in addresses]
    return _UserDetails(addresses, account, store_credit)


async def _read_cart_and_details(
    visit: Visit, countries: CountriesBody, shipping_method: str
) -> tuple[CartBody | QuoteBody | None, _UserDetails]:
    """Read both concurrently, unless the saved addresses must first supply the country to price the cart for."""
    # With `gather`, `read_cart` could outlive a revoked session and copy its cart into the signed-out cookie.
    details = asyncio.create_task(_read_user_details(visit))
    try:
        if not visit.memory.country:
            saved = (await details).addresses or ()
            candidates = (
                address.country for address in saved if not countries.served or address.country in countries.served
            )
            visit.memory.country = next(candidates, "")
        return await read_cart(visit, shipping_method), await details
    finally:
        details.cancel()


async def show_checkout(visit: Visit) -> View | web.Response:
    """Show the checkout form. If the user service is unavailable, the address must be entered manually."""
    if has_blocked_cookies(visit):
        return await show_cart(visit)
    countries = await read_countries(visit)
    guest_cart = visit.memory.guest_cart if visit.user is not None else {}
    entries = {} if visit.form else kept_entries(visit)
    shipping_method = (entries or visit.form).get("shipping_method", "")
    cart, (saved, account, store_credit) = await _read_cart_and_details(visit, countries, shipping_method)
    if guest_cart and exceeds(cart, guest_cart) and not visit.form:  # signing in has added an earlier cart
        return redirect("/cart")
    served = served_countries(cart, countries)
    addresses = [address for address in saved or () if not served or address.country in served]
    unpaid = await unpaid_order(visit)
    if cart is None and unpaid is not None:  # the customer pressed Back on the bank's site
        return redirect(f"/orders/{unpaid.id}")
    # An unsupported country can be corrected here, but problems with lines must be fixed in the cart.
    if cart is None or not (cart.can_be_ordered or cart.problem) or any(line.problem for line in cart.lines):
        return await show_cart(visit) if visit.form else redirect("/cart")
    is_limited = bool(limited_lines(cart))
    place = await read_held_place(visit, cart)
    if is_limited and place is None and not visit.form:
        return redirect(url_without_place(visit))
    country = visit.memory.country or entries.get("country") or countries.home or visit.reader.country
    ways = await payment_options(
        visit,
        cart.total or 0,
        cart.currency or "",
        as_guest=visit.user is None,
        store_credit=store_credit,
        online_only=is_limited,
    )
    if visit.form:
        keep_entries(visit)
    elif entries:
        _restore_entries(visit, entries, country, account)
    if not _is_new_address(visit) and visit.text("address") not in map(_encode_address, addresses):
        _show_as_new_address(visit, _shipping_address(visit))  # it can no longer be offered as a choice
    _report_replaced_methods(visit, cart, countries, ways)
    is_reservation_refused = visit.refusal is not None and visit.refusal.code == "not_reservable"
    return View(
        "shop/checkout.html",
        cart=cart,
        place=place,
        place_url=checkout_url(visit, cart) if is_limited else "",
        country=country,
        served=served,
        addresses=addresses,
        proposed=next((address for address in addresses if address.country == country), None),
        as_choice=_encode_address,
        account=account,
        unpaid=unpaid,
        goods=_cart_fields(visit, cart),
        note_chars_max=NOTE_CHARS_MAX,
        ways=ways,
        can_be_reserved=cart.can_be_reserved and not is_reservation_refused,  # the quote may be a second old
    )


def _restore_entries(visit: Visit, entries: dict[str, str], country: str, account: AccountBody | None) -> None:
    """Fill in the form as the customer left it, except for a coupon or country that they have since set in the cart."""
    visit.form = {"form": "order", "name": account.name if account else "", **entries}
    visit.form["coupon"] = visit.memory.coupon or entries.get("coupon", "")
    if _destination(_shipping_address(visit)) != country:
        visit.form.pop("address", None)
        visit.form["country"] = country


def _report_replaced_methods(
    visit: Visit, cart: CartBody | QuoteBody, countries: CountriesBody, ways: list[PaymentOption]
) -> None:
    """Tell the customer if the form cannot show the shipping or payment method that they selected."""
    if ways and visit.text("way") not in ("", *(way.value for way in ways if way.is_usable)):
        _report_once(visit, "payment_method_unavailable")
    method_id = visit.text("shipping_method")
    if not cart.shipping_options or method_id in ("", *(option.id for option in cart.shipping_options)):
        return
    assert cart.quote is not None
    local_options = countries.shipping_for(cart.currency or "", 0, cart.quote.subtotal)
    was_pickup = any(option.id == method_id and option.method.is_pickup for option in local_options)
    is_only_repriced = visit.refusal is None or visit.refusal.code in _REPRICED_CODES
    if was_pickup and cart.quote.country != countries.main_country and is_only_repriced:
        values = {"country": visit.reader.country_name(countries.main_country)}
        visit.refusal = Refusal("pickup_needs_local_address", 409 if visit.refusal else 200, values=values)
    else:
        _report_once(visit, "shipping_method_unavailable")


def _report_once(visit: Visit, code: str) -> None:
    if visit.refusal is None or visit.refusal.code != code:
        visit.warn(REFUSALS[code])


def _cart_fields(visit: Visit, cart: CartBody | QuoteBody) -> dict[str, object]:
    """Return the hidden fields that identify the displayed cart. A guest cart has no version, so its lines are used."""
    if isinstance(cart, CartBody):
        return {"cart_id": cart.id, "cart_version": cart.version}
    memory = visit.memory
    if not memory.cart_secret:  # the browser must have it before it orders, because that response may be lost
        memory.cart_secret = secrets.token_urlsafe(16)
    return {"cart_number": memory.cart_number, **{f"pieces:{line.sku}": line.quantity for line in cart.lines}}


def _encode_address(address: PostalAddress) -> str:
    """Encode a saved address as a radio button value, so that ordering does not depend on the user service."""
    return msgspec.json.encode({name: getattr(address, name) for name in ADDRESS_FIELDS}).decode()


def _is_new_address(visit: Visit) -> bool:
    return visit.text("address") in ("", "new")


def _shipping_address(visit: Visit) -> dict[str, str]:
    if _is_new_address(visit):
        return visit.address()
    try:
        return msgspec.json.decode(visit.text("address"), type=dict[str, str])
    except msgspec.DecodeError:
        raise Refusal("malformed_request", 400) from None


def _destination(address: dict[str, str]) -> str:
    return destination_country(PostalAddress(**{name: address.get(name, "") for name in ADDRESS_FIELDS}))


def _show_as_new_address(visit: Visit, address: dict[str, str]) -> None:
    visit.form |= {name: address.get(name, "") for name in ADDRESS_FIELDS} | {"address": "new"}


async def submit(visit: Visit) -> str | web.Response:
    """Place the order, or redisplay the form if the country, coupon or shipping method has changed."""
    ship_to = _shipping_address(visit)
    country = _destination(ship_to)
    country_changed = country in COUNTRIES and visit.text("quoted_country") not in ("", country)
    exit_url = _EXIT_URLS.get(visit.text("leave"))
    # The default country of an empty form must not override that of an address saved in the account.
    if country in COUNTRIES and (not exit_url or country_changed or ship_to.get("line1")):
        visit.memory.country = country
    if exit_url:
        keep_entries(visit)
        return exit_url
    is_update = visit.text("then") == "update"
    coupon_changed = visit.text("coupon").upper() != visit.text("quoted_coupon")
    if is_update or coupon_changed:
        await apply_coupon(visit)
    if is_update:
        result = await show_checkout(visit)
        return result.response(visit) if isinstance(result, View) else result
    if country_changed or coupon_changed or not visit.text("total"):
        raise Refusal("not_quoted", 409)
    if visit.text("shipping_method") != visit.text("quoted_shipping"):
        raise Refusal("shipping_not_quoted", 409)
    try:
        return await _place_order(visit, ship_to)
    except Refusal as refusal:
        if refusal.code == "cart_ordered" and visit.memory.cart_secret:  # this visitor may not see the first order
            _retire_guest_cart_id(visit)
            visit.flash(_ALREADY_ORDERED_CART_KEPT)
            return "/cart"
        if refusal.code.startswith("coupon_"):
            raise await _coupon_refusal(visit, refusal) from None
        # A saved address may predate a validation rule. Copy it into the form so that the customer can correct it.
        if any(error.pointer.startswith("/ship_to/") for error in refusal.errors):
            _show_as_new_address(visit, ship_to)
        raise


async def _coupon_refusal(visit: Visit, refusal: Refusal) -> Refusal:
    """Return the error to show for a rejected coupon, which is removed unless another payment method can use it."""
    values = {"reason": visit.reader.text(refusal_text(refusal))}
    if refusal.code == "coupon_needs_online_payment" and await payment_options(
        visit, visit.number("total"), visit.text("currency"), as_guest=visit.user is None, online_only=True
    ):
        return Refusal("coupon_needs_other_method", refusal.status, values=values)
    visit.form["coupon"] = visit.memory.coupon = ""
    return Refusal("removed_coupon", refusal.status, values=values)


async def _place_order(visit: Visit, ship_to: dict[str, str]) -> str:
    """Order the cart as displayed, start the payment, and return the next URL."""
    body: dict[str, object] = {
        "expected_total": visit.number("total"),
        "expected_currency": visit.text("currency"),
        "ship_to": visit.confirmed_address() if _is_new_address(visit) else ship_to,
    }
    name = visit.text("buyer_name") or None
    body["contact"] = {"email": visit.text("email"), "language": visit.reader.language, "name": name}
    if visit.text("note"):
        body["note"] = visit.lines("note")
    if visit.text("has_billing"):
        body["bill_to"] = visit.confirmed_address(BILLING)
    if visit.text("quoted_coupon"):
        body["coupon"] = visit.text("quoted_coupon")
    if visit.text("shipping_method"):
        body["shipping_method"] = visit.text("shipping_method")
    if visit.text("quoted_reserved"):
        body["if_reserved"] = True
    if visit.text("way"):
        body["payment"] = selected_payment(visit, "{order_id}")
    if visit.text("cart_id"):
        cart = {name: visit.number(name) for name in ("cart_id", "cart_version")}
        reply = await order_and_wait(visit, "/v1/orders", body | cart, _guest_cart_headers(visit))
        order = reply.decoded(OrderBody)
        visit.memory.cart_copy = {}
        _retire_guest_cart_id(visit)
        _finish_checkout(visit, order)
    else:
        reply, order = await _order_as_guest(visit, body)
    if (order.authorised or order.captured) and order.payment_status is not PaymentStatus.DUE_ON_DELIVERY:
        visit.memory.paid_order = order.id
    if reply.status == 200:  # the guest's cart already had this order
        visit.flash(_ALREADY_ORDERED)
        return f"/orders/{order.id}"
    visit.flash(N_("Thank you! Your order has been placed."))
    follow_ups = [_start_new_cart(visit)] if visit.text("cart_id") else []
    if _is_new_address(visit) and visit.text("save") and "Idempotent-Replayed" not in reply.headers:
        follow_ups.append(_save_address(visit, ship_to))
    await asyncio.gather(*follow_ups)
    if order.total and order.state is not OrderState.CONFIRMED:
        if "payment" in body:
            return await url_after_payment(visit, order.id, 1, wait_s=0)
        visit.flash(N_("Your order has been placed and is awaiting payment."))
    return f"/orders/{order.id}"


async def _order_as_guest(visit: Visit, body: dict[str, object]) -> tuple[Reply, OrderBody]:
    """Order the form's cart. If it already has an order, the reply has status 200, and that order is returned."""
    number = _form_cart_number(visit)
    headers = _guest_cart_headers(visit)
    reply = await order_and_wait(visit, "/v1/guest-orders", body | {"lines": visit.quantities()}, headers)
    guest_order = reply.decoded(GuestOrderBody)
    visit.store_order_token(guest_order.order.id, guest_order.token)
    is_new_order = reply.status == 201 and "Idempotent-Replayed" not in reply.headers
    if is_new_order or number >= visit.memory.cart_number:  # otherwise, its items have already left the cart
        _finish_checkout(visit, guest_order.order)
        _retire_guest_cart_id(visit)
    return reply, guest_order.order


def _form_cart_number(visit: Visit) -> int:
    return visit.number("cart_number", visit.memory.cart_number)  # a stored cart's form has none


def _guest_cart_headers(visit: Visit) -> dict[str, str]:
    secret = visit.memory.cart_secret
    return {GUEST_CART_HEADER: f"{secret}.{_form_cart_number(visit)}"} if secret else {}


def _retire_guest_cart_id(visit: Visit) -> None:
    if visit.text("cart_id"):  # a stored cart needs no such id
        visit.memory.cart_secret = ""
    else:
        visit.memory.cart_number = max(visit.memory.cart_number, _form_cart_number(visit) + 1)


def _finish_checkout(visit: Visit, order: OrderBody) -> None:
    """Remove what the order has used from the cookies, keeping any items that another tab has added."""
    memory = visit.memory
    memory.guest_cart = dict(Counter(memory.guest_cart) - Counter({line.sku: line.quantity for line in order.lines}))
    memory.cart_units = sum(memory.guest_cart.values())
    memory.coupon = ""
    memory.checkout_entries = ""
    memory.last_order = order.id
    memory.checkout_pass = None


async def _start_new_cart(visit: Visit) -> None:
    with suppress(Refusal):  # best effort; at worst, cancelling the order puts its items back in the cart
        await visit.command("/v1/carts")


async def _save_address(visit: Visit, address: dict[str, str]) -> None:
    reply = None
    with suppress(Refusal):
        reply = await visit.optional(visit.users, visit.users.send("POST", "/v1/users/me/addresses", address))
    if reply is None:
        visit.flash(N_("Your order has been placed, but we could not save the address to your account."))


PAGES: Final = [Page("/checkout", show_checkout, actions={"order": submit}, stage=Stage.ORDER)]
