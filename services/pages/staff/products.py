"""The back office's products: prices, pictures, and stock."""

from __future__ import annotations

import asyncio
import re
from typing import Final

from services.contracts.catalogue import AdjustmentBody, ProductBody
from services.contracts.currencies import MINOR_DIGITS
from services.pages.backend import Refusal, wrong_field
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.shop.products import SKU, categories, product_list, stock_of
from services.pages.visit import Visit
from services.pages.wording import N_
from services.shared.web import paging

_ADJUSTMENTS_SHOWN: Final = 10
_CURRENCIES: Final = [(code, code) for code in sorted(MINOR_DIGITS)]
_FILTERS: Final = {
    "active": {"is_active": "true"},
    "archived": {"is_active": "false"},
    "sold_out": {"is_active": "true", "in_stock": "false"},
}


async def show_products(visit: Visit) -> View:
    return await product_list(visit, "staff/products.html", **_FILTERS.get(visit.parameter("show"), {}))


async def show_new_product(visit: Visit) -> View:
    return View("staff/new_product.html", categories=await categories(visit), currencies=_CURRENCIES)


async def show_product(visit: Visit) -> View:
    path = _path(visit)
    reply = await visit.orders.send("GET", path)
    product, after = reply.decoded(ProductBody), visit.parameter("starting_after")
    stock, adjustments, names = await asyncio.gather(
        stock_of(visit, [product]),
        visit.orders.get(
            f"{path}/stock/adjustments", paging.Page[AdjustmentBody], limit=_ADJUSTMENTS_SHOWN, starting_after=after
        ),
        categories(visit),
    )
    return View(
        "staff/product.html",
        product=product,
        etag=reply.headers["ETag"],
        stock=stock[product.sku],
        adjustments=adjustments,
        categories=names,
        currencies=_CURRENCIES,
    )


def _path(visit: Visit, rest: str = "") -> str:
    return f"/v1/products/{visit.part('sku')}{rest}"


def _product(visit: Visit) -> dict[str, object]:
    """Return the form as a body for the order service. Raises `Refusal`."""
    category = "-".join(visit.text("category").lower().replace("-", " ").split())
    if not re.fullmatch(r"[a-z0-9-]*", category):
        raise wrong_field("category", "invalid_category")
    return {
        "name": visit.text("name"),
        "description": visit.text("description"),
        "category": category,
        "price": visit.amount("price", visit.text("currency")),
        "currency": visit.text("currency"),
        "customer_limit": visit.number("customer_limit", 0),
        "tax_class": visit.text("tax_class").lower(),
        "weight_g": visit.number("weight_g", 0),
        "is_active": bool(visit.text("is_active")),
    }


async def create(visit: Visit) -> str:
    sku = visit.name("sku")
    try:
        await visit.orders.send("PUT", f"/v1/products/{sku}", _product(visit), headers={"If-None-Match": "*"})
    except Refusal as refusal:
        raise Refusal("sku_taken", 409) if refusal.code == "precondition_failed" else refusal from None
    visit.say(N_("The product is created. Now give it stock and a picture."))
    return f"/staff/products/{sku}"


async def save(visit: Visit) -> None:
    await visit.orders.send("PUT", _path(visit), _product(visit), headers={"If-Match": visit.header_value("etag")})
    visit.say(N_("Your changes are saved."))


async def adjust_stock(visit: Visit) -> None:
    await visit.command(_path(visit, "/stock"), {"delta": visit.number("delta"), "reason": visit.text("reason")})
    visit.say(N_("The stock is changed."))


async def upload_picture(visit: Visit) -> None:
    if not visit.uploads:
        raise Refusal("invalid_picture")
    headers = {"Content-Type": "application/octet-stream"}
    await visit.orders.send("PUT", _path(visit, "/picture"), visit.uploads[0], headers=headers)
    visit.say(N_("The picture is saved."))


async def remove_picture(visit: Visit) -> None:
    await visit.orders.send("DELETE", _path(visit, "/picture"))
    visit.say(N_("The picture is removed."))


_ACTIONS: Final = {"save": save, "stock": adjust_stock, "picture": upload_picture, "remove-picture": remove_picture}
PAGES: Final = [
    Page("/staff/products", show_products, Who.STAFF),
    Page("/staff/new-product", show_new_product, Who.STAFF, {"create": create}),
    Page(f"/staff/products/{SKU}", show_product, Who.STAFF, _ACTIONS),
]
