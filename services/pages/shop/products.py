"""The list of products."""

from __future__ import annotations

import asyncio
from typing import Final

from services.pages.product_list import read_listing
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.shop import cart
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit


async def show_products(visit: Visit) -> View:
    is_active = "true" if visit.is_staff else None
    listing, countries = await asyncio.gather(read_listing(visit, is_active=is_active), cart.read_countries(visit))
    category = next((one for one in listing.page.categories if str(one.id) == visit.parameter("category")), None)
    if category is None and visit.parameter("category"):  # a link to a category that was deleted
        raise Refusal("not_found", 404)
    return View("shop/products.html", listing=listing, category=category, countries=countries)


PAGES: Final = [Page("/", show_products)]
