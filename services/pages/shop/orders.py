"""The checkout, and the page of a customer's order.

A worker sends a payment to the provider, so its result comes a moment after the form. The pages wait for this moment.
So the customer goes straight to the bank or to the paid order, also without JavaScript. If the result takes longer, the
order's page says what it waits for.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from typing import Final

import msgspec
from aiohttp import web

from services.contracts.addresses import PostalAddress
from services.contracts.catalogue import ProductBody
from services.contracts.orders import OrderBody, PaymentBody
from services.contracts.states import PaymentState
from services.contracts.users import AccountBody, AddressBody
from services.pages.backend import Refusal
from services.pages.order_view import (
    cancel_order,
    change_address,
    order_changes,
    order_path,
    read_order,
    request_return,
)
from services.pages.rendering import View
from services.pages.routing import Page, Who, redirect
from services.pages.shop.cart import read_cart
from services.pages.visit import ADDRESS_FIELDS, Visit
from services.pages.wording import N_
from services.shared.web import paging

ID: Final = "{id:[0-9]+}"
_RESULT_WITHIN_S: Final = 4  # a provider usually answers within two seconds
_PICTURES_MAX: Final = 10  # each needs a request. Further lines of an order have no picture
# The test cards of the sandbox provider. With a real provider, its own form gives the token (docs/pages.md).
CARDS: Final = (
    ("tok_ok", "4242", N_("Pays at once")),
    ("tok_requires_action", "3220", N_("The bank asks you to confirm (3-D Secure)")),
    ("tok_declined", "0002", N_("The bank declines it")),
)


async def saved_addresses(visit: Visit) -> list[AddressBody]:
    """Return all addresses of the user's account. Raises `Refusal`."""
    return (await visit.users.get("/v1/users/me/addresses", paging.Page[AddressBody], limit=100)).data


async def show_checkout(visit: Visit) -> View | web.Response:
    """Show the cart with the form for its order. If the user service is away, the customer types the address."""
    cart, addresses, account = await asyncio.gather(
        read_cart(visit),
        visit.optional(visit.users, saved_addresses(visit)),
        visit.optional(visit.users, visit.users.get("/v1/users/me", AccountBody)),
    )
    if cart is None or not cart.can_be_ordered:
        return View("shop/cart.html", cart=cart) if visit.refusal is not None else redirect("/cart")
    name = account.name if account is not None else ""
    return View(
        "shop/checkout.html", cart=cart, addresses=addresses or [], as_choice=_as_choice, name=name, cards=CARDS
    )


def _as_choice(address: PostalAddress) -> str:
    """Return a saved address as the value of its choice. The form has all of it, so an order needs no user service."""
    return msgspec.json.encode({name: getattr(address, name) for name in ADDRESS_FIELDS}).decode()


async def place_order(visit: Visit) -> str:
    """Order the cart as the customer saw it, and pay."""
    is_new_address = visit.text("address") in ("", "new")
    try:
        ship_to = visit.address() if is_new_address else msgspec.json.decode(visit.text("address"), type=dict[str, str])
    except msgspec.DecodeError:
        raise Refusal("malformed_request", 400) from None
    body: dict[str, object] = {
        "cart_id": visit.number("cart_id"),
        "cart_version": visit.number("cart_version"),
        "expected_total": visit.number("total"),
        "expected_currency": visit.text("currency"),
        "ship_to": ship_to,
    }
    if visit.text("card"):
        body["payment"] = _payment(visit, "{order_id}")
    reply = await visit.command("/v1/orders", body)
    order = reply.decoded(OrderBody)
    visit.memory.cart_pieces = 0
    with suppress(Refusal):  # the order matters more. At worst, its goods are in the cart again after a cancellation
        await visit.command("/v1/carts")
    visit.say(N_("Thank you. Your order is placed."))
    if is_new_address and visit.text("save") and "Idempotent-Replayed" not in reply.headers:
        saved = None
        with suppress(Refusal):
            saved = await visit.optional(visit.users, visit.users.send("POST", "/v1/users/me/addresses", ship_to))
        if saved is None:
            visit.say(N_("Your order is placed, but the address could not be saved in your account."))
    if order.total and "payment" in body:
        return await _after_paying(visit, order.id, 1)
    if order.total:
        visit.say(N_("Your order is placed, but it is not paid yet."))
    return f"/orders/{order.id}"


async def pay(visit: Visit) -> str:
    reply = await visit.command(order_path(visit, "/payments"), _payment(visit, visit.part("id")))
    payment = reply.decoded(PaymentBody)
    return await _after_paying(visit, payment.order_id, payment.attempt)


def _payment(visit: Visit, order_id: str) -> dict[str, str]:
    return {"token": visit.text("card"), "return_url": f"{visit.origin}/orders/{order_id}/from-bank"}


async def _after_paying(visit: Visit, order_id: int, attempt: int) -> str:
    """Return the address of the next page of a customer who has begun a payment."""
    state = await _result(visit, order_id, attempt)
    if state is PaymentState.FAILED:
        visit.memory.notice = ""  # the order's page says what has happened
    return f"/orders/{order_id}{'/to-bank' if state is PaymentState.REQUIRES_ACTION else ''}"


async def _result(visit: Visit, order_id: int, attempt: int, *, was_at_bank: bool = False) -> PaymentState | None:
    """Return the state of a payment when it has a result, or after a few seconds. For a customer who comes from the
    bank, also wait while it is `requires_action`. Return None if the service does not tell."""
    path, wait = f"/v1/orders/{order_id}/payments/{attempt}", {"wait": _RESULT_WITHIN_S}
    with suppress(Refusal):  # the payment goes on without us, and the order's page shows it
        reply = await visit.orders.send("GET", path, parameters=wait)
        if was_at_bank and reply.decoded(PaymentBody).state is PaymentState.REQUIRES_ACTION:
            changed = await visit.orders.send(
                "GET", path, parameters=wait, headers={"If-None-Match": reply.headers["ETag"]}
            )
            reply = changed if changed.body else reply
        return reply.decoded(PaymentBody).state
    return None


async def _newest_payment(visit: Visit) -> PaymentBody | None:
    payments = await visit.orders.get(order_path(visit, "/payments"), list[PaymentBody])
    return payments[-1] if payments else None


async def go_to_bank(visit: Visit) -> web.Response:
    """Send the customer to the bank's page. A form may only lead to our own site, so this is not a redirect."""
    payment = await _newest_payment(visit)
    address = payment.action_url if payment is not None and payment.state is PaymentState.REQUIRES_ACTION else None
    if not re.fullmatch(r"https?://[!-~]+", address or ""):
        return redirect(f"/orders/{visit.part('id')}")
    visit.memory.notice = ""
    response = View("shop/to_bank.html", address=address).response(visit)
    response.headers["Refresh"] = f"0; url={address}"
    return response


async def come_from_bank(visit: Visit) -> web.Response:
    """Have the provider asked for the result now. Anybody may cause that: it changes nothing else."""
    payment = await _newest_payment(visit)
    if payment is not None:
        path = order_path(visit, f"/payments/{payment.attempt}/complete")
        if payment.state is PaymentState.REQUIRES_ACTION:
            await visit.orders.send("POST", path, headers={"Idempotency-Key": visit.new_key()})
        if await _result(visit, payment.order_id, payment.attempt, was_at_bank=True) is PaymentState.CAPTURED:
            visit.say(N_("Thank you. Your order is paid."))
    return redirect(f"/orders/{visit.part('id')}")


async def show_order(visit: Visit) -> View:
    view = await read_order(visit)
    paths = (f"/v1/products/{line.sku}" for line in view.order.lines[:_PICTURES_MAX])
    found = await asyncio.gather(*(visit.orders.find(path, ProductBody) for path in paths))
    products = {product.sku: product for product in found if product is not None}
    return View("shop/order.html", view=view, products=products, cards=CARDS)


_ORDER_ACTIONS: Final = {"pay": pay, "cancel": cancel_order, "address": change_address, "return": request_return}
PAGES: Final = [
    Page("/checkout", show_checkout, Who.SIGNED_IN, {"order": place_order}),
    Page(f"/orders/{ID}", show_order, Who.SIGNED_IN, _ORDER_ACTIONS, order_changes),
    Page(f"/orders/{ID}/to-bank", go_to_bank, Who.SIGNED_IN),
    Page(f"/orders/{ID}/from-bank", come_from_bank, Who.SIGNED_IN),
]
