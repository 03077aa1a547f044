"""The results of the back office's search box: the first matches from the order, customer and product lists."""

from __future__ import annotations

import asyncio
from typing import Final

from services.contracts.catalogue.product_lists import SEARCH_CHARS_MAX, ProductList
from services.contracts.orders import OrderListBody
from services.contracts.users import AccountForStaffBody
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.staff.order_list import find_account_id
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.api import paging

_RESULTS_MAX: Final = 10  # of each kind; the page links to the full lists


async def _find_orders(visit: Visit, query: str) -> OrderListBody | None:
    account_id = await find_account_id(visit, query)
    call = visit.orders.get("/v1/staff-orders", OrderListBody, q=query, or_user_id=account_id, limit=_RESULTS_MAX)
    return await visit.optional(visit.orders, call)


async def show_results(visit: Visit) -> View:
    """Search both services. A result is None if its service is unavailable, which a banner reports."""
    orders = customers = products = None
    if query := visit.parameter("q"):
        try:
            orders, customers, products = await asyncio.gather(
                _find_orders(visit, query),
                visit.optional(
                    visit.users,
                    visit.users.get("/v1/users", paging.Page[AccountForStaffBody], q=query, limit=_RESULTS_MAX),
                ),
                visit.optional(
                    visit.orders,
                    visit.orders.get("/v1/products", ProductList, q=query[:SEARCH_CHARS_MAX], limit=_RESULTS_MAX),
                ),
            )
        except Refusal as refusal:
            if refusal.code != "invalid_parameter":
                raise
            visit.refusal = refusal
    return View("staff/search.html", query=query, orders=orders, customers=customers, products=products)


PAGES: Final = [Page("/staff/search", show_results, Access.STAFF)]
