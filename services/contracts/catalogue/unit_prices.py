"""Net quantities, such as "750 ml", and the resulting price per kilogram, litre or metre."""

from __future__ import annotations

from decimal import ROUND_HALF_UP, Decimal
from typing import Annotated, Final

from msgspec import Meta

from services.contracts.currencies import format_decimal

# Unit -> (base unit, ratio as a power of ten). German law (§ 5 PAngV) allows only these five base units.
UNITS: Final = {
    "mg": ("kg", -6), "g": ("kg", -3), "kg": ("kg", 0), "ml": ("l", -3), "cl": ("l", -2), "l": ("l", 0),
    "mm": ("m", -3), "cm": ("m", -2), "m": ("m", 0), "m2": ("m2", 0), "m3": ("m3", 0),
}  # fmt: skip
_UNIT_CODES: Final = {"kg": "KGM", "l": "LTR", "m": "MTR", "m2": "MTK", "m3": "MTQ"}  # UN/CEFACT codes

NetQuantity = Annotated[
    str,
    Meta(
        pattern=rf"\A(([1-9][0-9]{{0,6}}(\.[0-9]{{0,3}}[1-9])?|0\.[0-9]{{0,3}}[1-9]) ({'|'.join(UNITS)}))?\Z",
        description="The net quantity, used to calculate the price per kg, litre or metre. Format: a number without "
        f"trailing decimal zeros, a space, and one of {', '.join(UNITS)}. Empty for goods that are sold "
        "by the piece.",
        examples=["750 ml"],
    ),
]


def format_net_quantity(amount: Decimal, unit: str) -> str:
    """Format an amount and unit as a `NetQuantity`, without validating the result."""
    return f"{amount.normalize():f} {unit.lower().replace('²', '2').replace('³', '3')}"


def price_per_base_unit(price: int, net_quantity: str) -> tuple[int, str]:
    """Return (price per base unit in minor units, base unit). For example, 600 for "750 ml" gives (800, "l")."""
    amount, unit = net_quantity.split()
    base, power = UNITS[unit]
    return int((price / Decimal(amount).scaleb(power)).to_integral_value(ROUND_HALF_UP)), base


def unit_price_data(price: int, currency: str, net_quantity: str) -> dict[str, object]:
    """Return the schema.org `priceSpecification` for an offer."""
    amount, unit = net_quantity.split()
    base, power = UNITS[unit]
    quantity = Decimal(amount).scaleb(power).normalize()
    reference = {"@type": "QuantitativeValue", "value": "1", "unitCode": _UNIT_CODES[base]}
    return {
        "@type": "UnitPriceSpecification",
        "price": format_decimal(price, currency),
        "priceCurrency": currency,
        "referenceQuantity": reference | {"value": f"{quantity:f}", "valueReference": reference},
    }
