"""Redirect Shopify and WooCommerce URLs, so that existing links keep working after a migration.

Categories also match by the paths that they had before they were renamed, moved or deleted.

An unknown product or category slug redirects to a search. That redirect is temporary, so search engines try again.
"""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn
from urllib.parse import urlencode

from services.contracts.catalogue.products import (
    TEXT_CHARS_MAX,
    CategoryBody,
    CategoryRedirect,
    ProductBody,
    quote_segment,
)
from services.contracts.catalogue.slugs import guess_slugs
from services.pages.serving.routing import Moved, Page
from services.pages.shop.product import read_categories
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.api import paging


async def read_category_redirects(visit: Visit) -> list[CategoryRedirect]:
    return (await visit.get_shared("/v1/category-redirects", paging.Page[CategoryRedirect])).data


async def redirect_to_product(visit: Visit) -> NoReturn:
    slug = _slug(visit)
    product = await visit.orders.find(f"/v1/catalogue/handles/{quote_segment(slug)}", ProductBody)
    if product is None and visit.path_param("base") == "shop":  # WooCommerce may also put categories under /shop
        await redirect_to_category(visit)
    raise Moved(f"/products/{quote_segment(product.handle)}") if product else _search_redirect(slug)


async def redirect_to_category(visit: Visit) -> NoReturn:
    """Redirect to the category that matches the most path segments. In a tie, a current path beats a former one.

    If two categories share a name, WooCommerce appends the parent to the second slug:
    `/product-category/women/shirts-women/`. Hyphens are ignored, because "A&B" becomes `ab` in WooCommerce and `a-b` in
    Shopify.
    """
    slug = _slug(visit).lower()
    segments = set(visit.request.path.lower().split("/"))

    def matches_slug(path: tuple[str, ...]) -> bool:
        parents = guess_slugs(path[-2]) if path[1:] else ()
        candidates = {slug.removesuffix(f"-{parent}").replace("-", "") for parent in ("", *parents)}
        return any(leaf_slug.replace("-", "") in candidates for leaf_slug in guess_slugs(path[-1]))

    current, former = await asyncio.gather(read_categories(visit), read_category_redirects(visit))
    categories: list[CategoryBody | CategoryRedirect] = [*current, *former]
    matches = [category for category in categories if matches_slug(category.path)]
    if not matches:
        raise _search_redirect(slug)
    best = max(matches, key=lambda category: sum(1 if segments & guess_slugs(name) else -1 for name in category.path))
    raise Moved(f"/?category={best.id}")


async def redirect_to_page(visit: Visit) -> NoReturn:
    slug = _slug(visit).lower()
    if any(page.name == slug for page in visit.shop.pages):
        raise Moved(f"/pages/{slug}")
    if slug not in _POLICIES:
        raise Refusal("not_found", 404)
    raise Moved(_POLICIES[slug])


async def redirect_to_listing(visit: Visit) -> NoReturn:
    raise Moved("/products")


def _slug(visit: Visit) -> str:
    return visit.path_param("slug").encode(errors="replace").decode()  # the URL may contain invalid UTF-8


def _search_redirect(slug: str) -> Moved:
    return Moved(f"/?{urlencode({'q': slug.replace('-', ' ')})}", 302)


_POLICIES: Final = {
    "terms-of-service": "/terms",
    "terms-of-sale": "/terms",
    "refund-policy": "/returns",
    "privacy-policy": "/privacy",
    "legal-notice": "/imprint",
    "contact-information": "/imprint",
    "shipping-policy": "/shipping-and-payment",
}
_SLUG: Final = f"{{slug:[^/]{{1,{TEXT_CHARS_MAX}}}}}"
# An optional WordPress index.php/, followed by an optional language such as de/, en-gb/, es-419/ or zh-hans/.
_PREFIX: Final = "{prefix:(?:index[.]php/)?(?:[a-z]{2}(?:-[A-Za-z0-9]{2,4})?/)?}"
_PARENTS: Final = "{parents:(?:[^/]+/)*?}"
_SUFFIX: Final = "{end:(?:/page/[0-9]+)?/?}"
# The first match wins. WooCommerce translates its paths; the English and German ones are supported.
_HANDLERS: Final = {
    "{base:shop|products|collections|collections/(?:all|frontpage)(?:/[^/]+)?}": redirect_to_listing,
    f"{{base:(?:collections/[^/]+/)?products}}/{_SLUG}": redirect_to_product,
    f"collections/{_SLUG}{{tag:(?:/[^/]+)?}}": redirect_to_category,
    f"{{base:product|produkt|shop}}/{_PARENTS}{_SLUG}": redirect_to_product,
    f"{{base:product-category|produkt-kategorie}}/{_PARENTS}{_SLUG}": redirect_to_category,
    f"{{base:pages|policies}}/{_SLUG}": redirect_to_page,
}
PAGES: Final = [Page(f"/{_PREFIX}{path}{_SUFFIX}", handler, shared=()) for path, handler in _HANDLERS.items()]
