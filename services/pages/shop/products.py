"""The home page and product listings."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec
from aiohttp import web
from markupsafe import Markup

from services.contracts.catalogue.product_lists import ProductSummary, Sort
from services.contracts.catalogue.products import quote_segment
from services.contracts.catalogue.unit_prices import unit_price_data
from services.contracts.currencies import format_decimal
from services.contracts.home import HomeBody
from services.contracts.shop import logo_hash
from services.pages.presentation.product_list import LISTING_PARAMETERS, read_listing
from services.pages.serving.rendering import IMAGE_CACHE_CONTROL, View
from services.pages.serving.routing import Moved, Page
from services.pages.shop import cart
from services.pages.shop.redirects import read_category_redirects
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit


async def show_home(visit: Visit) -> View:
    if any(map(visit.parameter, LISTING_PARAMETERS)):
        return await show_products(visit)
    is_active = "true" if visit.is_staff else None
    listing = await read_listing(visit, is_active=is_active, sort=Sort.NEWEST, sold_out_last="true")
    home, countries = await asyncio.gather(visit.get_shared("/v1/shop/home", HomeBody), cart.read_countries(visit))
    return View("shop/products.html", canonical="/", home=home, listing=listing, category=None, countries=countries)


async def show_products(visit: Visit) -> View:
    is_active = "true" if visit.is_staff else None
    sold_out_last = None if visit.parameter("sort") else "true"
    listing = await read_listing(visit, is_active=is_active, include_similar="true", sold_out_last=sold_out_last)
    countries = await cart.read_countries(visit)
    category = next((entry for entry in listing.page.categories if str(entry.id) == visit.parameter("category")), None)
    if category is None and visit.parameter("category"):  # a link to a category that was deleted
        for redirect in await read_category_redirects(visit):
            if str(redirect.former_id) == visit.parameter("category") and redirect.id != redirect.former_id:
                raise Moved(str(visit.request.rel_url.update_query(category=redirect.id)))
        raise Refusal("not_found", 404)
    return View(
        "shop/products.html",
        canonical=f"/?category={category.id}" if category else "/products",
        home=None,
        listing=listing,
        category=category,
        countries=countries,
        item_list=_item_list(visit.site.public_url, listing.page.data) if category else "",
    )


def _item_list(origin: str, products: list[ProductSummary]) -> Markup:
    """Return a listing's schema.org JSON-LD. Building it in a template is several times slower."""
    items = []
    for position, product in enumerate(products, 1):
        offers: dict[str, object] = {
            "@type": "AggregateOffer",
            "lowPrice": format_decimal(product.price, product.currency),
            "highPrice": format_decimal(product.highest_price, product.currency),
            "priceCurrency": product.currency,
            "availability": f"https://schema.org/{'OutOfStock' if product.available == 0 else 'InStock'}",
        }
        if product.net_quantity and product.variants == 1:
            offers["priceSpecification"] = unit_price_data(product.price, product.currency, product.net_quantity)
        url = f"{origin}/products/{quote_segment(product.handle)}"
        item = {"@type": "Product", "name": product.name, "url": url, "offers": offers}
        items.append({"@type": "ListItem", "position": position, "item": item})
    data = msgspec.json.encode({"@context": "https://schema.org", "@type": "ItemList", "itemListElement": items})
    return Markup(data.decode().replace("<", r"\u003c"))  # noqa: S704  # escaping "<" prevents "</script>"


async def serve_banner(visit: Visit) -> web.Response:
    """Proxy the home page banner. Cached pages may request an outdated hash, and receive the current image."""
    reply = await visit.orders.send("GET", "/v1/shop/banner")
    headers = {"Cache-Control": IMAGE_CACHE_CONTROL if visit.parameter("v") == logo_hash(reply.body) else "no-cache"}
    return web.Response(body=reply.body, content_type="image/webp", headers=headers)


PAGES: Final = [
    Page("/", show_home, shared=LISTING_PARAMETERS),
    Page("/products", show_products, shared=LISTING_PARAMETERS),
    Page("/banner", serve_banner, shared=("v",), is_file=True),
]
