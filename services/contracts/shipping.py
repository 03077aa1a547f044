"""What customers learn about shipping and payment before they order, and the export for a carrier."""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote

from msgspec import Struct

from services.contracts.orders import PaymentMethodBody
from services.contracts.price_tables import CountriesBody, ShippingRate

EXPORT_ORDERS_MAX: Final = 1000  # each costs a read and a write, and the pages wait 55 seconds
NEXT_CURSOR: Final = "Next-Cursor"  # a header of an export that more orders follow
# By the first word of the carrier's name, in lower case.
_TRACKING: Final = {
    "dhl": "https://www.dhl.com/global-en/home/tracking.html?tracking-id=",
    "dpd": "https://tracking.dpd.de/status/en_US/parcel/",
    "fedex": "https://www.fedex.com/fedextrack/?trknbr=",
    "gls": "https://gls-group.eu/EU/en/parcel-tracking?match=",
    "royal": "https://www.royalmail.com/track-your-item#/tracking-results/",
    "ups": "https://www.ups.com/track?tracknum=",
    "usps": "https://tools.usps.com/go/TrackConfirmAction?tLabels=",
}


def tracking_link(carrier: str, tracking: str) -> str:
    """Return the address of the carrier's page for a parcel, or an empty text if it is not known. For any carrier,
    staff may give that address as the tracking number."""
    if re.fullmatch(r"https://\S+", tracking):
        return tracking
    start = _TRACKING.get(carrier.strip().casefold().partition(" ")[0])
    return start + quote("".join(tracking.split()), safe="") if start and tracking else ""


class ShippingAndPaymentBody(Struct, frozen=True):
    """Where the shop delivers, what that costs, and how customers can pay. Without `shipping_rates`, shipping is free.
    Sales to `export_countries` have no tax."""

    countries: CountriesBody
    export_countries: tuple[str, ...]
    shipping_rates: tuple[ShippingRate, ...]
    payment_methods: list[PaymentMethodBody]
