"""Product search for the listings in the storefront and the back office."""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from services.contracts.catalogue.product_lists import SEARCH_CHARS_MAX, ProductList, ProductSummary, Sort
from services.contracts.catalogue.products import PRICE_MAX
from services.contracts.currencies import MINOR_DIGITS
from services.pages.presentation.wording import N_
from services.pages.visitor.visit import Visit

PRODUCTS_PER_PAGE: Final = 24  # full rows with two, three, four or six columns
LISTING_PARAMETERS: Final = ("q", "category", "currency", "min_price", "max_price", "sort", "starting_after")
_REQUESTS_MAX: Final = 4  # per page; only a stock filter or huge variant counts need more than one
_SORT_LABELS: Final = {
    Sort.RELEVANCE: N_("Best match"),
    Sort.NAME: N_("Name"),
    Sort.PRICE: N_("Price, low to high"),
    Sort.PRICE_DESCENDING: N_("Price, high to low"),
    Sort.NEWEST: N_("Newest"),
}


class Listing(Struct, frozen=True):
    """A page of products and the state of its filter form.

    - `sorts`: the sort options, as (value, label) pairs.
    - `currency`: the currency of the price filters. It may be empty if there are no products.
    - `wrong_prices`: the names of the price fields that could not be parsed.
    """

    page: ProductList
    sorts: list[tuple[str, str]]
    currency: str
    wrong_prices: list[str]


async def read_listing(visit: Visit, **filters: str | None) -> Listing:
    """Search for products using the request's query string and any extra `filters`. Raises `Refusal`."""
    query = visit.parameter("q")[:SEARCH_CHARS_MAX]
    sort = visit.parameter("sort")
    currency = visit.parameter("currency")
    currency = currency if currency in MINOR_DIGITS else ""
    raw_prices = {name: text for name in ("min_price", "max_price") if currency and (text := visit.parameter(name))}
    prices = {name: visit.reader.parse_amount(text, currency) for name, text in raw_prices.items()}
    parameters: dict[str, str | int | None] = {
        "q": query,
        "allow_partial": "true",
        "sort": sort if sort in _SORT_LABELS else None,
        "category": visit.parameter("category"),
        "currency": currency if prices else None,
        **{name: min(price, PRICE_MAX) for name, price in prices.items() if price is not None},
        **filters,
    }
    products: list[ProductSummary] = []
    cursor = visit.parameter("starting_after")
    for _ in range(_REQUESTS_MAX):
        remaining = PRODUCTS_PER_PAGE - len(products)
        page = await visit.orders.get("/v1/products", ProductList, limit=remaining, starting_after=cursor, **parameters)
        products += page.data
        if len(products) == PRODUCTS_PER_PAGE or page.next_cursor is None:
            break
        cursor = page.next_cursor
    return Listing(
        replace(page, data=products),
        [
            (key.value, visit.reader.text(label))
            for key, label in _SORT_LABELS.items()
            if query or key is not Sort.RELEVANCE
        ],
        products[0].currency if products else currency,
        [name for name, price in prices.items() if price is None],
    )
