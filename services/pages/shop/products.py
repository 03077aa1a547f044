"""The list of products."""

from __future__ import annotations

from typing import Final

from services.pages.product_list import PARAMETERS, read_listing
from services.pages.rendering import View
from services.pages.routing import Page
from services.pages.shop import cart
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit


async def show_products(visit: Visit) -> View:
    is_active = "true" if visit.is_staff else None
    listing, countries = await read_listing(visit, is_active=is_active), await cart.read_countries(visit)
    category = next((one for one in listing.page.categories if str(one.id) == visit.parameter("category")), None)
    if category is None and visit.parameter("category"):  # a link to a category that was deleted
        raise Refusal("not_found", 404)
    canonical = f"/?category={category.id}" if category else "/"
    return View("shop/products.html", canonical=canonical, listing=listing, category=category, countries=countries)


PAGES: Final = [Page("/", show_products, shared=PARAMETERS)]
