"""Example tax and shipping tables and coupons for a shop in Germany. This is test data, not tax advice."""

from __future__ import annotations

from typing import Any, Final

# The standard rate and one reduced rate, in thousandths of a percent.
_RATES: Final = {
    "DE": (19000, 7000), "AT": (20000, 10000), "ES": (21000, 10000), "FR": (20000, 5500), "IT": (22000, 10000),
    "NL": (21000, 9000), "PL": (23000, 8000), "SE": (25000, 12000),
}  # fmt: skip
_EXPORT_COUNTRIES: Final = ["CH", "CN", "GB", "JP", "NO", "US"]
_OTHER_EU: Final = sorted(_RATES.keys() - {"DE"})
_PICKUP_DETAILS: Final = "Musterstraße 1, 10115 Berlin, 10:00–18:00"
REDUCED_TAX_CLASS: Final = "reduced"

# The bodies of `PUT /v1/price-tables` and of `PUT /v1/coupons/{code}`.
TABLES: Final[dict[str, Any]] = {
    "home": "DE",
    "tax_rates": [
        {"countries": [country], "tax_class": tax_class, "rate": rate}
        for country, rates in _RATES.items()
        for tax_class, rate in zip(("standard", REDUCED_TAX_CLASS), rates, strict=True)
    ],
    "export_countries": _EXPORT_COUNTRIES,
    "shipping_rates": [
        {"countries": ["DE"], "currency": "EUR", "price": 490, "days_min": 2, "days_max": 4},
        {"countries": ["DE"], "currency": "EUR", "price": 0, "goods_min": 5000, "days_min": 2, "days_max": 4},
        {"countries": ["DE"], "currency": "EUR", "price": 1290, "name": "Express", "days_max": 1},
        {
            "countries": ["DE"],
            "currency": "EUR",
            "price": 0,
            "is_pickup": True,
            "days_max": 1,
            "details": _PICKUP_DETAILS,
        },
        {"countries": _OTHER_EU, "currency": "EUR", "price": 990, "weight_max_g": 2000, "days_min": 4, "days_max": 7},
        {"countries": _OTHER_EU, "currency": "EUR", "price": 1690, "days_min": 4, "days_max": 7},
        {"countries": _EXPORT_COUNTRIES, "currency": "EUR", "price": 1990, "days_min": 7, "days_max": 14},
    ],
}
COUPONS: Final[dict[str, dict[str, Any]]] = {
    "WELCOME10": {"percent": 10},
    "FIVE": {"amount": 500, "currency": "EUR", "goods_min": 2500, "customer_limit": 1},
}
# The body of `PUT /v1/invoicing`.
INVOICING: Final[dict[str, Any]] = {
    "address": {
        "name": "Example Shop GmbH",
        "line1": "Musterstraße 1",
        "postal_code": "10115",
        "city": "Berlin",
        "country": "DE",
    },
    "vat_id": "DE123456789",
    "footer": "This shop is an example. It has sold nothing.",
}
