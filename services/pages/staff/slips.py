"""Packing slips: one for each parcel, which staff can print before it ships and again afterwards."""

from __future__ import annotations

import asyncio
from typing import Final

from aiohttp import web
from markupsafe import Markup
from msgspec.structs import replace

from services.contracts.orders import SLIPS_MAX, LineItem, PackingSlipBody, ShipmentBody
from services.contracts.states import ShipmentState
from services.pages.serving.rendering import View
from services.pages.serving.routing import is_deliberate
from services.pages.visitor.backend import Refusal, invalid_field
from services.pages.visitor.localization import Reader
from services.pages.visitor.visit import Visit

_FAILED_STATES: Final = (ShipmentState.LOST, ShipmentState.RETURNED_TO_SENDER)


def selected_orders(visit: Visit) -> str:
    """Return the URL's order ids as the API expects them, with one too many if they exceed its limit."""
    return ",".join(visit.request.query.getall("order", [])[: SLIPS_MAX + 1])


async def show_slips(visit: Visit) -> View:
    if not is_deliberate(visit):  # fetching the slips records the handover
        return View("staff/open_slips.html", url=str(visit.request.rel_url))
    shipment = visit.parameter("shipment")
    if shipment and not shipment.isdecimal():
        raise Refusal("invalid_parameter", 400)
    try:
        slips = await _read_slips(visit, selected_orders(visit), shipment)
    except Refusal as refusal:
        if refusal.code != "invalid_parameter":
            raise
        return await _slips_view(visit, [])  # the page explains how many orders can be selected
    return await _slips_view(visit, slips, int(shipment or 0))


async def print_parcel_slip(visit: Visit) -> web.Response:
    """Show the slip for the quantities in an order's shipping form, without shipping them. Raises `Refusal`."""
    lines = tuple(LineItem(line["sku"], line["quantity"]) for line in visit.quantities())
    for line in lines:
        if line.quantity < 0:
            raise invalid_field(f"pieces:{line.sku}", "invalid_number")
    slips = await _read_slips(visit, visit.path_param("id"))
    shippable = {line.sku: line.quantity for slip in slips if not slip.is_shipped for line in slip.lines}
    if any(line.quantity > shippable.get(line.sku, 0) for line in lines):
        raise Refusal("order_changed", 412)
    visit.is_form_shown = True  # in the tab that opened this one
    return (await _slips_view(visit, [replace(slip, lines=lines) for slip in slips])).response(visit)


async def _read_slips(visit: Visit, order_ids: str, shipment: str = "") -> list[PackingSlipBody]:
    return await visit.orders.get("/v1/packing-slips", list[PackingSlipBody], orders=order_ids, shipment=shipment)


async def _slips_view(visit: Visit, slips: list[PackingSlipBody], shipment_number: int = 0) -> View:
    printable = {slip.order.id: slip for slip in slips if slip.lines}
    sheets = await asyncio.gather(*(_render_slip(visit, slip, shipment_number) for slip in printable.values()))
    return View("staff/slips.html", slips=slips, sheets=dict(zip(printable, sheets, strict=True)), most=SLIPS_MAX)


async def _render_slip(visit: Visit, slip: PackingSlipBody, shipment_number: int) -> Markup:
    """Render a slip in the customer's language, falling back to the shop's. Shipment 0 is the next or the latest."""
    order = slip.order
    packed = {line.sku: line.quantity for line in slip.lines}
    is_partial = any(packed.get(line.sku, 0) < line.quantity - line.cancelled for line in order.lines)
    earlier: list[ShipmentBody] = []
    parcel = None
    if is_partial or slip.is_shipped:
        earlier = await visit.orders.get(f"/v1/orders/{order.id}/shipments", list[ShipmentBody])
    if slip.is_shipped:
        *earlier, parcel = earlier[: shipment_number or None]
    view = View(
        "packing_slip.html",
        slip=slip,
        order=order,
        packed=packed,
        is_partial=is_partial and not slip.is_replacement,
        number=len(earlier) + 1,
        is_follow_up=_follows_cash_parcel(parcel, earlier),
        is_journey_over=parcel is not None and parcel.state is not ShipmentState.SHIPPED,
    )
    language = (slip.language or "").replace("_", "-")
    return view.fragment(visit, Reader(language, "", visit.site.zone, visit.site.overlay))


def _follows_cash_parcel(parcel: ShipmentBody | None, earlier: list[ShipmentBody]) -> bool:
    """Return whether an earlier parcel was to collect the cash when `parcel` left. None is the next parcel.

    The first parcel collects the whole amount. If it is lost or comes back, the next one to leave does.
    """
    return any(
        other.state not in _FAILED_STATES or (parcel is not None and other.updated_at > parcel.created_at)
        for other in earlier
        if other.lines
    )
