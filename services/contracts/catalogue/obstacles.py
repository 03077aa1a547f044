"""The reasons why variants cannot be bought. An import reports them for its file, and Setup for the whole shop."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

ObstacleCode = Literal[
    "not_for_sale",
    "sold_out",
    "no_shipping_currency",
    "too_heavy",
    "below_least_price",
    "no_payment",
    "no_tax_rate",
    "standard_rate",
    "untaxed",
]
OF_SHIPPING: Final = frozenset({"no_shipping_currency", "too_heavy", "below_least_price"})
OF_TAX: Final = frozenset({"no_tax_rate", "standard_rate"})
# The pages translate these sentences.
OBSTACLES: Final[dict[ObstacleCode, str]] = {
    "not_for_sale": "They are drafts or archived, or have no price. To sell one, tick “For sale” at the product.",
    "sold_out": "They are sold out. Export the products, fill in the stock, and import that file.",
    "no_shipping_currency": "The shop has no shipping costs in their currency. Add some.",
    "too_heavy": "They exceed the maximum weight. Add a shipping rate without a weight limit.",
    "below_least_price": "They cost less than the minimum order amount. Add a shipping rate without a minimum.",
    "no_payment": "No payment method accepts their price or currency. Offer bank transfer as well.",
    "no_tax_rate": "Nobody can order them to this country, because it has no rate for their tax class. Add one.",
    "standard_rate": "They are sold with the standard tax rate, because their tax class has no rate here. Add one.",
    "untaxed": "They are sold without VAT. If that is wrong, change their tax class, or “Variant Taxable” in the file.",
}


class Obstacle(Struct):
    """A reason that applies to some `variants`, such as the one with `sku`. `value` is their tax class or their
    currency, and `country` is where the tables lack something. Both may be empty. `skus` lists the first 50 that are
    `untaxed`."""

    code: ObstacleCode
    value: str
    country: str
    sku: str
    variants: int = 1
    skus: tuple[str, ...] = ()


class Survey(Struct):
    """Of some `variants`, a customer in the shop's own country can order one unit of those that are `buyable`. A
    variant may have several obstacles. With `standard_rate`, `untaxed`, or `no_tax_rate` of another country, it is
    buyable. With `is_sample`, the shop has more variants, which were not checked."""

    variants: int = 0
    buyable: int = 0
    obstacles: list[Obstacle] = []
    is_sample: bool = False

    def has(self, codes: frozenset[str]) -> bool:
        return any(one.code in codes for one in self.obstacles)
