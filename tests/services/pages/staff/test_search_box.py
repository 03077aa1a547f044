"""The back office's search box finds orders, customers and products."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest

from services.shared.auth.tokens import Role
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor.faulty_proxy import FaultyProxy, proxy

__all__ = ["proxy"]
pytestmark = pytest.mark.integration


async def search(visitor: Visitor, text: str) -> Visitor:
    box = visitor.page.select("header form[role=search]")[0]
    await visitor.open(f"{box['action']}?{urlencode({'q': text})}")
    assert visitor.status == 200
    return visitor


async def test_one_box_finds_orders_customers_and_products(pages: Pages) -> None:
    customer = await (await pages.customer("countess@example.com", "Ada Lovelace")).buy({"cup": 1})
    number = customer.text("h1 .nowrap")
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/variant?sku=pot")
    await admin.submit("save", {"name": "Secret teapot", "is_active": None})

    assert number in (await search(admin, number.lower())).text("#orders")
    assert "Ada Lovelace" in (await search(admin, "lovel")).text("#customers")
    await search(admin, "ountess")
    assert (number in admin.text("#orders"), "Ada Lovelace" in admin.text("#customers")) == (True, True)
    for text in ("secret", "pot"):
        assert "Secret teapot" in (await search(admin, text)).text("#products")
    for text in ("nobody at all", "<zz>", "x" * 300):
        assert "No results found" in (await search(admin, text)).text()

    await admin.open("/staff/audit?of=users")
    assert "Ada Lovelace" in admin.text("#entries")
    assert "ountess" not in admin.text("#entries")
    assert (await customer.open("/staff/search?q=ada")).status == 403
    assert "Secret teapot" not in (await search(customer, "secret")).text()


@pytest.mark.parametrize(
    ("service", "missing", "found"), [("users", "customers", "orders"), ("orders", "orders", "customers")]
)
async def test_search_shows_the_other_results_if_a_service_is_down(
    pages: Pages, proxy: FaultyProxy, missing: str, found: str
) -> None:
    await (await pages.customer("countess@example.com")).buy({"cup": 1})
    staff = await (await pages.staff()).open("/staff")
    proxy.set("dead")
    await search(staff, "countess@example.com")
    assert "unavailable" in staff.text(f"#{missing}")
    assert staff.page.select(f"#{found} a[href^='/staff/{found}/']")
