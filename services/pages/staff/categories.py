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
    selected = next((category for category in categories if str(category.id) == visit.parameter("change")), None)
    valid_parents = [
        category for category in categories if selected is None or category.path[: len(selected.path)] != selected.path
    ]
    parents = [("0", "–"), *((str(parent.id), " › ".join(parent.path)) for parent in valid_parents)]
    children: dict[int, list[CategoryBody]] = {}
    for category in categories:
        children.setdefault(category.parent_id, []).append(category)
    return View("staff/categories.html", children=children, chosen=selected, parents=parents)


def _parse_category(visit: Visit) -> dict[str, object]:
    return {"name": visit.text("name"), "parent_id": visit.number("parent_id")}


async def add(visit: Visit) -> str:
    await visit.command("/v1/categories", _parse_category(visit))
    visit.flash(N_("Category added."))
    return _PAGE_PATH


async def save(visit: Visit) -> str:
    await visit.orders.send("PUT", f"/v1/categories/{visit.number('category')}", _parse_category(visit))
    visit.flash(N_("Your changes have been saved."))
    return _PAGE_PATH


async def remove(visit: Visit) -> str:
    await visit.orders.send("DELETE", f"/v1/categories/{visit.number('category')}")
    visit.flash(N_("Category deleted."))
    return _PAGE_PATH


PAGES: Final = [Page(_PAGE_PATH, show_categories, Access.STAFF, {"add": add, "save": save, "remove": remove})]
