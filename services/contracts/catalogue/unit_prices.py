"""The net quantity of a variant, such as "750 ml", and the price per kilogram, litre or metre that follows from it."""

from __future__ import annotations

from decimal import ROUND_HALF_UP, Decimal
from typing import Annotated, Final

from msgspec import Meta

from services.contracts.currencies import decimal_text

# The base unit of each unit, and their ratio as a power of ten. § 5 PAngV allows only these five base units.
UNITS: Final = {
    "mg": ("kg", -6), "g": ("kg", -3), "kg": ("kg", 0), "ml": ("l", -3), "cl": ("l", -2), "l": ("l", 0),
    "mm": ("m", -3), "cm": ("m", -2), "m": ("m", 0), "m2": ("m2", 0), "m3": ("m3", 0),
}  # fmt: skip
_UNIT_CODES: Final = {"kg": "KGM", "l": "LTR", "m": "MTR", "m2": "MTK", "m3": "MTQ"}  # of UN/CEFACT

NetQuantity = Annotated[
    str,
    Meta(
        pattern=rf"\A(([1-9][0-9]{{0,6}}(\.[0-9]{{0,3}}[1-9])?|0\.[0-9]{{0,3}}[1-9]) ({'|'.join(UNITS)}))?\Z",
        description=f"The contents of one unit, for the price per kg, litre or metre: a number without trailing zeros "
        f"after the point, a space, and one of {', '.join(UNITS)}. Empty for goods that are sold by the piece.",
        examples=["750 ml"],
    ),
]


def net_quantity_of(amount: Decimal, unit: str) -> str:
    """Return an amount and its unit in the notation of `NetQuantity`. The result is not validated."""
    return f"{amount.normalize():f} {unit.lower().replace('²', '2').replace('³', '3')}"


def price_per_base_unit(price: int, net_quantity: str) -> tuple[int, str]:
    """Return the price of one base unit, rounded to minor units, and that unit: 600 for "750 ml" is (800, "l")."""
    amount, unit = net_quantity.split()
    base, power = UNITS[unit]
    return int((price / Decimal(amount).scaleb(power)).to_integral_value(ROUND_HALF_UP)), base


def unit_price_data(price: int, currency: str, net_quantity: str) -> dict[str, object]:
    """Return the `priceSpecification` of an offer in schema.org: the price, its quantity, and the base unit."""
    amount, unit = net_quantity.split()
    base, power = UNITS[unit]
    one = {"@type": "QuantitativeValue", "value": "1", "unitCode": _UNIT_CODES[base]}
    return {
        "@type": "UnitPriceSpecification",
        "price": decimal_text(price, currency),
        "priceCurrency": currency,
        "referenceQuantity": one | {"value": f"{Decimal(amount).scaleb(power).normalize():f}", "valueReference": one},
    }
