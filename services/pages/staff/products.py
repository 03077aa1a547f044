"""The back office product list."""

from __future__ import annotations

import asyncio
from typing import Final

from services.pages.presentation.product_list import read_listing
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.shop.product import read_categories
from services.pages.visitor.visit import Visit

_FILTERS: Final = {
    "active": {"is_active": "true"},
    "archived": {"is_active": "false"},
    "sold_out": {"is_active": "true", "in_stock": "false"},
}


async def show_products(visit: Visit) -> View:
    filters = _FILTERS.get(visit.parameter("show"), {})
    listing, categories = await asyncio.gather(read_listing(visit, **filters), read_categories(visit))
    choices = [(str(category.id), " › ".join(category.path)) for category in categories]
    return View("staff/products.html", listing=listing, categories=choices)


PAGES: Final = [Page("/staff/products", show_products, Access.STAFF)]
