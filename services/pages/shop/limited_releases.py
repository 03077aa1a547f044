"""What the cart and the checkout need to know about limited releases. `waitlist.py` takes the places."""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from typing import Final

from services.contracts.carts import CartBody, CartLineBody, LineProblem, QuoteBody
from services.contracts.limited_releases import PLACES_PATH, PlaceBody, PlaceStatus
from services.pages.presentation.wording import N_, REFUSALS
from services.pages.visitor.visit import Visit

WAITLIST_PATH: Final = "/checkout/place"


def limited_lines(cart: CartBody | QuoteBody | None) -> list[CartLineBody]:
    return [line for line in cart.lines if line.is_limited_release] if cart is not None else []


def superseded_skus(cart: CartBody | QuoteBody, chosen_skus: Iterable[str]) -> list[str]:
    """Return the cart's other variants of the limited releases in `chosen_skus`, where the last choice wins.

    A sold-out choice replaces nothing, because the customer may have a place for the earlier one.
    """
    lines = {line.sku: line for line in limited_lines(cart) if line.product_id}
    choices = {lines[sku].product_id: lines[sku] for sku in chosen_skus if sku in lines}
    winners = {product_id: line.sku for product_id, line in choices.items() if line.available != 0}
    return [sku for sku, line in lines.items() if winners.get(line.product_id, sku) != sku]


def place_token(visit: Visit) -> str:
    """Return the CSRF token of `WAITLIST_PATH`. It is not the forms' token, because URLs are logged."""
    return hmac.digest(visit.memory.form_token.encode(), b"place", "sha256").hex()[:24]


def checkout_url(visit: Visit, cart: CartBody | QuoteBody | None) -> str:
    """Return the URL that starts the checkout. It may take a place, so redirect to it only after a CSRF check."""
    return f"{WAITLIST_PATH}?token={place_token(visit)}" if limited_lines(cart) else "/checkout"


async def read_held_place(visit: Visit, cart: CartBody | QuoteBody) -> PlaceBody | None:
    """Return the place that sets aside all limited units in the cart, or None. Raises `Refusal`."""
    lines = limited_lines(cart)
    if visit.user is None or len(lines) != 1:
        return None
    place = await visit.orders.find(f"{PLACES_PATH}/{lines[0].product_id}", PlaceBody)
    if place is None or place.status is not PlaceStatus.HELD:
        return None
    return place if place.sku == lines[0].sku and place.quantity >= lines[0].quantity else None


async def is_waiting_for_stock(visit: Visit, cart: CartBody | QuoteBody | None) -> bool:
    """Return whether the cart's limited item is short of stock and the visitor is on its waitlist. Raises `Refusal`."""
    lines = limited_lines(cart)
    if visit.user is None or len(lines) != 1 or lines[0].problem is not LineProblem.INSUFFICIENT_STOCK:
        return False
    place = await visit.orders.find(f"{PLACES_PATH}/{lines[0].product_id}", PlaceBody)
    return place is not None and place.sku == lines[0].sku and place.status is PlaceStatus.WAITING


def url_without_place(visit: Visit) -> str:
    """Tell a visitor why they cannot fill in the checkout yet, and return where to continue."""
    if visit.user is None:
        visit.flash(REFUSALS["release_needs_account"])
        return "/sign-in?next=/cart"
    visit.flash(N_("The limited item in your cart is not reserved. Go to checkout to reserve it."))
    return "/cart"
