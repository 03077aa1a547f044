"""The list of products."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from services.contracts.catalogue import SkuBody, escaped
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.shop import cart
from services.pages.shop.product import read_categories
from services.pages.visit import Visit
from services.shared.web import paging

PRODUCTS_SHOWN: Final = 24  # full rows with two, three, four or six columns
_WORDS_CHARS_MAX: Final = 100  # the order service takes no more


class Stock(Struct, frozen=True):
    """The stock of a product. Customers get `available`, and staff get the other three numbers."""

    sku: str
    available: int | None = 0
    on_hand: int = 0
    reserved: int = 0
    allocated: int = 0

    @property
    def for_sale(self) -> int:
        return self.available or self.on_hand


async def stock_of(visit: Visit, products: Iterable[SkuBody]) -> dict[str, Stock]:
    """Return the stock of at most 100 products, by SKU. Raises `Refusal`."""
    stock = {product.sku: Stock(product.sku) for product in products}
    found = await visit.orders.get("/v1/stock", list[Stock], skus=",".join(map(escaped, stock))) if stock else []
    return stock | {one.sku: one for one in found}


async def categories(visit: Visit) -> dict[str, str]:
    """Return the categories, each with its name for people. Raises `Refusal`."""
    return {str(category.id): category.name for category in await read_categories(visit)}


async def product_list(visit: Visit, template: str, **filters: str | None) -> View:
    """Return a page of the products that the address asks for, with their stock. Raises `Refusal`."""

    async def found() -> tuple[paging.Page[SkuBody], dict[str, Stock]]:
        page = await visit.orders.page(
            "/v1/products",
            paging.Page[SkuBody],
            PRODUCTS_SHOWN,
            q=visit.parameter("q")[:_WORDS_CHARS_MAX],
            category=visit.parameter("category"),
            starting_after=visit.parameter("starting_after"),
            **filters,
        )
        return page, await stock_of(visit, page.data)

    (page, stock), names, countries = await asyncio.gather(found(), categories(visit), cart.read_countries(visit))
    return View(template, page=page, stock=stock, categories=names, countries=countries)


async def show_products(visit: Visit) -> View:
    return await product_list(visit, "shop/products.html", is_active="true" if visit.is_staff else None)


PAGES: Final = [Page("/", show_products)]
