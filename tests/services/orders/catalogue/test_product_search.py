"""Product lists: filtering, pagination, and keeping the index in sync with the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

import kvstore
from services.contracts.catalogue.product_lists import Sort
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.categories import Tree
from services.orders.catalogue.inputs import VariantInput, to_input
from services.orders.catalogue.search import search
from services.orders.catalogue.search.search import ProductSearch, ProductsQuery
from services.orders.records.products import product_key
from services.shared.problems import Problem
from tests.services.orders.catalogue.products import add_product, seed_catalogue
from tests.support.shop.shop import Shop, problem

pytestmark = pytest.mark.integration


@asynccontextmanager
async def start_search(store: kvstore.Client) -> AsyncIterator[ProductSearch]:
    searcher = ProductSearch(store, Catalogue(store).categories, "en")
    task = asyncio.create_task(searcher.run())
    try:
        yield searcher
    finally:
        task.cancel()
        await asyncio.wait([task])


async def result_initials(searcher: ProductSearch, *, is_staff: bool = False, **filters: Any) -> str:
    """Page through all results, and return the first letter of each product's name."""
    letters = ""
    cursor = None
    while True:
        page = await searcher.page(ProductsQuery(limit=2, starting_after=cursor, **filters), is_staff=is_staff)
        letters += "".join(product.name[0] for product in page.data)
        cursor = page.next_cursor
        if cursor is None:
            assert page.count == (None if "in_stock" in filters else len(letters))
            return letters


@pytest.mark.parametrize("read_limit", [1, 1000])
async def test_filters_and_sort_orders(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, read_limit: int) -> None:
    monkeypatch.setattr(search, "VARIANTS_READ_MAX", read_limit)
    ids = await seed_catalogue(store)
    cases: list[tuple[dict[str, Any], str]] = [
        ({}, "CÉHS"),
        ({"sort": Sort.PRICE}, "ÉCSH"),
        ({"sort": Sort.PRICE_DESCENDING}, "HSCÉ"),
        ({"sort": Sort.NEWEST}, "HÉSC"),
        ({"category": ids["Home"]}, "CS"),
        ({"category": ids["Garden"]}, "S"),
        ({"category": 1}, ""),
        ({"q": "homes"}, "CS"),
        ({"q": "cups"}, "C"),
        ({"q": "cups", "category": ids["Garden"]}, ""),
        ({"q": "cups", "is_staff": True}, "CO"),
        ({"is_active": False}, ""),
        ({"is_active": False, "is_staff": True}, "O"),
        ({"currency": "EUR", "min_price": 500}, "CH"),
        ({"max_price": 300}, "É"),  # the cheap hoodie is not for sale
        ({"min_price": 4100, "max_price": 4400}, ""),  # between two variants
        ({"min_price": 4500, "max_price": 4500}, "H"),
        ({"min_price": 501, "max_price": 499}, ""),
        ({"sold_out_last": True, "sort": Sort.PRICE_DESCENDING}, "HCÉS" if read_limit > 1 else "HSCÉ"),
        ({"sold_out_last": True, "sort": Sort.NEWEST, "category": ids["Home"]}, "CS"),
        ({"q": "wooden spade"}, ""),
        ({"q": "wooden spade", "include_similar": True}, "S"),
        ({"in_stock": True}, "CÉH"),
        ({"in_stock": False}, "S"),
    ]
    async with start_search(store) as searcher:
        for filters, expected in cases:
            assert await result_initials(searcher, **filters) == expected, filters


async def test_list_immediately_reflects_changes_by_another_process(store: kvstore.Client) -> None:
    catalogue = Catalogue(store)
    async with start_search(store) as searcher:
        assert await result_initials(searcher) == ""
        await add_product(catalogue, "Cup", VariantInput(sku="c", price=500))
        for name, old in (("Mug", "cup"), ("Bowl", "mug")):
            stored = await catalogue.by_sku("c")
            assert stored is not None
            category = await catalogue.categories.ensure((f"Shelf {name}",), None)
            renamed = msgspec.structs.replace(to_input(stored.product), name=name, category_ids=(category,))
            await catalogue.save(renamed, stored, None)
            assert await result_initials(searcher, q=f"shelf {name}") == name[0]
            assert await result_initials(searcher, q=old) == ""
        await store.put(product_key(1), b"damaged")
        await add_product(catalogue, "Pan", VariantInput(sku="p", price=500))
        assert await result_initials(searcher) == "BP"


async def test_index_catches_up_after_its_watch_fails(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue = Catalogue(store)
    is_written = asyncio.Event()
    await add_product(catalogue, "Cup", VariantInput(sku="c", price=500))

    async def failing_follow(_: ProductSearch) -> None:
        await is_written.wait()
        raise kvstore.Refused("the revision has been compacted", code="revision_compacted")

    monkeypatch.setattr(search, "_RETRY_DELAY_S", 0)
    async with start_search(store) as searcher:
        with monkeypatch.context() as patch:
            patch.setattr(ProductSearch, "_follow", failing_follow)
            assert await result_initials(searcher) == "C"
            await add_product(catalogue, "Pan", VariantInput(sku="p", price=500))
            patch.setattr(search, "INDEX_TIMEOUT_S", 0.01)
            with pytest.raises(Problem) as raised:  # instead of returning a stale list
                await result_initials(searcher)
        assert raised.value.code == "search_not_ready"
        is_written.set()
        assert await result_initials(searcher) == "CP"


async def test_process_is_not_ready_until_listings_are_loaded(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_load = asyncio.Event()
    load_listings = ProductSearch._load_listings

    async def blocked_load(searcher: ProductSearch) -> int:
        await may_load.wait()
        return await load_listings(searcher)

    monkeypatch.setattr(ProductSearch, "_load_listings", blocked_load)
    monkeypatch.setattr("services.shared.serving.app.READY_CACHE_TTL_S", 0)
    async with Shop(store, with_users=False) as shop:
        assert (await shop.orders.get("/readyz?exclude=writes")).status == 503
        assert (await shop.orders.get("/livez")).status == 200
        may_load.set()
        assert (await shop.orders.get("/v1/products")).status == 200
        assert (await shop.orders.get("/readyz")).status == 200


async def test_lists_are_current_before_text_analysis_finishes(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = await seed_catalogue(store)
    catalogue = Catalogue(store)
    may_analyse = asyncio.Event()
    analyse = ProductSearch._analyse

    async def blocked_analyse(searcher: ProductSearch, revision: int) -> None:
        await may_analyse.wait()
        await analyse(searcher, revision)

    monkeypatch.setattr(ProductSearch, "_analyse", blocked_analyse)
    monkeypatch.setattr(search, "_PARTIAL_TIMEOUT_S", 0)
    async with start_search(store) as searcher:
        assert await result_initials(searcher, sort=Sort.PRICE, min_price=400) == "CSH"
        assert await result_initials(searcher, category=ids["Home"]) == "CS"
        assert (await searcher.sitemap(1)).handles[:2] == ["cup", "spade"]
        page = await searcher.page(ProductsQuery(q="RECIPE eclair", allow_partial=True), is_staff=False)
        assert ([product.sku for product in page.data], page.count) == (["e"], None)
        with pytest.raises(Problem, match="still loading"):  # instead of returning an empty list
            await result_initials(searcher, q="kitchen", allow_partial=True)
        with monkeypatch.context() as patch:
            patch.setattr(search, "INDEX_TIMEOUT_S", 0)
            with pytest.raises(Problem, match="still loading"):
                await result_initials(searcher, q="recipe")
        cup = await catalogue.by_sku("c")
        assert cup is not None
        await catalogue.save(msgspec.structs.replace(to_input(cup.product), name="Mug"), cup, None)
        assert await result_initials(searcher) == "ÉHMS"
        assert not searcher.ready.is_set()
        may_analyse.set()
        await searcher.ready.wait()
        assert [await result_initials(searcher, q=text) for text in ("kitchen", "mugs", "cup", "spades")] == [
            "M",
            "M",
            "",
            "S",
        ]


async def test_cached_category_tree_is_reloaded_after_a_restore(store: kvstore.Client) -> None:
    categories = Catalogue(store).categories
    category_id = await categories.ensure(("Kept",), None)
    current = await categories.tree()
    categories._tree = Tree({}, {}, current.version + 1)  # the tree cached before the restore
    assert list((await categories.tree()).by_id) == [category_id]


async def test_list_endpoint_returns_summaries_and_validates_parameters(store: kvstore.Client) -> None:
    ids = await seed_catalogue(store)
    async with Shop(store, with_users=False) as shop:
        (hoodie,) = (await (await shop.orders.get("/v1/products?q=hoodies&sort=-price")).json())["data"]
        values = [hoodie[name] for name in ("sku", "price", "former_price", "highest_price", "variants", "available")]
        assert values == ["hoodie S", 4000, 5000, 4500, 2, 2]
        menu = (await (await shop.orders.get(f"/v1/products?category={ids['Garden']}")).json())["categories"]
        rows = [(category["name"], category["depth"], category["count"]) for category in menu]
        assert rows == [("Clothing", 0, 1), ("Home", 0, 2), ("Garden", 1, 1), ("Kitchen", 1, 1)]
        for parameter, value in (
            ("category", "Kitchen"),
            ("q", ""),
            ("q", "x" * 101),
            ("sort", "best"),
            ("min_price", "-1"),
            ("starting_after", "!"),
            ("starting_after", "kgGTAQEB"),  # a cursor that contains a number instead of a string
        ):
            response = await shop.orders.get("/v1/products", params={parameter: value})
            body = await problem(response, 400, "invalid_parameter")
            assert body["errors"][0]["pointer"] == f"/{parameter}"


async def test_partial_list_contains_the_products_loaded_so_far(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await seed_catalogue(store)
    first_loaded = asyncio.Event()
    may_continue = asyncio.Event()

    async def blocked_yield(_: ProductSearch) -> None:
        first_loaded.set()
        await may_continue.wait()

    monkeypatch.setattr(ProductSearch, "_yield_if_due", blocked_yield)
    monkeypatch.setattr(search, "_PARTIAL_TIMEOUT_S", 0)
    async with start_search(store) as searcher:
        await first_loaded.wait()
        page = await searcher.page(ProductsQuery(allow_partial=True), is_staff=False)
        assert ([product.name for product in page.data], page.count) == (["Cup"], None)
        may_continue.set()
        await searcher.ready.wait()
        assert await result_initials(searcher, allow_partial=True) == "CÉHS"
