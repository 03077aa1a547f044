"""Generates products and their initial stock. Each product depends only on the seed and its number."""

from __future__ import annotations

import functools
import html
import itertools
import math
import random
from typing import Any, Final

import msgspec
from msgspec import Struct

from demo.seed.assortment import CATEGORIES, OPTIONS, SERIES, ProductType
from demo.seed.prices import REDUCED_TAX_CLASS
from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.inputs import ProductInput, slugify

_CURRENCY: Final = "EUR"
_ARCHIVED_PROBABILITY: Final = 0.02
_REDUCED_TAX_CATEGORIES: Final = ("COF", "PLA")
_SOLD_OUT_PROBABILITY: Final = 0.05
_DAMAGE_PROBABILITY: Final = 0.15
_STOCK_COUNT_PROBABILITY: Final = 0.2
_ON_OFFER_PROBABILITY: Final = 0.1
# Crockford's base 32, which omits look-alike characters.
_TAG_ALPHABET: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


class SeedProduct(Struct, frozen=True):
    """A product in the form of an API request body, with its category path.

    `stock` lists (SKU, delta, reason) adjustments in order. The running total is never negative.
    """

    product: ProductInput
    category: tuple[str, ...]
    stock: tuple[tuple[str, int, str], ...]

    @property
    def sku(self) -> str:
        return self.product.variants[0].sku


def seed_tag(seed: int) -> str:
    """Return a two-character tag for SKUs and emails, so that different seeds rarely collide."""
    rng = random.Random(f"tag {seed}")
    return "".join(rng.choices(_TAG_ALPHABET, k=2))


def generate_product(seed: int, number: int) -> SeedProduct:
    """Return product `number` of a seed, counting from 1."""
    rng = random.Random(f"product {seed} {number}")
    position, category_index = divmod(number - 1, len(CATEGORIES))
    category = CATEGORIES[category_index]
    combinations = _shuffled_combinations(seed, category_index)
    product_type, brand, series = combinations[position % len(combinations)]
    name = f"{brand} {series} {product_type.noun}"
    sku = f"{category.code}-{seed_tag(seed)}-{number:05d}"
    shared_fields: dict[str, Any] = {
        "tax_class": REDUCED_TAX_CLASS if category.code in _REDUCED_TAX_CATEGORIES else STANDARD_CLASS,
        "weight_g": 10 * (product_type.min_price + product_type.max_price),
        "net_quantity": product_type.net_quantity,
    }
    variants = [variant | shared_fields for variant in _variants(rng, product_type, sku)]
    fields = {
        "name": name,
        "handle": slugify(f"{name} {seed_tag(seed)} {number}"),
        "currency": _CURRENCY,
        "description": f"<p>{product_type.tagline}.</p><p>From the {series} series by {html.escape(brand)}.</p>",
        "brand": brand,
        "tags": [series],
        "options": [OPTIONS[key].name for key in product_type.options],
        "variants": variants,
        "is_active": rng.random() >= _ARCHIVED_PROBABILITY,
    }
    stock = tuple((variant["sku"], delta, reason) for variant in variants for delta, reason in _stock(rng))
    # `convert` applies the same validation as the API.
    return SeedProduct(msgspec.convert(fields, ProductInput), category.path, stock)


@functools.cache
def _shuffled_combinations(seed: int, category_index: int) -> tuple[tuple[ProductType, str, str], ...]:
    """Return a category's 300 or so (type, brand, series) combinations, cycling through the types."""
    category = CATEGORIES[category_index]
    rng = random.Random(f"order {seed} {category_index}")
    brands = list(itertools.product(category.brands, SERIES))
    product_types = rng.sample(category.product_types, len(category.product_types))
    shuffles = [rng.sample(brands, len(brands)) for _ in product_types]
    return tuple(
        (product_type, *shuffle[index])
        for index in range(len(brands))
        for product_type, shuffle in zip(product_types, shuffles, strict=True)
    )


def _variants(rng: random.Random, product_type: ProductType, sku: str) -> list[dict[str, Any]]:
    """Return one variant per combination of option values."""
    options = [OPTIONS[key] for key in product_type.options]
    base_price = _price(rng, product_type)
    is_on_offer = rng.random() < _ON_OFFER_PROBABILITY
    variants = []
    for indexes in itertools.product(*(range(len(option.values)) for option in options)):
        selection = list(zip(options, indexes, strict=True))
        values = [option.values[index] for option, index in selection]
        surcharge_percent = sum(option.step_percent * index for option, index in selection)
        price = base_price + 100 * round(base_price * surcharge_percent / 10_000)
        variant_sku = "-".join([sku, *(value.replace(" ", "").upper() for value in values)])
        former_price = price + 100 * math.ceil(price / 400) if is_on_offer else 0
        variants.append({"sku": variant_sku, "options": values, "price": price, "former_price": former_price})
    return variants


def _price(rng: random.Random, product_type: ProductType) -> int:
    """Return a realistic price in cents, such as 1299, skewed towards the low end of the range."""
    low = math.log(product_type.min_price)
    high = math.log(product_type.max_price)
    euros = round(math.exp(rng.triangular(low, high, low + (high - low) / 3)))
    return euros * 100 - rng.choice((1, 5, 10, 0, 50))


def _stock(rng: random.Random) -> tuple[tuple[int, str], ...]:
    if rng.random() < _SOLD_OUT_PROBABILITY:
        return ()
    opening_stock = 1 + int(rng.lognormvariate(3.2, 1.0))  # typically about 25, occasionally several hundred
    adjustments = [(opening_stock, "opening stock")]
    if rng.random() < 0.6:
        order = rng.randint(10_000, 99_999)
        adjustments.append((1 + int(rng.lognormvariate(2.8, 0.8)), f"delivery, purchase order PO-{order}"))
    if rng.random() < _DAMAGE_PROBABILITY:
        adjustments.append((-rng.randint(1, min(3, opening_stock)), "damaged in storage"))
    level = sum(delta for delta, _ in adjustments)
    if rng.random() < _STOCK_COUNT_PROBABILITY and level > 2:
        adjustments.append((rng.choice((-2, -1, 1, 2)), "stock count"))
    return tuple(adjustments)
