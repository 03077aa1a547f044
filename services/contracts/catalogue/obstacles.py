"""Reasons why variants cannot be bought, reported per file by imports and for the whole shop by the Setup page."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

ObstacleCode = Literal[
    "not_for_sale",
    "sold_out",
    "shop_not_set_up",
    "no_shipping_currency",
    "too_heavy",
    "below_least_price",
    "no_payment",
    "no_tax_rate",
    "standard_rate",
    "untaxed",
]
SHIPPING_OBSTACLES: Final = frozenset({"no_shipping_currency", "too_heavy", "below_least_price"})
TAX_OBSTACLES: Final = frozenset({"no_tax_rate", "standard_rate"})
# The storefront translates these messages.
OBSTACLES: Final[dict[ObstacleCode, str]] = {
    "not_for_sale": "These are drafts, archived or unpriced. To sell one, tick “For sale” on its product page.",
    "sold_out": "These are sold out. Export your products, fill in the stock and reimport the file.",
    "shop_not_set_up": "These cannot be ordered until you have decided on tax and invoices under “Setup”.",
    "no_shipping_currency": "No shipping rate is set up in their currency. Add one.",
    "too_heavy": "These exceed the maximum weight. Add a shipping rate without a weight limit.",
    "below_least_price": "These cost less than the minimum order amount. Add a shipping rate without a minimum.",
    "no_payment": "No payment method accepts their price or currency. Offer bank transfer.",
    "no_tax_rate": "These cannot be sold to this country until you add a rate for their tax class.",
    "standard_rate": "Their tax class has no rate in this country. Add one, or choose the standard rate under “Setup”.",
    "untaxed": "These are sold without VAT. To charge it, change their tax class, or “Variant Taxable” in the file.",
}


class Obstacle(Struct):
    """A problem that affects a number of `variants`, of which `sku` is an example.

    `value` is their tax class or currency, and `country` the destination that lacks a rate. Either may be empty. For
    `untaxed`, `skus` lists the first 50 variants.
    """

    code: ObstacleCode
    value: str
    country: str
    sku: str
    variants: int = 1
    skus: tuple[str, ...] = ()


class Survey(Struct):
    """How many of the checked `variants` are `buyable`, meaning that a domestic customer can order one unit.

    A variant may have several obstacles. It remains buyable with `standard_rate`, `untaxed`, or `no_tax_rate` for a
    foreign country. `is_sample` is true if only some of the shop's variants were checked.
    """

    variants: int = 0
    buyable: int = 0
    obstacles: list[Obstacle] = []
    is_sample: bool = False

    def has(self, codes: frozenset[str]) -> bool:
        return any(obstacle.code in codes for obstacle in self.obstacles)
