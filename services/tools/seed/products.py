"""The products of a seed, with their first stock. The same seed always gives the same products, however many you
load."""

from __future__ import annotations

import functools
import math
import random
from typing import Any, Final

import msgspec
from msgspec import Struct

from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.api import ProductInput
from services.tools.seed.assortment import CATEGORIES, Category, Thing
from services.tools.seed.prices import REDUCED

_CURRENCY: Final = "EUR"
# Shares of products that are no longer sold, have no stock, had damaged pieces, or had a stock count.
_ARCHIVED: Final = 0.02
_AT_REDUCED_RATE: Final = ("coffee-and-tea", "plants-and-pots")
_SOLD_OUT: Final = 0.05
_DAMAGED: Final = 0.15
_COUNTED: Final = 0.2
# Crockford's base 32, which has no characters that look alike.
_TAG: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


class SeedProduct(Struct, frozen=True):
    """A product, as the API would get it. `stock` has its adjustments (delta, reason) in their order. The stock never
    falls below 0."""

    sku: str
    product: ProductInput
    stock: tuple[tuple[int, str], ...]


def tag_of(seed: int) -> str:
    """Return two characters for skus and emails, so that the data of two seeds usually differ."""
    chance = random.Random(f"tag {seed}")
    return "".join(chance.choices(_TAG, k=2))


def product(seed: int, number: int) -> SeedProduct:
    """Return product `number` of a seed. The first one has number 1."""
    chance = random.Random(f"product {seed} {number}")
    turn, which = divmod(number - 1, len(CATEGORIES))
    category = CATEGORIES[which]
    order = _order(seed, which)
    thing, maker, adjective, variant = _combination(category, order[turn % len(order)])
    name = f"{maker} {adjective} {thing.noun}, {variant}"
    fields = {
        "name": name,
        "price": _price(chance, thing),
        "currency": _CURRENCY,
        "description": _description(chance, category, thing, maker),
        "category": category.slug,
        "is_active": chance.random() >= _ARCHIVED,
        "tax_class": REDUCED if category.slug in _AT_REDUCED_RATE else STANDARD_CLASS,
        "weight_g": 10 * (thing.low + thing.high),
    }
    # `convert` checks the fields in the same way as the body of a request.
    return SeedProduct(
        f"{category.code}-{tag_of(seed)}-{number:05d}", msgspec.convert(fields, ProductInput), _stock(chance)
    )


@functools.cache
def _order(seed: int, which: int) -> tuple[int, ...]:
    """Return the order in which the names of a category are used. Each of some 900 combinations comes once before any
    comes again."""
    order = list(range(math.prod(map(len, _parts(CATEGORIES[which])))))
    random.Random(f"order {seed} {which}").shuffle(order)
    return tuple(order)


def _combination(category: Category, at: int) -> tuple[Thing, str, str, str]:
    chosen = []
    for part in _parts(category):
        at, index = divmod(at, len(part))
        chosen.append(part[index])
    thing, maker, adjective, variant = chosen
    return thing, maker, adjective, variant


def _parts(category: Category) -> tuple[tuple[Any, ...], ...]:
    return category.things, category.makers, category.adjectives, category.variants


def _price(chance: random.Random, thing: Thing) -> int:
    """Return a price in cents that looks like one of a shop, such as 12.99. Low prices are more frequent."""
    low, high = math.log(thing.low), math.log(thing.high)
    euros = round(math.exp(chance.triangular(low, high, low + (high - low) / 3)))
    return euros * 100 - chance.choice((1, 5, 10, 0, 50))


def _description(chance: random.Random, category: Category, thing: Thing, maker: str) -> str:
    first, second = chance.sample(category.praise, 2)
    opening = chance.choice(
        (
            f"{thing.noun} by {maker}, made to last.",
            f"From {maker}, who have made this for many years.",
            "One of the things that you will not want to give back.",
        )
    )
    return f"{opening} {first}. {second}."


def _stock(chance: random.Random) -> tuple[tuple[int, str], ...]:
    if chance.random() < _SOLD_OUT:
        return ()
    first = 1 + int(chance.lognormvariate(3.2, 1.0))  # usually some 25, and sometimes several hundred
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
