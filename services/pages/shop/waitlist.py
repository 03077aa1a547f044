"""The step between the cart and the checkout of a limited release, which takes a place or waits for one.

It is a GET with a CSRF token in its URL, so that the waiting page can return to it without JavaScript.
"""

from __future__ import annotations

import hmac
from typing import Final
from urllib.parse import urlencode

from aiohttp import web
from msgspec.structs import replace

from services.contracts.carts import CartLineBody, LineProblem
from services.contracts.limited_releases import PLACE_POLL_S, PLACES_PATH, PlaceBody, PlaceStatus
from services.contracts.orders import LineItem
from services.pages.serving.queue_page import QUEUE_PAGE, QueueView, QueueViewState
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, redirect
from services.pages.shop.cart import read_cart, show_cart
from services.pages.shop.limited_releases import WAITLIST_PATH, limited_lines, place_token
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.http.admission import Stage

_CART_REFUSALS: Final = (
    "release_not_started",
    "release_needs_verified_email",
    "release_limit",
    "release_other_account",
    "insufficient_stock",
)


async def start_checkout(visit: Visit) -> View | web.Response:
    is_own_url = hmac.compare_digest(visit.parameter("token").encode(errors="replace"), place_token(visit).encode())
    checkout_pass = visit.memory.checkout_pass
    was_priced = checkout_pass is not None and checkout_pass.is_priced
    cart = await read_cart(visit) if is_own_url and visit.user is not None else None
    lines = limited_lines(cart)
    # Someone who waits keeps their place when the stock runs out, because unpaid orders may return it.
    if cart is None or not lines or lines[0].problem not in (None, LineProblem.INSUFFICIENT_STOCK):
        return redirect("/checkout")
    if len(lines) > 1:
        return await _reject(visit, Refusal("too_many_releases"))
    if checkout_pass is not None:
        is_just_admitted = checkout_pass.is_priced and not was_priced  # for this cart, even if some of it is sold out
        if not (is_just_admitted or checkout_pass.is_for_only(*(line.sku for line in cart.lines))):
            # A pass for other goods must not overtake the queue. It would not admit the order either, so queue now.
            visit.memory.checkout_pass = None
            return redirect(visit.link())
    line = lines[0]
    try:
        place = await _take_place(visit, line)
    except Refusal as refusal:
        if refusal.code == "release_full":
            return _queue_response(visit, line, None)
        if refusal.code == "not_found":  # staff have just turned the switch off
            return redirect("/cart")
        if refusal.code not in _CART_REFUSALS:
            raise
        return await _reject(visit, refusal)
    if checkout_pass is not None:
        checkout_pass.record_place(cart)
    if place.status is PlaceStatus.WAITING:
        return _queue_response(visit, line, place)
    if place.quantity < line.quantity:
        return await _reject(visit, Refusal("place_too_small", 409))
    return redirect("/checkout")


async def _take_place(visit: Visit, line: CartLineBody) -> PlaceBody:
    body = LineItem(line.sku, line.quantity)
    try:
        reply = await visit.orders.send("POST", PLACES_PATH, body, is_repeatable=True)
    except Refusal as refusal:
        # The email may have been verified on another device since the access token was issued.
        if refusal.code != "release_needs_verified_email" or not await visit.renew(is_optional=True):
            raise
        reply = await visit.orders.send("POST", PLACES_PATH, body, is_repeatable=True)
    return reply.decoded(PlaceBody)


async def _reject(visit: Visit, refusal: Refusal) -> View:
    visit.refusal = refusal
    return await show_cart(visit)


def _queue_response(visit: Visit, line: CartLineBody, place: PlaceBody | None) -> web.Response:
    """Return the waiting page, or that of a closed queue if `place` is None."""
    product_url = f"/variant?{urlencode({'sku': line.sku})}"
    shown = QueueView(state=QueueViewState.CLOSED, url=product_url, product=product_url, sku=line.sku, is_waitlist=True)
    if place is not None:
        shown = replace(
            shown,
            state=QueueViewState.WAITING,
            url=visit.link(),
            delay=PLACE_POLL_S,
            number=place.number,
            position=place.position,
        )
    return visit.request.app[QUEUE_PAGE].response(visit.reader.language, shown)


PAGES: Final = [Page(WAITLIST_PATH, start_checkout, stage=Stage.CART)]
