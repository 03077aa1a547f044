"""The products of a seed, with their first stock. The same seed always gives the same products, however many you
load."""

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
# Shares of products that are no longer sold, have no stock, had damaged units, or had a stock count.
_ARCHIVED: Final = 0.02
_AT_REDUCED_RATE: Final = ("COF", "PLA")
_SOLD_OUT: Final = 0.05
_DAMAGED: Final = 0.15
_COUNTED: Final = 0.2
_ON_OFFER: Final = 0.1  # the share of products with a former price
# Crockford's base 32, which has no characters that look alike.
_TAG: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


class SeedProduct(Struct, frozen=True):
    """A product, as the API would get it, but without its category. `category` is the path of that. `stock` has the
    adjustments (SKU, delta, reason) in their order. The stock never falls below 0."""

    product: ProductInput
    category: tuple[str, ...]
    stock: tuple[tuple[str, int, str], ...]

    @property
    def sku(self) -> str:
        """The SKU of the first variant."""
        return self.product.variants[0].sku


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
    # `convert` checks the fields in the same way as the body of a request.
    return SeedProduct(msgspec.convert(fields, ProductInput), category.path, stock)


@functools.cache
def _order(seed: int, which: int) -> tuple[tuple[Thing, str, str], ...]:
    """Return the things of a category with maker and series, in the order in which they are used. Each of some 300
    combinations comes once before any comes again, and so does each thing."""
    category, chance = CATEGORIES[which], random.Random(f"order {seed} {which}")
    brands = list(itertools.product(category.makers, SERIES))
    things = chance.sample(category.things, len(category.things))
    turns = [chance.sample(brands, len(brands)) for _ in things]
    return tuple((thing, *own[at]) for at in range(len(brands)) for thing, own in zip(things, turns, strict=True))


def _variants(chance: random.Random, thing: Thing, sku: str) -> list[dict[str, Any]]:
    """Return a variant for each combination of the thing's options."""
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
    """Return a price in cents that looks like one of a shop, such as 12.99. Low prices are more frequent."""
    low, high = math.log(thing.low), math.log(thing.high)
    euros = round(math.exp(chance.triangular(low, high, low + (high - low) / 3)))
    return euros * 100 - chance.choice((1, 5, 10, 0, 50))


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
