"""The page of one product, and the images.

Each value of an option is a link to a variant. So the price, the stock and the image on the page are always those of
the variant that its button puts into the cart, also without JavaScript.
"""

from __future__ import annotations

import asyncio
import re
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import urlencode

import nh3
from aiohttp import web
from markupsafe import Markup

from services.contracts.catalogue.descriptions import plain_text
from services.contracts.catalogue.product_lists import ProductList, ProductSummary
from services.contracts.catalogue.products import TEXT_CHARS_MAX, CategoryBody, ProductBody, VariantBody, escaped
from services.pages.serving.rendering import IMAGE_CACHING, View
from services.pages.serving.routing import Moved, Page, redirect
from services.pages.shop import cart
from services.pages.shop.paying import unpaid_order
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.http.admission import Stage

_SUMMARY_CHARS_MAX: Final = 300  # search engines show less, and the page has the whole description
_SUMMARY_HTML_CHARS: Final = 2000  # that a summary is made from. A whole description may cost more than its page
_RELATED_SHOWN: Final = 4  # one row


class Choice(NamedTuple):
    """One value of an option, and the variant that it leads to. If `is_exact` is false, the value does not exist
    together with the other chosen values."""

    value: str
    variant: VariantBody
    is_exact: bool


def choices(variants: list[VariantBody], chosen: VariantBody, option: int) -> list[Choice]:
    """Return the values of the option at this place. Each leads to the variant that differs least from the chosen one,
    and of these to one that is in stock."""

    def distance(variant: VariantBody) -> tuple[int, bool]:
        pairs = enumerate(zip(variant.options, chosen.options, strict=True))
        return sum(one != other for place, (one, other) in pairs if place != option), variant.available == 0

    by_value: dict[str, list[VariantBody]] = {}
    for variant in variants:
        by_value.setdefault(variant.options[option], []).append(variant)
    nearest = {value: min(group, key=distance) for value, group in by_value.items()}
    return [Choice(value, variant, not distance(variant)[0]) for value, variant in nearest.items()]


async def read_categories(visit: Visit) -> list[CategoryBody]:
    """Return all categories, each one after its parent. Raises `Refusal`."""
    return (await visit.setting("/v1/categories", paging.Page[CategoryBody])).data


async def show_product(visit: Visit) -> View:
    """Show the product with this handle. If there is none, try it as a SKU: people type these from a label."""
    handle = visit.part("handle").encode(errors="replace").decode()  # an address may have bytes that are not UTF-8
    product, countries = await asyncio.gather(
        visit.orders.find(f"/v1/catalogue/handles/{escaped(handle)}", ProductBody), cart.read_countries(visit)
    )
    has_moved = product is not None and product.handle != handle
    wanted = visit.text("sku") or visit.parameter("sku")
    if product is None:
        sold = await cart.read_sku(visit, handle)
        product = await visit.orders.get(f"/v1/catalogue/products/{sold.product_id}", ProductBody)
        wanted = wanted or sold.sku
    variants = [variant for variant in product.variants if variant.is_active]  # staff also get the others
    if not (product.is_active and variants):
        raise Refusal("not_found", 404)
    canonical = f"/products/{escaped(product.handle)}"
    if has_moved and not visit.form:  # a refused form stays, with its reason
        raise Moved(f"{canonical}?{urlencode({'sku': wanted}, errors='replace')}" if wanted else canonical)
    chosen = min(variants, key=lambda variant: (variant.sku != wanted, variant.available == 0))
    unpaid = await unpaid_order(visit) if chosen.available == 0 else None
    has_last_unit = unpaid and not unpaid.is_unreserved and any(line.sku == chosen.sku for line in unpaid.lines)
    shown = visit.parameter("image") or chosen.picture
    deepest = max(product.categories, key=lambda category: len(category.path), default=None)
    category_path, related = await asyncio.gather(_category_path(visit, deepest), _related(visit, product, deepest))
    return View(
        "shop/product.html",
        canonical=canonical,
        product=product,
        variant=chosen,
        is_gone=wanted not in ("", chosen.sku),
        options=[(place, choices(variants, chosen, place)) for place in range(len(product.options))],
        image=min(product.pictures, key=lambda image: image.hash != shown, default=None),
        category_path=category_path,
        related=related,
        description=_cleaned(product.description),
        summary=_summary(product.description),
        unpaid=unpaid if has_last_unit else None,
        countries=countries,
    )


def _summary(description: str) -> str:
    next_tag = description.find("<", _SUMMARY_HTML_CHARS)
    return plain_text(description if next_tag < 0 else description[:next_tag])[:_SUMMARY_CHARS_MAX]


@lru_cache(64)  # the parser is slow for thousands of open tags
def _cleaned(description: str) -> Markup:
    """Clean a description once more. Somebody who has taken over the order service must not get a form into a page.
    All headings get the level below the product's name, because a screen reader expects that no level is left out."""
    return Markup(re.sub(r"<(/?)h[1-6]\b", r"<\1h2", nh3.clean(description)))  # noqa: S704


async def _related(visit: Visit, product: ProductBody, category: CategoryBody | None) -> list[ProductSummary]:
    """Return the newest other products of a category, those in stock first. Return none while the search is
    unavailable or slow, because the product can be sold without them."""
    if category is None:
        return []
    query = f"category={category.id}&sort=newest&limit={2 * _RELATED_SHOWN}&is_active=true&allow_partial=true"
    reading = visit.setting(f"/v1/products?{query}", ProductList, is_always_cached=True)
    found = await visit.optional(None, reading)
    others = [one for one in found.data if one.id != product.id] if found else []
    return sorted(others, key=lambda one: one.available == 0)[:_RELATED_SHOWN]


async def _category_path(visit: Visit, deepest: CategoryBody | None) -> list[CategoryBody]:
    """Return a category with those above it, from the top down."""
    if deepest is None or not deepest.parent_id:
        return [deepest] if deepest else []
    above = {deepest.path[:depth] for depth in range(len(deepest.path))}
    return [*(category for category in await read_categories(visit) if category.path in above), deepest]


async def show_variant(visit: Visit) -> web.Response:
    """Lead from a line of a cart, which knows only a SKU, to the page of its product."""
    sold = await cart.read_sku(visit, visit.parameter("sku"))
    return redirect(f"/products/{escaped(sold.handle)}?{urlencode({'sku': sold.sku})}")


async def read_image(visit: Visit) -> web.Response:
    """Pass an image on from the order service."""
    reply = await visit.orders.send("GET", f"/v1/pictures/{visit.part('hash')}/{visit.part('size')}")
    # Never pass on the type. Somebody who has taken over the order service could send a page with a script.
    return web.Response(body=reply.body, content_type="image/webp", headers={"Cache-Control": IMAGE_CACHING})


PAGES: Final = [
    Page(
        f"/products/{{handle:[^/]{{1,{TEXT_CHARS_MAX}}}}}",
        show_product,
        actions={"add": cart.add},
        shared=("sku", "image"),
        stage=Stage.CART,
    ),
    Page("/variant", show_variant),
    Page("/pictures/{hash:[A-Za-z0-9_-]{1,64}}/{size:small|large}", read_image, is_file=True),
]
