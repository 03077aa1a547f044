"""The customer's order page."""

from __future__ import annotations

from typing import Final

from services.contracts.invoices import Invoicing
from services.contracts.states import OrderState
from services.pages.presentation.order_view import (
    cancel_order,
    change_address,
    confirm_order,
    order_changes,
    order_path,
    read_order,
    request_return,
)
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who
from services.pages.shop import withdrawals
from services.pages.shop.cart import refill
from services.pages.shop.paying import come_from_bank, go_to_bank, pay, qr_image, ways_to_pay
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.http.admission import Stage

ID: Final = "{id:[0-9]+}"


async def show_order(visit: Visit) -> View:
    view = await read_order(visit)
    if view.order.id == visit.memory.last_order and view.order.state is not OrderState.PENDING_PAYMENT:
        visit.memory.last_order = 0
    has_ended = view.order.state in (OrderState.COMPLETED, OrderState.CANCELLED, OrderState.EXPIRED)
    may_erase = view.is_of_guest and view.has_documents and has_ended
    invoicing = await visit.orders.find("/v1/invoicing", Invoicing) if may_erase else None
    ways = (
        await ways_to_pay(visit, view.order.total, view.order.currency, as_guest=view.is_of_guest)
        if view.action("pay")
        else []
    )
    return View("shop/order.html", view=view, invoicing=invoicing, ways=ways, qr_image=qr_image(view.payment))


async def erase_contact(visit: Visit) -> None:
    try:
        await visit.command(order_path(visit, "/erase-contact"))
    except Refusal as refusal:
        if refusal.code == "order_state":  # erasure is only offered for closed orders, so a refund must be due
            raise Refusal("refund_owed", refusal.status) from refusal
        raise
    visit.say(N_("Your contact details have been deleted from this order."))


_ORDER_ACTIONS: Final = {
    "erase": erase_contact,
    "pay": pay,
    "confirm": confirm_order,
    "refill": refill,
    "cancel": cancel_order,
    "address": change_address,
    "return": request_return,
    **withdrawals.ORDER_ACTIONS,
}
PAGES: Final = [
    Page(f"/orders/{ID}", show_order, Who.BUYER, _ORDER_ACTIONS, order_changes, stage=Stage.CONFIRMATION),
    Page(f"/orders/{ID}/to-bank", go_to_bank, Who.BUYER, stage=Stage.CONFIRMATION),
    Page(f"/orders/{ID}/from-bank", come_from_bank, Who.BUYER, stage=Stage.CONFIRMATION),
]
