"""The home page editor."""

from __future__ import annotations

from typing import Final

from services.contracts import home
from services.contracts.catalogue.product_lists import SEARCH_CHARS_MAX, ProductList
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who
from services.pages.shop.product import read_categories
from services.pages.visitor.backend import wrong_field
from services.pages.visitor.visit import Visit

_HOME: Final = "/v1/shop/home"
_BANNER: Final = "/v1/shop/banner"


async def show_home(visit: Visit) -> View:
    reply = await visit.orders.send("GET", _HOME)
    categories = [(str(one.id), " › ".join(one.path)) for one in await read_categories(visit)]
    body, etag = reply.decoded(home.HomeBody), reply.headers["ETag"]
    return View("staff/home.html", home=body, etag=etag, categories=categories, limits=home)


async def save(visit: Visit) -> None:
    """Save the home page. If the `product` field contains a search query, feature its top result."""
    products, categories = _ids(visit, "products"), _ids(visit, "categories")
    if words := visit.text("product")[:SEARCH_CHARS_MAX]:
        found = await visit.orders.get("/v1/products", ProductList, q=words, is_active="true", limit=1)
        if not found.data:
            raise wrong_field("product", "no_such_product")
        products.append(found.data[0].id)
    for name, ids, most in (("product", products, home.FEATURED_MAX), ("categories", categories, home.TILES_MAX)):
        if len(ids) > most:
            raise wrong_field(name, "too_many_featured")
    texts = {name: visit.text(name) for name in ("headline", "intro")}
    etag = visit.header_value("etag")
    headers = {"If-None-Match": "*"} if etag == '"0"' else {"If-Match": etag}
    body = {**texts, "product_ids": products, "category_ids": categories}
    saved = await visit.orders.send("PUT", _HOME, body, headers=headers)
    visit.form["etag"] = saved.headers["ETag"]  # if the image is rejected, the redisplayed form needs the new ETag
    if visit.uploads:
        await visit.orders.send("PUT", _BANNER, visit.uploads[0])
    elif "no_banner" in visit.form:
        await visit.orders.send("DELETE", _BANNER)
    visit.say(N_("Your changes have been saved."))


def _ids(visit: Visit, name: str) -> list[int]:
    values = visit.chosen(name)
    if not all(value.isdecimal() and len(value) <= 16 for value in values):  # ids have 16 digits
        raise wrong_field(name, "invalid_value")
    return list(map(int, values))


PAGES: Final = [Page("/staff/home", show_home, Who.STAFF, {"save": save})]
