"""The home page editor."""

from __future__ import annotations

from typing import Final

from services.contracts import home
from services.contracts.catalogue.product_lists import SEARCH_CHARS_MAX, ProductList
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.shop.product import read_categories
from services.pages.visitor.backend import invalid_field
from services.pages.visitor.visit import Visit

_HOME_PATH: Final = "/v1/shop/home"
_BANNER_PATH: Final = "/v1/shop/banner"


async def show_home(visit: Visit) -> View:
    body, etag = await visit.orders.find_with_etag(_HOME_PATH, home.HomeBody)
    categories = [(str(category.id), " › ".join(category.path)) for category in await read_categories(visit)]
    return View("staff/home.html", home=body, etag=etag, categories=categories, limits=home)


async def save(visit: Visit) -> None:
    """Save the home page. If the `product` field contains a search query, feature its top result."""
    products = _parse_ids(visit, "products")
    categories = _parse_ids(visit, "categories")
    if query := visit.text("product")[:SEARCH_CHARS_MAX]:
        results = await visit.orders.get("/v1/products", ProductList, q=query, is_active="true", limit=1)
        if not results.data:
            raise invalid_field("product", "no_such_product")
        products.append(results.data[0].id)
    for name, ids, limit in (
        ("product", products, home.FEATURED_PRODUCTS_MAX),
        ("categories", categories, home.CATEGORY_TILES_MAX),
    ):
        if len(ids) > limit:
            raise invalid_field(name, "too_many_featured")
    text_fields = {name: visit.text(name) for name in ("headline", "intro")}
    body = {**text_fields, "product_ids": products, "category_ids": categories}
    await visit.save(visit.orders, "PUT", _HOME_PATH, body)
    if visit.uploads:
        await visit.orders.send("PUT", _BANNER_PATH, visit.uploads[0])
    elif "no_banner" in visit.form:
        await visit.orders.send("DELETE", _BANNER_PATH)
    visit.flash(N_("Your changes have been saved."))


def _parse_ids(visit: Visit, name: str) -> list[int]:
    values = visit.selected_values(name)
    if not all(value.isdecimal() and len(value) <= 16 for value in values):  # ids have 16 digits
        raise invalid_field(name, "invalid_value")
    return list(map(int, values))


PAGES: Final = [Page("/staff/home", show_home, Access.STAFF, {"save": save})]
