"""The page that lists shipping costs, delivery countries and payment methods, as § 312j BGB requires."""

from __future__ import annotations

from typing import Final

from services.contracts.price_tables import ShippingRate
from services.contracts.shipping import ShippingAndPaymentBody
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page
from services.pages.visitor.visit import Visit

PATH: Final = "/shipping-and-payment"


async def show_shipping_and_payment(visit: Visit) -> View:
    body = await visit.orders.get("/v1/shipping-and-payment", ShippingAndPaymentBody)
    return View("shop/shipping_and_payment.html", canonical=PATH, body=body, zones=_shipping_zones(body))


def _shipping_zones(body: ShippingAndPaymentBody) -> list[tuple[list[str], tuple[ShippingRate, ...]]]:
    """Group countries with identical rates into (countries, rates) pairs, with the main country first."""
    rows = sorted(body.shipping_rates, key=lambda row: (row.is_pickup, row.name, row.goods_min, row.price))
    row_indexes: dict[str, list[int]] = {}
    for index, row in enumerate(rows):
        for country in row.countries:
            row_indexes.setdefault(country, []).append(index)
    zones: dict[tuple[int, ...], list[str]] = {}
    for country in sorted(row_indexes, key=lambda country: (country != body.countries.main_country, country)):
        zones.setdefault(tuple(row_indexes[country]), []).append(country)
    return [(countries, tuple(rows[index] for index in zone)) for zone, countries in zones.items()]


PAGES: Final = [Page(PATH, show_shipping_and_payment, shared=())]
