"""The list of products, the page of one product, and its picture."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from aiohttp import web
from msgspec import Struct

from services.contracts.catalogue import CategoryBody, ProductBody
from services.pages.backend import Refusal
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.shop import cart
from services.pages.shop.paying import unpaid_order
from services.pages.visit import Visit
from services.pages.wording import category_name
from services.shared.web import paging

SKU: Final = "{sku:[A-Za-z0-9][A-Za-z0-9._-]*}"
PRODUCTS_SHOWN: Final = 24  # full rows with two, three, four or six columns
_CATEGORIES_SHOWN: Final = 100  # the most that one request gives. Products of further categories are found by search
_WORDS_CHARS_MAX: Final = 100  # the order service takes no more
_ETAGS_CHARS_MAX: Final = 1000  # a cache sends one or two. The pages take larger headers than the order service does


class Stock(Struct, frozen=True):
    """The stock of a product. Customers get `available`, and staff get the other three numbers."""

    sku: str
    available: int = 0
    on_hand: int = 0
    reserved: int = 0
    allocated: int = 0

    @property
    def for_sale(self) -> int:
        return self.available or self.on_hand


async def stock_of(visit: Visit, products: Iterable[ProductBody]) -> dict[str, Stock]:
    """Return the stock of at most 100 products, by SKU. Raises `Refusal`."""
    stock = {product.sku: Stock(product.sku) for product in products}
    found = await visit.orders.get("/v1/stock", list[Stock], skus=",".join(stock)) if stock else []
    return stock | {one.sku: one for one in found}


async def categories(visit: Visit) -> dict[str, str]:
    """Return the categories, each with its name for people. Raises `Refusal`."""
    page = await visit.orders.get("/v1/categories", paging.Page[CategoryBody], limit=_CATEGORIES_SHOWN)
    return {category.name: category_name(category.name) for category in page.data}


async def product_list(visit: Visit, template: str, **filters: str | None) -> View:
    """Return a page of the products that the address asks for, with their stock. Raises `Refusal`."""

    async def found() -> tuple[paging.Page[ProductBody], dict[str, Stock]]:
        page = await visit.orders.page(
            "/v1/products",
            paging.Page[ProductBody],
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


async def show_product(visit: Visit) -> View:
    product = await visit.orders.get(f"/v1/products/{visit.part('sku')}", ProductBody)
    if not product.is_active:
        raise Refusal("not_found", 404)
    stock, countries = await asyncio.gather(stock_of(visit, [product]), cart.read_countries(visit))
    available = stock[product.sku].for_sale
    unpaid = None if available else await unpaid_order(visit)
    has_last_piece = unpaid is not None and any(line.sku == product.sku for line in unpaid.lines)
    unpaid = unpaid if has_last_piece else None
    return View("shop/product.html", product=product, available=available, unpaid=unpaid, countries=countries)


async def read_picture(visit: Visit) -> web.Response:
    """Pass a picture on from the order service, with its headers for caches."""
    known = visit.request.headers.get("If-None-Match", "")
    reply = await visit.orders.send(
        "GET",
        f"/v1/products/{visit.part('sku')}/picture/{visit.part('size')}",
        parameters={"v": visit.parameter("v")},
        headers={"If-None-Match": known} if 0 < len(known) <= _ETAGS_CHARS_MAX and known.isascii() else None,
    )
    headers = {name: reply.headers[name] for name in ("Cache-Control", "ETag") if name in reply.headers}
    # Never pass on the type. Somebody who has taken over the order service could send a page with a script.
    return web.Response(status=reply.status, body=reply.body or None, content_type="image/webp", headers=headers)


PAGES: Final = [
    Page("/", show_products),
    Page(f"/products/{SKU}", show_product, actions={"add": cart.add}),
    Page(f"/pictures/{SKU}/{{size:small|large}}", read_picture, is_file=True),
]
