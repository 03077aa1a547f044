"""Response bodies for product search."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

SEARCH_CHARS_MAX: Final = 100  # the longest SKU


class Sort(StrEnum):
    """The sort order. `price` and `-price` use each product's lowest price.

    Without search terms, `relevance` is equivalent to `name`.
    """

    RELEVANCE = "relevance"
    NAME = "name"
    PRICE = "price"
    PRICE_DESCENDING = "-price"
    NEWEST = "newest"


class ProductSummary(Struct, frozen=True):
    """A product in a list, summarising its active variants.

    - `sku`, `price`, `former_price` (0 if none), `prior_price`, `net_quantity`: taken from the cheapest variant.
    - `variants`: the number of variants.
    - `available`: their total sellable units, or null if any variant's stock is not tracked.
    - `picture`: the hash of the first image, or empty.
    - `is_similar`: true if the product is not an exact match.
    """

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
    """The handles of the products for sale in one part of the sitemap. `parts` is the total number of parts."""

    handles: list[str]
    parts: int


class CategoryCount(Struct, frozen=True):
    """A category, with the number of matches in it and its descendants. `depth` is 0 for top-level categories."""

    id: int
    name: str
    depth: int
    count: int


class ProductList(Struct, frozen=True):
    """One page of products. If `has_more` is true, `next_cursor` fetches the next page.

    - `count`: the total across all pages. Null when filtering by `in_stock`, and for partial results.
    - `categories`: a menu in tree order, containing the top-level categories and the children of the selected category
      and its ancestors, at most 200 per parent. Other categories without matches are omitted.
    - `is_approximate`: true if nothing matches the search terms exactly, so the results match similar words.
    - `similar_count`: how many of the `count` products have `is_similar` set.
    """

    data: list[ProductSummary]
    has_more: bool
    next_cursor: str | None
    count: int | None
    categories: list[CategoryCount]
    is_approximate: bool = False
    similar_count: int = 0
