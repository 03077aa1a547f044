"""Category management in the back office."""

from __future__ import annotations

from typing import Final

from services.contracts.catalogue.products import CategoryBody
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.shop.product import read_categories
from services.pages.visitor.visit import Visit

_PAGE_PATH: Final = "/staff/categories"


async def show_categories(visit: Visit) -> View:
    categories = await read_categories(visit)
    selected, etag = None, ""
    if any(str(category.id) == visit.parameter("change") for category in categories):
        selected, etag = await visit.orders.find_with_etag(f"/v1/categories/{visit.parameter('change')}", CategoryBody)
    valid_parents = [
        category for category in categories if selected is None or category.path[: len(selected.path)] != selected.path
    ]
    parents = [("0", "–"), *((str(parent.id), " › ".join(parent.path)) for parent in valid_parents)]
    children: dict[int, list[CategoryBody]] = {}
    for category in categories:
        children.setdefault(category.parent_id, []).append(category)
    return View("staff/categories.html", children=children, chosen=selected, parents=parents, etag=etag)


def _parse_category(visit: Visit) -> dict[str, object]:
    return {"name": visit.text("name"), "parent_id": visit.number("parent_id")}


async def add(visit: Visit) -> str:
    await visit.command("/v1/categories", _parse_category(visit))
    visit.flash(N_("Category added."))
    return _PAGE_PATH


async def save(visit: Visit) -> str:
    await visit.save(visit.orders, "PUT", f"/v1/categories/{visit.number('category')}", _parse_category(visit))
    visit.flash(N_("Your changes have been saved."))
    return _PAGE_PATH


async def remove(visit: Visit) -> str:
    await visit.save(visit.orders, "DELETE", f"/v1/categories/{visit.number('category')}")
    visit.flash(N_("Category deleted."))
    return _PAGE_PATH


PAGES: Final = [Page(_PAGE_PATH, show_categories, Access.STAFF, {"add": add, "save": save, "remove": remove})]
