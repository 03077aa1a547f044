"""The product types and categories of the test data, loaded from `assortment.toml`."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct


class ProductType(NamedTuple):
    """A type of product, with its price range in euros.

    `tagline` has no final full stop. `options` are keys of `OPTIONS`. `net_quantity` is used for unit pricing.
    """

    noun: str
    min_price: int
    max_price: int
    tagline: str
    options: tuple[str, ...] = ()
    net_quantity: str = ""


class Option(Struct, frozen=True, forbid_unknown_fields=True):
    """A product option. Each successive value raises the price by `step_percent`."""

    name: str
    values: tuple[str, ...]
    step_percent: int = 0


class Category(Struct, frozen=True, forbid_unknown_fields=True):
    """A product category. `path` lists the names from the root down, and `code` is the SKU prefix."""

    path: tuple[str, ...]
    code: str
    brands: tuple[str, ...]
    product_types: tuple[ProductType, ...]


class _Assortment(Struct, frozen=True, forbid_unknown_fields=True):
    series: tuple[str, ...]
    options: dict[str, Option]
    categories: tuple[Category, ...]


_ASSORTMENT: Final = msgspec.toml.decode(Path(__file__).with_name("assortment.toml").read_bytes(), type=_Assortment)
SERIES: Final = _ASSORTMENT.series
OPTIONS: Final = _ASSORTMENT.options
CATEGORIES: Final = _ASSORTMENT.categories
