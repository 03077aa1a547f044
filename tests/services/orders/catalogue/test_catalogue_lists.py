"""The list of categories, and the stock of several products at once."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

import kvstore
from services.orders.catalogue import categories
from services.orders.catalogue.api import SKUS_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.categories import KEPT_S, Categories
from services.orders.catalogue.indexes import product_operations
from services.orders.catalogue.records import Product
from services.shared.web.paging import PageQuery
from tests.services.helpers.shop import Person, Shop, problem
from tests.services.orders.catalogue.test_catalogue import put


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, with_users=False) as orders_only:
        yield orders_only


async def read(shop: Shop, path: str, person: Person | None = None) -> Any:
    answer = await shop.orders.get(path, headers=person.headers if person is not None else {})
    assert answer.status == 200, await answer.text()
    return await answer.json()


async def fill(store: kvstore.Client, category: str, *, archived: int, active: int) -> None:
    """Write products as another process does. The archived ones come first."""
    products = [
        Product(f"{category}.{at:03}", "A", 1, "EUR", 1, category=category, is_active=at >= archived, created_ms=1)
        for at in range(archived + active)
    ]
    await store.txn(success=[operation for one in products for operation in product_operations(one, None)])


async def test_categories_follow_each_change_at_once(shop: Shop) -> None:
    async def names(person: Person | None = None) -> list[str]:
        return [one["name"] for one in (await read(shop, "/v1/categories", person))["data"]]

    staff = await shop.staff()
    assert await read(shop, "/v1/categories") == {"data": [], "has_more": False, "next_cursor": None}
    for sku, category in (("a", "tea-pots"), ("b", "tea"), ("c", "tea"), ("d", ""), ("e", "cups")):
        await put(shop, staff, sku, category=category)
    assert await names() == ["cups", "tea", "tea-pots"]
    await put(shop, staff, "b", category="tea", is_active=False)
    await put(shop, staff, "e", category="cups", is_active=False)
    await put(shop, staff, "a", category="pots")
    assert await names(staff) == ["cups", "pots", "tea"]
    assert await names() == ["pots", "tea"]


async def test_a_change_of_another_process_shows_after_a_moment(store: kvstore.Client) -> None:
    now_s = 0.0
    listed = Categories(store, Catalogue(store), lambda: now_s)
    assert (await listed.page(PageQuery(), is_staff=False)).data == []
    await fill(store, "tea", archived=0, active=1)
    assert (await listed.page(PageQuery(), is_staff=False)).data == []
    now_s += KEPT_S
    assert (await listed.page(PageQuery(), is_staff=False)).data == ["tea"]


async def test_pages_have_each_category_once(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(categories, "_BATCH_RECORDS", 3)
    monkeypatch.setattr(categories, "_MORE_BATCHES", 1)
    shop = {"a": (0, 7), "b": (20, 1), "c": (0, 1), "d": (9, 0), "e": (1, 1), "f": (0, 1), "g": (0, 4), "h": (1, 0)}
    for name, (archived, active) in shop.items():
        await fill(store, name, archived=archived, active=active)
    listed = Categories(store, Catalogue(store))
    for limit in (1, 2, 5, 100):
        for is_staff, wanted in ((False, "abcefg"), (True, "abcdefgh")):
            pages = [await listed.page(PageQuery(limit), is_staff=is_staff)]
            while pages[-1].has_more:
                pages.append(await listed.page(PageQuery(limit, pages[-1].next_cursor), is_staff=is_staff))
            assert "".join(name for page in pages for name in page.data) == wanted
            assert all(len(page.data) <= limit for page in pages)
            assert any(not page.data for page in pages) or limit > 1 or is_staff  # the cost of a page is bounded


async def test_the_stock_of_several_products(shop: Shop) -> None:
    staff, customer = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "pot", 0)
    await put(shop, staff, "old", is_active=False)
    assert (await shop.order(customer, {"cup": 2})).status == 201
    path = "/v1/stock?skus=pot,nothing,old,cup,pot"
    for person in (None, customer):
        assert await read(shop, path, person) == [{"sku": "pot", "available": 0}, {"sku": "cup", "available": 3}]
    for_staff = await read(shop, path, staff)
    assert [one["sku"] for one in for_staff] == ["pot", "old", "cup"]
    assert for_staff[2] == {"sku": "cup", "on_hand": 3, "reserved": 2, "allocated": 0}
    longest = [f"{number:064}" for number in range(SKUS_MAX)]
    for skus in ("", "%2C".join(longest)):
        assert await read(shop, f"/v1/stock?skus={skus}") == []
    for query in ("", "?skus=a,,b", "?skus=a/b", "?skus=" + ",".join("a" * (SKUS_MAX + 1))):
        await problem(await shop.orders.get(f"/v1/stock{query}"), 400, "invalid_parameter")
