"""The content of the shop's home page."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.contracts.catalogue.product_lists import ProductSummary

HEADLINE_CHARS_MAX: Final = 100  # four lines on a phone
INTRO_CHARS_MAX: Final = 300  # a short paragraph, which search engines also show
FEATURED_PRODUCTS_MAX: Final = 12  # fills three rows
CATEGORY_TILES_MAX: Final = 8  # fills two rows


class HomeSettings(Struct, frozen=True):
    """The home page settings, all optional. `banner` is an image hash."""

    headline: str = ""
    intro: str = ""
    banner: str = ""
    product_ids: tuple[int, ...] = ()
    category_ids: tuple[int, ...] = ()


class CategoryTile(Struct, frozen=True):
    """A featured category. `picture` is an image hash from one of its newest products, or empty."""

    id: int
    name: str
    picture: str


class HomeBody(Struct, frozen=True):
    """The home page. `products` are the featured products that are for sale. `categories` are the featured categories,
    or the first top-level categories if the owner has chosen none."""

    settings: HomeSettings
    products: list[ProductSummary]
    categories: list[CategoryTile]
