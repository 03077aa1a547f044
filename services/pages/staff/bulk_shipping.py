"""Ship orders in bulk, from a carrier's file of tracking numbers or a selection in the packing list.

Each order is a separate command, so a bad row does not affect the others and an interrupted import can be repeated.

A file ships an order only if it has one label for it, the order has no shipment yet, and the label cannot be outdated.
Otherwise staff choose, because a file does not reliably show whether a label was cancelled, or belongs to an earlier
parcel.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import Annotated, Final, NamedTuple

from aiohttp import web
from msgspec import Meta

from services.contracts.orders import OrderPageBody, PaymentStatus
from services.pages.presentation.wording import N_, REFUSALS
from services.pages.serving.rendering import View
from services.pages.staff.tracking_file import Label
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.store.ids import order_number

_IMPORT_TIMEOUT_S: Final = 40  # proxies usually wait for 60 s
_INVALID_ROW: Final = N_(
    "The order number or the tracking number is missing or invalid. Check the row, including its quotation marks, and "
    "upload the file again."
)
_SEVERAL_LABELS: Final = N_(
    "The file has several labels for this order. Choose the one that you used. If you sent several parcels, open the "
    "order and ship each with its items."
)
_EARLIER_SHIPMENT: Final = N_("The order already has a shipment. Choose a number only if you sent another parcel.")
_OUTDATED_LABEL: Final = N_(
    "The order changed after it was sent to the warehouse, so this label may have been voided. Choose it only if you "
    "sent the parcel with it."
)
_FULLY_SHIPPED: Final = N_("Nothing is left to ship. To correct a number, open the order and choose “Edit tracking”.")
_INTERRUPTED: Final = N_("Interrupted. Submit the same orders again; none will be shipped twice.")


class Parcel(NamedTuple):
    """A parcel with all open units of an order, to be shipped only if the order is still at `version`."""

    order_id: int
    version: Annotated[str, Meta(pattern=r"\A[!-~]+\Z")]  # it is sent as a header
    carrier: str = ""
    tracking: str = ""


class OrderLabels(NamedTuple):
    """All of a file's labels for one order, or a single row that names no order."""

    order_id: int | None
    labels: list[Label]


class _Skip(NamedTuple):
    """Why an order was not shipped, and the parcels among which staff may choose."""

    reason: str
    choices: Sequence[Parcel] = ()


def group_by_order(labels: list[Label]) -> list[OrderLabels]:
    groups: dict[int | Label, OrderLabels] = {}
    for label in labels:
        groups.setdefault(label.order_id or label, OrderLabels(label.order_id, [])).labels.append(label)
    return list(groups.values())


async def ship_orders(visit: Visit, entries: Sequence[Parcel | OrderLabels]) -> web.Response:
    """Ship all open units of each order, and return the report. Raises `Refusal` if the session has expired."""
    skipped = []
    deadline = time.monotonic() + _IMPORT_TIMEOUT_S
    for entry in entries:
        try:
            skip = await _ship(visit, entry) if time.monotonic() < deadline else _Skip(_INTERRUPTED)
        except Refusal as refusal:
            if refusal.status == 401:
                raise
            code = "order_changed" if refusal.status == 412 else refusal.code
            skip = _Skip(_INVALID_ROW if code == "invalid_body" else REFUSALS.get(code, code))
            if refusal.is_transient or refusal.status == 429:
                skip = _Skip(_INTERRUPTED)
                deadline = 0
        if skip is not None:
            rows = [label.row for label in entry.labels] if isinstance(entry, OrderLabels) else []
            skipped.append((entry.order_id, rows, skip))
    has_choices = any(skip.choices for *_, skip in skipped)
    view = View(
        "staff/shipped.html", total=len(entries), skipped=skipped, has_choices=has_choices, number_of=order_number
    )
    return view.response(visit)


async def _ship(visit: Visit, entry: Parcel | OrderLabels) -> _Skip | None:
    """Ship an order, or return why it was skipped. Raises `Refusal`."""
    parcel = entry if isinstance(entry, Parcel) else await _find_parcel(visit, entry)
    if isinstance(parcel, _Skip):
        return parcel
    body = {"carrier": parcel.carrier or None, "tracking": parcel.tracking or None}
    headers = {"If-Match": parcel.version, "Idempotency-Key": secrets.token_hex(16)}
    await visit.orders.send("POST", f"/v1/orders/{parcel.order_id}/shipments", body, headers=headers)
    return None


async def _find_parcel(visit: Visit, entry: OrderLabels) -> Parcel | _Skip:
    labels = {_normalise(label.tracking): label for label in entry.labels}
    path = f"/v1/orders/{entry.order_id}/page"
    overview = await visit.orders.find(path, OrderPageBody, limit="100") if any(labels) else None
    if overview is None:
        return _Skip(_INVALID_ROW)
    recorded = {_normalise(shipment.tracking) for shipment in overview.shipments}
    parcels = [
        Parcel(overview.order.id, overview.version, label.carrier, label.tracking)
        for tracking, label in labels.items()
        if tracking and tracking not in recorded
    ]
    if not parcels:
        return _Skip(N_("This tracking number is already recorded."))
    if overview.shipments:
        has_open_units = any(line.quantity > line.shipped + line.cancelled for line in overview.order.lines)
        return _Skip(_EARLIER_SHIPMENT, parcels) if has_open_units else _Skip(_FULLY_SHIPPED)
    # An unusable row counts too, because it may be the label that was used.
    if len(labels) > 1:
        return _Skip(_SEVERAL_LABELS, parcels)
    return _Skip(_OUTDATED_LABEL, parcels) if _may_have_outdated_label(overview) else parcels[0]


def _may_have_outdated_label(page: OrderPageBody) -> bool:
    """Return whether the address, or the cash to collect, may have changed since the order's first handover.

    The export status cannot show this, because a second export resets it while the first label is still in the file.
    """
    if not page.order.may_have_left:
        return False
    if page.events.has_more:
        return True
    events = [event.type for event in reversed(page.events.data)]  # oldest first
    if "order.handed_over" in events:  # a restore may have lost it
        events = events[events.index("order.handed_over") :]
    collects_cash = page.order.payment_status is PaymentStatus.DUE_ON_DELIVERY
    return "order.address_changed" in events or (collects_cash and "order.lines_cancelled" in events)


def _normalise(tracking: str) -> str:
    return tracking.replace(" ", "").upper()
