"""Category management in the back office."""

from __future__ import annotations

from typing import Final

from services.contracts.catalogue.products import CategoryBody
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who
from services.pages.shop.product import read_categories
from services.pages.visitor.visit import Visit

_ADDRESS: Final = "/staff/categories"


async def show_categories(visit: Visit) -> View:
    """Show the category tree, with a form to edit the selected category or add a new one."""
    categories = await read_categories(visit)
    chosen = next((one for one in categories if str(one.id) == visit.parameter("change")), None)
    outside = [one for one in categories if chosen is None or one.path[: len(chosen.path)] != chosen.path]
    parents = [("0", "–"), *((str(one.id), " › ".join(one.path)) for one in outside)]
    children: dict[int, list[CategoryBody]] = {}
    for one in categories:
        children.setdefault(one.parent_id, []).append(one)
    return View("staff/categories.html", children=children, chosen=chosen, parents=parents)


def _category(visit: Visit) -> dict[str, object]:
    return {"name": visit.text("name"), "parent_id": visit.number("parent_id")}


async def add(visit: Visit) -> str:
    await visit.command("/v1/categories", _category(visit))
    visit.say(N_("Category added."))
    return _ADDRESS


async def save(visit: Visit) -> str:
    await visit.orders.send("PUT", f"/v1/categories/{visit.number('category')}", _category(visit))
    visit.say(N_("Your changes have been saved."))
    return _ADDRESS


async def remove(visit: Visit) -> str:
    await visit.orders.send("DELETE", f"/v1/categories/{visit.number('category')}")
    visit.say(N_("Category deleted."))
    return _ADDRESS


PAGES: Final = [Page(_ADDRESS, show_categories, Who.STAFF, {"add": add, "save": save, "remove": remove})]
