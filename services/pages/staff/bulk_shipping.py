"""Ship orders in bulk, from a carrier's file of tracking numbers or a selection in the packing list.

Each order is a separate command, so a bad row does not affect the others and an interrupted import can be repeated.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
import secrets
import time
from itertools import islice
from typing import Final, NamedTuple

from aiohttp import web

from services.contracts.orders import OverviewBody
from services.contracts.shipping import EXPORT_ORDERS_MAX
from services.pages.presentation.wording import N_, REFUSALS
from services.pages.serving.rendering import View
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.store.ids import order_number, parse_order_number

FILE_BYTES_MAX: Final = 2**20  # 1 KB for each row of the largest export
_IMPORT_TIMEOUT_S: Final = 40  # proxies usually wait for 60 s
_ORDER_NUMBER: Final = r"(?i)(?<![0-9a-z])[0-9a-z]{4}-[0-9a-z]{4}-[0-9a-z]{4}(?![0-9a-z])"
_TRACKING_COLUMN: Final = (
    r"(package|master)?tracking(number|no|nr|code|id)?|(parcel|waybill)(number|no)"
    r"|(sendungs|paket|tracking)(nummer|nr)|(运|快递|物流)单号"
)
_CARRIER_COLUMN: Final = r"carrier|trackingcompany|versanddienstleister|快递公司"
_INVALID_ROW: Final = N_("The order number or the tracking number is missing or invalid.")
_INTERRUPTED: Final = N_("Interrupted. Submit the same orders again; none will be shipped twice.")


class Parcel(NamedTuple):
    """A parcel to ship. `label` identifies it in the report. `version` is the order version that staff saw, if any."""

    label: str
    order_id: int | None
    carrier: str = ""
    tracking: str = ""
    version: str = ""


def read_parcels(content: bytes, default_carrier: str) -> list[Parcel]:
    """Parse a CSV file into one parcel per row. Raises `Refusal` with the code `invalid_tracking_file`.

    Order numbers are recognised in any column, because each carrier names its reference field differently.
    """
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace")
    if "单号".encode("gb18030") in content.partition(b"\n")[0]:  # the encoding used by Chinese versions of Excel
        text = content.decode("gb18030", errors="replace")
    delimiter = max(",;\t", key=text.partition("\n")[0].count)
    try:
        rows = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, strict=True)
        names = next(islice(rows, text.startswith("sep="), None), [])  # Excel's hint may precede the header
        header = [re.sub(r"[\W_]", "", name).casefold() for name in names]
        numbered_rows = list(islice(((rows.line_num, row) for row in rows if any(row)), EXPORT_ORDERS_MAX + 1))
    except csv.Error:
        raise Refusal("invalid_tracking_file") from None
    tracking_column, carrier_column = (
        next((name for name in header if re.fullmatch(pattern, name)), None)
        for pattern in (_TRACKING_COLUMN, _CARRIER_COLUMN)
    )
    if tracking_column is None or not 0 < len(numbered_rows) <= EXPORT_ORDERS_MAX:
        raise Refusal("invalid_tracking_file")
    parcels = []
    for line_number, row in numbered_rows:
        cells: dict[str | None, str] = dict(zip(header, (cell.strip(" \t\r\n='\"") for cell in row), strict=False))
        ids = {parse_order_number(number) for number in re.findall(_ORDER_NUMBER, " ".join(row))} - {None}
        order_id = ids.pop() if len(ids) == 1 else None
        parcels.append(
            Parcel(
                str(line_number), order_id, cells.get(carrier_column) or default_carrier, cells.get(tracking_column, "")
            )
        )
    return parcels


async def ship_parcels(visit: Visit, parcels: list[Parcel]) -> web.Response:
    """Ship all open units of each order, and return the report. Raises `Refusal` if the session has expired."""
    skipped, deadline = [], time.monotonic() + _IMPORT_TIMEOUT_S
    for parcel in parcels:
        try:
            skip_reason = await _ship(visit, parcel) if time.monotonic() < deadline else _INTERRUPTED
        except Refusal as refusal:
            if refusal.status == 401:
                raise
            code = "order_changed" if refusal.status == 412 else refusal.code
            skip_reason = _INVALID_ROW if code == "invalid_body" else REFUSALS.get(code, code)
            if refusal.is_transient or refusal.status == 429:
                skip_reason, deadline = _INTERRUPTED, 0
        if skip_reason:
            skipped.append((parcel, skip_reason))
    return View("staff/shipped.html", total=len(parcels), skipped=skipped, number_of=order_number).response(visit)


async def _ship(visit: Visit, parcel: Parcel) -> str:
    """Ship a parcel. Return the reason it was skipped, or an empty string on success. Raises `Refusal`."""
    path, version = f"/v1/orders/{parcel.order_id}", parcel.version
    if not version:
        overview = await visit.orders.find(f"{path}/overview", OverviewBody) if parcel.order_id else None
        if overview is None or re.fullmatch(r"|[\d.,]+E\+\d+", parcel.tracking):  # Excel rounds long numbers
            return _INVALID_ROW
        recorded = {shipment.tracking.replace(" ", "").upper() for shipment in overview.shipments}
        if parcel.tracking.replace(" ", "").upper() in recorded:
            return N_("This tracking number is already recorded.")
        if "" in recorded or (recorded and not overview.order.is_handed_over):  # the row may duplicate a shipment
            return N_("The order already has a shipment. Open it to add or correct one.")
        version = overview.version
    body = {"carrier": parcel.carrier or None, "tracking": parcel.tracking or None}
    headers = {"If-Match": version, "Idempotency-Key": secrets.token_hex(16)}
    await visit.orders.send("POST", f"{path}/shipments", body, headers=headers)
    return ""
