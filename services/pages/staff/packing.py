"""The packing table: the orders to ship, the oldest first, and their packing slips."""

from __future__ import annotations

from typing import Final

from services.contracts.orders import SLIPS_MAX, OrderListBody, PackingSlipBody
from services.contracts.shop import RestoreBody
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.pages.wording import N_

_ORDERS_SHOWN: Final = 25


async def show_packing(visit: Visit) -> View:
    after = visit.parameter("starting_after")
    page = await visit.orders.get(
        "/v1/staff-orders", OrderListBody, waits_for="shipment", oldest_first="true", limit=_ORDERS_SHOWN,
        starting_after=after,
    )  # fmt: skip
    return View("staff/packing.html", page=page, restore=await visit.orders.get("/v1/restore", RestoreBody))


def tracking_of(visit: Visit) -> dict[str, str | None]:
    """Return the carrier and the tracking number in the form."""
    return {name: visit.text(name) or None for name in ("carrier", "tracking")}


async def ship_all(visit: Visit) -> None:
    await visit.command(f"/v1/orders/{visit.number('order')}/shipments", tracking_of(visit))
    visit.say(N_("The parcel is shipped."))


async def show_slips(visit: Visit) -> View:
    ids = ",".join(visit.request.query.getall("order", [])[: SLIPS_MAX + 1])
    try:
        slips = await visit.orders.get("/v1/packing-slips", list[PackingSlipBody], orders=ids)
    except Refusal as refusal:
        if refusal.code != "invalid_parameter":
            raise
        slips = []  # the page says how many orders to choose
    units = {slip.order.id: {line.sku: line.quantity for line in slip.lines} for slip in slips}
    return View("staff/slips.html", slips=slips, units=units, most=SLIPS_MAX)


PAGES: Final = [
    Page("/staff/packing", show_packing, Who.STAFF, {"ship": ship_all}),
    Page("/staff/packing/slips", show_slips, Who.STAFF),
]
