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
from services.pages.serving.routing import Access, Page
from services.pages.visitor.backend import Refusal, invalid_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.http.admission import Stage
from services.shared.store.ids import order_number, parse_order_number

_FIELDS: Final = ("order", "name", "email", "items")


async def show_form(visit: Visit, **context: Any) -> View:
    """Show the withdrawal page. Later steps pass `summary` or `receipt` in `context`."""
    if not visit.shop.is_in_eu:
        raise Refusal("not_found", 404)
    view = await read_order(visit) if "id" in visit.request.match_info else None
    known_orders = {order_id: order_number(int(order_id)) for order_id in visit.memory.order_tokens}
    context = {"summary": None, "receipt": None, **context}
    return View("shop/withdraw.html", view=view, known_orders=known_orders, **context)


def _form_values(visit: Visit) -> dict[str, str]:
    return {name: visit.text(name) for name in _FIELDS if visit.text(name)}


def _selected_lines(visit: Visit, view: OrderView) -> list[dict[str, Any]] | None:
    """Return the lines selected in the form, or None for the whole order. Raises `Refusal`."""
    if not any(name.startswith("pieces:") for name in visit.form):
        return None
    lines = visit.quantities()
    return None if lines == [{"sku": line.sku, "quantity": line.quantity} for line in view.withdrawable] else lines


async def review(visit: Visit) -> web.Response:
    for name in ("name", "order", "email"):
        if not visit.text(name):
            raise invalid_field(name, "missing")
    if email_or_none(visit.text("email")) is None:
        raise invalid_field("email", "invalid_value")
    is_order_number = parse_order_number(visit.text("order")) is not None
    return (await show_form(visit, summary=_form_values(visit), is_number=is_order_number)).response(visit, 200)


async def submit(visit: Visit) -> web.Response:
    if visit.text("then"):
        return (await show_form(visit)).response(visit, 200)
    receipt = (await visit.command("/v1/withdrawals", _form_values(visit))).decoded(WithdrawalReceipt)
    return (await show_form(visit, summary=_form_values(visit), receipt=receipt)).response(visit, 200)


async def review_for_order(visit: Visit) -> web.Response:
    if not visit.text("name"):
        raise invalid_field("name", "missing")
    lines = _selected_lines(visit, await read_order(visit))
    return (await show_form(visit, summary={"name": visit.text("name")}, lines=lines)).response(visit, 200)


async def submit_for_order(visit: Visit) -> str | web.Response:
    if visit.text("then"):
        return (await show_form(visit)).response(visit, 200)
    lines = None if visit.text("whole") else visit.quantities()
    await visit.command(order_path(visit, "/withdrawals"), {"name": visit.text("name"), "lines": lines})
    visit.flash(N_("We have received your withdrawal."))
    return f"/orders/{visit.path_param('id')}"


async def apply_withdrawal(visit: Visit) -> None:
    lines = _selected_lines(visit, await read_order(visit))
    await visit.command(order_path(visit, f"/withdrawals/{visit.number('number')}/apply"), {"lines": lines})
    visit.flash(N_("Withdrawal confirmed."))


async def close_withdrawal(visit: Visit) -> None:
    body = {"note": visit.text("note") or None}
    await visit.command(order_path(visit, f"/withdrawals/{visit.number('number')}/close"), body)
    visit.flash(N_("Withdrawal closed."))


async def show_unmatched(visit: Visit) -> View:
    after = visit.parameter("starting_after")
    page = await visit.orders.get("/v1/withdrawals", paging.Page[UnmatchedWithdrawalBody], starting_after=after)
    return View("staff/withdrawals.html", page=page)


async def mark_handled(visit: Visit) -> None:
    await visit.command(f"/v1/withdrawals/{visit.number('withdrawal')}/attended")


ORDER_ACTIONS: Final = {"apply-withdrawal": apply_withdrawal, "close-withdrawal": close_withdrawal}
_BUYER_ACTIONS: Final = {"review": review_for_order, "declare": submit_for_order}
PAGES: Final = [
    Page("/withdraw", show_form, actions={"review": review, "declare": submit}),
    Page("/orders/{id:[0-9]+}/withdraw", show_form, Access.BUYER, _BUYER_ACTIONS, stage=Stage.CONFIRMATION),
    Page("/staff/withdrawals", show_unmatched, Access.STAFF, {"attend": mark_handled}),
]
