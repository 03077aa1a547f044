"""The page where an admin reviews the shop after a restore from backup."""

from __future__ import annotations

from typing import Final

from aiohttp import web

from services.contracts.orders import OrderListBody
from services.contracts.shop import RestoreBody, UnknownPaymentBody
from services.pages.presentation.order_conflicts import GuardedAction, with_seen_tags
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.staff.packing import parse_tracking
from services.pages.visitor.visit import Visit
from services.shared.api import paging

_PAGE_SIZE: Final = 50
_REFRESH_INTERVAL_S: Final = 3


async def show_restore(visit: Visit) -> View | web.Response:
    get = visit.orders.get
    orders = None
    restore = await get("/v1/restore", RestoreBody)
    if restore.orders_checked is not None and visit.refusal is None:
        response = View("staff/restore_progress.html", restore=restore).response(visit)
        response.headers["Refresh"] = str(_REFRESH_INTERVAL_S)
        return response
    payments = await get(
        "/v1/unknown-payments", paging.Page[UnknownPaymentBody], limit=_PAGE_SIZE,
        starting_after=visit.parameter("payments_after"),
    )  # fmt: skip
    if restore.orders is not None:
        orders = await get(
            "/v1/staff-orders", OrderListBody, state="confirmed", placed_to=restore.orders.until, limit=_PAGE_SIZE,
            starting_after=visit.parameter("starting_after"),
        )  # fmt: skip
        orders = with_seen_tags(orders)
    return View("staff/restore.html", restore=restore, payments=payments, orders=orders)


async def record_parcel(visit: Visit) -> None:
    await visit.command(f"/v1/orders/{visit.number('order')}/shipments", {"has_left": True, **parse_tracking(visit)})
    visit.flash(N_("Marked as shipped."))


async def confirm(visit: Visit) -> str:
    reply = await visit.command("/v1/restore/confirm", {"noticed_at": visit.text("noticed_at")})
    if reply.decoded(RestoreBody).is_open:
        return "/staff/restore?confirmed=1"
    visit.flash(N_("Shipping has resumed."))
    return "/staff/packing"


PAGES: Final = [
    Page("/staff/restore", show_restore, Access.STAFF, {"has-left": GuardedAction(record_parcel), "confirm": confirm})
]
