"""The product page and product images.

Each option value links to a variant, so the displayed price, stock and image always match the variant that is added to
the cart, even without JavaScript.
"""

from __future__ import annotations

import asyncio
import re
from functools import lru_cache
from typing import Final, NamedTuple
from urllib.parse import urlencode

from aiohttp import web
from markupsafe import Markup

from services.contracts.catalogue.descriptions import plain_text, sanitise
from services.contracts.catalogue.product_lists import ProductList, ProductSummary
from services.contracts.catalogue.products import TEXT_CHARS_MAX, CategoryBody, ProductBody, VariantBody, quote_segment
from services.pages.serving.rendering import IMAGE_CACHE_CONTROL, View
from services.pages.serving.routing import Moved, Page, redirect
from services.pages.serving.waiting_room import QUEUED_ADD_PATH, queued_item
from services.pages.shop import cart
from services.pages.shop.paying import unpaid_order
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.api import paging
from services.shared.http.admission import Stage
from services.shared.store.ids import is_future

_SUMMARY_CHARS_MAX: Final = 300  # more than search engines display
_SUMMARY_HTML_CHARS: Final = 2000  # parsing a whole description can take longer than rendering the page
_RELATED_MAX: Final = 4  # one row


class Choice(NamedTuple):
    """An option value and the variant it links to.

    `is_exact` is false if no variant combines this value with the other selected values.
    """

    value: str
    variant: VariantBody
    is_exact: bool


def option_choices(variants: list[VariantBody], selected: VariantBody, option: int) -> list[Choice]:
    """Return the choices for the option at this index. Each links to the variant closest to the selected one."""

    def distance(variant: VariantBody) -> tuple[int, bool]:
        pairs = enumerate(zip(variant.options, selected.options, strict=True))
        return sum(value != other for index, (value, other) in pairs if index != option), variant.available == 0

    by_value: dict[str, list[VariantBody]] = {}
    for variant in variants:
        by_value.setdefault(variant.options[option], []).append(variant)
    nearest = {value: min(group, key=distance) for value, group in by_value.items()}
    return [Choice(value, variant, not distance(variant)[0]) for value, variant in nearest.items()]


async def read_categories(visit: Visit) -> list[CategoryBody]:
    """Return all categories, parents before their children. Raises `Refusal`."""
    return (await visit.get_shared("/v1/categories", paging.Page[CategoryBody])).data


async def show_product(visit: Visit) -> View:
    """Show a product by its handle, falling back to a SKU lookup because people copy SKUs from labels."""
    handle = visit.path_param("handle").encode(errors="replace").decode()  # the URL may contain invalid UTF-8
    product, countries = await asyncio.gather(
        visit.orders.find(f"/v1/catalogue/handles/{quote_segment(handle)}", ProductBody), cart.read_countries(visit)
    )
    has_moved = product is not None and product.handle != handle
    requested_sku = visit.text("sku") or visit.parameter("sku")
    if product is None:
        item = await cart.read_sku(visit, handle)
        product = await visit.orders.get(f"/v1/catalogue/products/{item.product_id}", ProductBody)
        requested_sku = requested_sku or item.sku
    variants = [variant for variant in product.variants if variant.is_active]  # staff also receive inactive variants
    if not (product.is_active and variants):
        raise Refusal("not_found", 404)
    canonical = f"/products/{quote_segment(product.handle)}"
    if has_moved and not visit.form:  # redirecting a rejected form would lose its error
        raise Moved(
            f"{canonical}?{urlencode({'sku': requested_sku}, errors='replace')}" if requested_sku else canonical
        )
    selected = min(variants, key=lambda variant: (variant.sku != requested_sku, variant.available == 0))
    unpaid = await unpaid_order(visit) if selected.available == 0 else None
    reserves_last_unit = unpaid and not unpaid.is_unreserved and any(line.sku == selected.sku for line in unpaid.lines)
    image_hash = visit.parameter("image") or selected.picture
    leaf_category = max(product.categories, key=lambda category: len(category.path), default=None)
    category_path, related = await asyncio.gather(
        _category_path(visit, leaf_category), _related_products(visit, product, leaf_category)
    )
    return View(
        "shop/product.html",
        canonical=canonical,
        product=product,
        variant=selected,
        is_upcoming=is_future(product.starts_at),
        is_gone=requested_sku not in ("", selected.sku),
        options=[(index, option_choices(variants, selected, index)) for index in range(len(product.options))],
        image=min(product.pictures, key=lambda image: image.hash != image_hash, default=None),
        category_path=category_path,
        related=related,
        description=_sanitise(product.description),
        summary=_summarise(product.description),
        unpaid=unpaid if reserves_last_unit else None,
        countries=countries,
    )


def _summarise(description: str) -> str:
    next_tag = description.find("<", _SUMMARY_HTML_CHARS)
    return plain_text(description if next_tag < 0 else description[:next_tag])[:_SUMMARY_CHARS_MAX]


@lru_cache(64)  # the parser is slow for thousands of open tags
def _sanitise(description: str) -> Markup:
    """Sanitise a description again, so that a compromised order service cannot inject a form.

    All headings become `h2`, because screen readers expect no heading level to be skipped.
    """
    return Markup(re.sub(r"<(/?)h[1-6]\b", r"<\1h2", sanitise(description)))  # noqa: S704


async def _related_products(visit: Visit, product: ProductBody, category: CategoryBody | None) -> list[ProductSummary]:
    """Return other products in the category, or an empty list if search is unavailable or slow."""
    if category is None:
        return []
    query = f"category={category.id}&sort=newest&limit={2 * _RELATED_MAX}&is_active=true&allow_partial=true"
    search = visit.get_shared(f"/v1/products?{query}", ProductList, force_cache=True)
    results = await visit.optional(None, search)
    others = [other for other in results.data if other.id != product.id] if results else []
    return sorted(others, key=lambda other: other.available == 0)[:_RELATED_MAX]


async def _category_path(visit: Visit, leaf_category: CategoryBody | None) -> list[CategoryBody]:
    """Return a category and its ancestors, root first."""
    if leaf_category is None or not leaf_category.parent_id:
        return [leaf_category] if leaf_category else []
    ancestor_paths = {leaf_category.path[:depth] for depth in range(len(leaf_category.path))}
    return [*(category for category in await read_categories(visit) if category.path in ancestor_paths), leaf_category]


async def show_variant(visit: Visit) -> web.Response:
    """Redirect a SKU to its product page. Cart lines link here because they do not include the handle."""
    item = await cart.read_sku(visit, visit.parameter("sku"))
    return redirect(f"/products/{quote_segment(item.handle)}?{urlencode({'sku': item.sku})}")


async def add_after_waiting(visit: Visit) -> web.Response:
    """Add the item that the visitor queued for. If the URL is another visitor's or was used, show the product."""
    visit.form = queued_item(visit)
    if not visit.form:
        return await show_variant(visit)
    try:
        return redirect(await cart.add(visit))
    finally:
        visit.form = {}  # an error page must offer to reload this URL, not to post to it


async def serve_image(visit: Visit) -> web.Response:
    reply = await visit.orders.send("GET", f"/v1/pictures/{visit.path_param('hash')}/{visit.path_param('size')}")
    # Never forward the content type: a compromised order service could return HTML with a script.
    return web.Response(body=reply.body, content_type="image/webp", headers={"Cache-Control": IMAGE_CACHE_CONTROL})


PAGES: Final = [
    Page(
        f"/products/{{handle:[^/]{{1,{TEXT_CHARS_MAX}}}}}",
        show_product,
        actions={"add": cart.add},
        shared=("sku", "image", "early", "quantity"),
        stage=Stage.CART,
    ),
    Page(QUEUED_ADD_PATH, add_after_waiting, stage=Stage.NEW_CART),
    Page("/variant", show_variant),
    Page("/pictures/{hash:[A-Za-z0-9_-]{1,64}}/{size:small|large}", serve_image, is_file=True),
]
