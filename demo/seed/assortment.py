"""The kinds of products in the test data, from `assortment.toml`."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct


class Thing(NamedTuple):
    """A kind of product. `low` and `high` are its lowest and highest price in euros. `praise` is a sentence
    about it, without a full stop. `options` are keys of `OPTIONS`. `net_quantity` is for the unit price."""

    noun: str
    low: int
    high: int
    praise: str
    options: tuple[str, ...] = ()
    net_quantity: str = ""


class Option(Struct, frozen=True, forbid_unknown_fields=True):
    """An option of products. Each further value makes the price higher by `step_percent`."""

    name: str
    values: tuple[str, ...]
    step_percent: int = 0


class Category(Struct, frozen=True, forbid_unknown_fields=True):
    """A category of products. `path` has the names from the top down to it. The SKUs begin with `code`."""

    path: tuple[str, ...]
    code: str
    makers: tuple[str, ...]
    things: tuple[Thing, ...]


class _Assortment(Struct, frozen=True, forbid_unknown_fields=True):
    series: tuple[str, ...]
    options: dict[str, Option]
    categories: tuple[Category, ...]


_ALL: Final = msgspec.toml.decode(Path(__file__).with_name("assortment.toml").read_bytes(), type=_Assortment)
SERIES: Final = _ALL.series
OPTIONS: Final = _ALL.options
CATEGORIES: Final = _ALL.categories
