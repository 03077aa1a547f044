"""The back office's list of products."""

from __future__ import annotations

from typing import Final

from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.shop.products import product_list
from services.pages.visit import Visit

_FILTERS: Final = {
    "active": {"is_active": "true"},
    "archived": {"is_active": "false"},
    "sold_out": {"is_active": "true", "in_stock": "false"},
}


async def show_products(visit: Visit) -> View:
    return await product_list(visit, "staff/products.html", **_FILTERS.get(visit.parameter("show"), {}))


PAGES: Final = [Page("/staff/products", show_products, Who.STAFF)]
