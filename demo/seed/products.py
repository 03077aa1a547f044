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

from demo.seed.assortment import CATEGORIES, OPTIONS, SERIES, Thing
from demo.seed.prices import REDUCED
from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.inputs import ProductInput, slugify

_CURRENCY: Final = "EUR"
_ARCHIVED: Final = 0.02
_AT_REDUCED_RATE: Final = ("COF", "PLA")
_SOLD_OUT: Final = 0.05
_DAMAGED: Final = 0.15
_COUNTED: Final = 0.2
_ON_OFFER: Final = 0.1
# Crockford's base 32, which omits look-alike characters.
_TAG: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


class SeedProduct(Struct, frozen=True):
    """A product in the form of an API request body, with its category path.

    `stock` lists (SKU, delta, reason) adjustments in order. The running total is never negative.
    """

    product: ProductInput
    category: tuple[str, ...]
    stock: tuple[tuple[str, int, str], ...]

    @property
    def sku(self) -> str:
        """The SKU of the first variant."""
        return self.product.variants[0].sku


def tag_of(seed: int) -> str:
    """Return a two-character tag for SKUs and emails, so that different seeds rarely collide."""
    chance = random.Random(f"tag {seed}")
    return "".join(chance.choices(_TAG, k=2))


def product(seed: int, number: int) -> SeedProduct:
    """Return product `number` of a seed, counting from 1."""
    chance = random.Random(f"product {seed} {number}")
    turn, which = divmod(number - 1, len(CATEGORIES))
    category = CATEGORIES[which]
    order = _order(seed, which)
    thing, maker, series = order[turn % len(order)]
    name, sku = f"{maker} {series} {thing.noun}", f"{category.code}-{tag_of(seed)}-{number:05d}"
    shared = {
        "tax_class": REDUCED if category.code in _AT_REDUCED_RATE else STANDARD_CLASS,
        "weight_g": 10 * (thing.low + thing.high),
        "net_quantity": thing.net_quantity,
    }
    variants = [own | shared for own in _variants(chance, thing, sku)]
    fields = {
        "name": name,
        "handle": slugify(f"{name} {tag_of(seed)} {number}"),
        "currency": _CURRENCY,
        "description": f"<p>{thing.praise}.</p><p>From the {series} series by {html.escape(maker)}.</p>",
        "brand": maker,
        "tags": [series],
        "options": [OPTIONS[key].name for key in thing.options],
        "variants": variants,
        "is_active": chance.random() >= _ARCHIVED,
    }
    stock = tuple((one["sku"], delta, reason) for one in variants for delta, reason in _stock(chance))
    # `convert` applies the same validation as the API.
    return SeedProduct(msgspec.convert(fields, ProductInput), category.path, stock)


@functools.cache
def _order(seed: int, which: int) -> tuple[tuple[Thing, str, str], ...]:
    """Return a category's 300 or so (type, brand, series) combinations, cycling through the types."""
    category, chance = CATEGORIES[which], random.Random(f"order {seed} {which}")
    brands = list(itertools.product(category.makers, SERIES))
    things = chance.sample(category.things, len(category.things))
    turns = [chance.sample(brands, len(brands)) for _ in things]
    return tuple((thing, *own[at]) for at in range(len(brands)) for thing, own in zip(things, turns, strict=True))


def _variants(chance: random.Random, thing: Thing, sku: str) -> list[dict[str, Any]]:
    """Return one variant per combination of option values."""
    options = [OPTIONS[key] for key in thing.options]
    lowest, is_on_offer = _price(chance, thing), chance.random() < _ON_OFFER
    variants = []
    for places in itertools.product(*(range(len(option.values)) for option in options)):
        chosen = list(zip(options, places, strict=True))
        values = [option.values[place] for option, place in chosen]
        price = lowest + 100 * round(lowest * sum(option.step_percent * place for option, place in chosen) / 10_000)
        own_sku = "-".join([sku, *(value.replace(" ", "").upper() for value in values)])
        former_price = price + 100 * math.ceil(price / 400) if is_on_offer else 0
        variants.append({"sku": own_sku, "options": values, "price": price, "former_price": former_price})
    return variants


def _price(chance: random.Random, thing: Thing) -> int:
    """Return a realistic price in cents, such as 1299, skewed towards the low end of the range."""
    low, high = math.log(thing.low), math.log(thing.high)
    euros = round(math.exp(chance.triangular(low, high, low + (high - low) / 3)))
    return euros * 100 - chance.choice((1, 5, 10, 0, 50))


def _stock(chance: random.Random) -> tuple[tuple[int, str], ...]:
    if chance.random() < _SOLD_OUT:
        return ()
    first = 1 + int(chance.lognormvariate(3.2, 1.0))  # typically about 25, occasionally several hundred
    steps = [(first, "opening stock")]
    if chance.random() < 0.6:
        order = chance.randint(10_000, 99_999)
        steps.append((1 + int(chance.lognormvariate(2.8, 0.8)), f"delivery, purchase order PO-{order}"))
    if chance.random() < _DAMAGED:
        steps.append((-chance.randint(1, min(3, first)), "damaged in storage"))
    level = sum(delta for delta, _ in steps)
    if chance.random() < _COUNTED and level > 2:
        steps.append((chance.choice((-2, -1, 1, 2)), "stock count"))
    return tuple(steps)
