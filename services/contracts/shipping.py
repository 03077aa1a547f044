"""What customers learn about shipping and payment before they order, and the export for a carrier."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.contracts.orders import PaymentMethodBody
from services.contracts.price_tables import CountriesBody, ShippingRate

EXPORT_ORDERS_MAX: Final = 1000  # each costs a read and a dry run of its shipment, and the pages wait 15 seconds
NEXT_CURSOR: Final = "Next-Cursor"  # a header of an export that more orders follow


class ShippingAndPaymentBody(Struct, frozen=True):
    """Where the shop delivers, what that costs, and how customers can pay. Without `shipping_rates`, shipping is free.
    Sales to `export_countries` have no tax."""

    countries: CountriesBody
    export_countries: tuple[str, ...]
    shipping_rates: tuple[ShippingRate, ...]
    payment_methods: list[PaymentMethodBody]
