"""The EU right of withdrawal, in three steps: form, confirmation and receipt.

`/withdraw` is public. `/orders/{id}/withdraw` requires the order link or a signed-in customer.
"""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from services.contracts.email_addresses import email_or_none
from services.contracts.withdrawals import UnmatchedWithdrawalBody, WithdrawalReceipt
from services.pages.presentation.order_view import OrderView, order_path, read_order
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who
from services.pages.visitor.backend import Refusal, wrong_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.http.admission import Stage
from services.shared.store.ids import order_number, parse_order_number

_FIELDS: Final = ("order", "name", "email", "items")


async def show_form(visit: Visit, **step: Any) -> View:
    """Show the withdrawal page. Later steps pass `summary` or `receipt` in `context`."""
    if not visit.shop.is_in_eu:
        raise Refusal("not_found", 404)
    view = await read_order(visit) if "id" in visit.request.match_info else None
    known = {order_id: order_number(int(order_id)) for order_id in visit.memory.order_tokens}
    return View("shop/withdraw.html", view=view, known_orders=known, **{"summary": None, "receipt": None, **step})


def _typed(visit: Visit) -> dict[str, str]:
    return {name: visit.text(name) for name in _FIELDS if visit.text(name)}


def _chosen_lines(visit: Visit, view: OrderView) -> list[dict[str, Any]] | None:
    """Return the lines selected in the form, or None for the whole order. Raises `Refusal`."""
    if not any(name.startswith("pieces:") for name in visit.form):
        return None
    lines = visit.quantities()
    return None if lines == [{"sku": one.sku, "quantity": one.quantity} for one in view.withdrawable] else lines


async def review(visit: Visit) -> web.Response:
    for name in ("name", "order", "email"):
        if not visit.text(name):
            raise wrong_field(name, "missing")
    if email_or_none(visit.text("email")) is None:
        raise wrong_field("email", "invalid_value")
    is_number = parse_order_number(visit.text("order")) is not None
    return (await show_form(visit, summary=_typed(visit), is_number=is_number)).response(visit, 200)


async def declare(visit: Visit) -> web.Response:
    if visit.text("then"):
        return (await show_form(visit)).response(visit, 200)
    receipt = (await visit.command("/v1/withdrawals", _typed(visit))).decoded(WithdrawalReceipt)
    return (await show_form(visit, summary=_typed(visit), receipt=receipt)).response(visit, 200)


async def review_for_order(visit: Visit) -> web.Response:
    if not visit.text("name"):
        raise wrong_field("name", "missing")
    lines = _chosen_lines(visit, await read_order(visit))
    return (await show_form(visit, summary={"name": visit.text("name")}, lines=lines)).response(visit, 200)


async def declare_for_order(visit: Visit) -> str | web.Response:
    if visit.text("then"):
        return (await show_form(visit)).response(visit, 200)
    lines = None if visit.text("whole") else visit.quantities()
    await visit.command(order_path(visit, "/withdrawals"), {"name": visit.text("name"), "lines": lines})
    visit.say(N_("We have received your withdrawal."))
    return f"/orders/{visit.part('id')}"


async def apply(visit: Visit) -> None:
    lines = _chosen_lines(visit, await read_order(visit))
    await visit.command(order_path(visit, f"/withdrawals/{visit.number('number')}/apply"), {"lines": lines})
    visit.say(N_("Withdrawal confirmed."))


async def close(visit: Visit) -> None:
    body = {"note": visit.text("note") or None}
    await visit.command(order_path(visit, f"/withdrawals/{visit.number('number')}/close"), body)
    visit.say(N_("Withdrawal closed."))


async def show_unmatched(visit: Visit) -> View:
    after = visit.parameter("starting_after")
    page = await visit.orders.get("/v1/withdrawals", paging.Page[UnmatchedWithdrawalBody], starting_after=after)
    return View("staff/withdrawals.html", page=page)


async def attend(visit: Visit) -> None:
    await visit.command(f"/v1/withdrawals/{visit.number('withdrawal')}/attended")


ORDER_ACTIONS: Final = {"apply-withdrawal": apply, "close-withdrawal": close}
_FOR_ORDER: Final = {"review": review_for_order, "declare": declare_for_order}
PAGES: Final = [
    Page("/withdraw", show_form, actions={"review": review, "declare": declare}),
    Page("/orders/{id:[0-9]+}/withdraw", show_form, Who.BUYER, _FOR_ORDER, stage=Stage.CONFIRMATION),
    Page("/staff/withdrawals", show_unmatched, Who.STAFF, {"attend": attend}),
]
