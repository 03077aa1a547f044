"""The response to a search for products."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

SEARCH_CHARS_MAX: Final = 100  # the longest SKU


class Sort(StrEnum):
    """The order of a list. `price` is by the lowest price of each product, and `-price` is the reverse. Without words
    to look for, `relevance` is the same as `name`."""

    RELEVANCE = "relevance"
    NAME = "name"
    PRICE = "price"
    PRICE_DESCENDING = "-price"
    NEWEST = "newest"


class ProductSummary(Struct, frozen=True):
    """A product in a list, once for all its variants. `sku`, `price` and `former_price` (0 if there is none) are those
    of the cheapest variant. `variants` is their number. `available` is the sum of their units that can be sold, or
    null if the stock of one is not counted. `picture` is the hash of the first image, or empty. `net_quantity` and
    `prior_price` are those of the cheapest variant too. `is_similar` marks a product that is not an exact match."""

    id: int
    handle: str
    name: str
    currency: str
    sku: str
    price: int
    former_price: int
    highest_price: int
    variants: int
    available: int | None
    picture: str
    is_active: bool
    net_quantity: str = ""
    prior_price: int = 0
    is_similar: bool = False


class SitemapPart(Struct, frozen=True):
    """The handles of the products for sale in one part of the catalogue. `parts` is the number of all parts."""

    handles: list[str]
    parts: int


class CategoryCount(Struct, frozen=True):
    """A category, and how many products the search finds in it and below it. `depth` is 0 at the top of the tree."""

    id: int
    name: str
    depth: int
    count: int


class ProductList(Struct, frozen=True):
    """One page of products. If `has_more` is true, `next_cursor` leads to the next page. `count` is the number of
    products on all pages; it is null with `in_stock`, and in a partial list. `categories` is a menu in the order of
    the tree: the top categories, and those directly below the chosen category and below its ancestors. It leaves out
    other categories in which the search finds nothing. `is_approximate` is true if no product has the words as they
    were typed, and these products have similar words. `similar_count` is the part of `count` with `is_similar`."""

    data: list[ProductSummary]
    has_more: bool
    next_cursor: str | None
    count: int | None
    categories: list[CategoryCount]
    is_approximate: bool = False
    similar_count: int = 0
