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
from services.orders.catalogue.inputs import ProductInput, VariantInput, to_input
from services.orders.catalogue.search import search
from services.orders.catalogue.search.search import ProductSearch, ProductsQuery
from services.orders.records.products import product_key
from services.shared.problems import Problem
from tests.support.shop.shop import Shop, problem


async def add(catalogue: Catalogue, name: str, *variants: VariantInput, stock: int = 0, **fields: Any) -> None:
    """Create a product, and assign `stock` to its last variant."""
    options = ("Size",) if variants[0].options else ()
    given = ProductInput(name=name, variants=variants, options=options, **{"currency": "EUR", **fields})
    await catalogue.save(given, None, None, stock={variants[-1].sku: stock} if stock else {}, reason="delivery")


def size(name: str, price: int, **fields: Any) -> VariantInput:
    return VariantInput(sku=f"hoodie {name}", price=price, options=(name,), **fields)


async def fill(store: kvstore.Client) -> dict[str, int]:
    """Create sample products, and return the category ids by name."""
    catalogue = Catalogue(store)
    paths = ("Home",), ("Home", "Kitchen"), ("Home", "Garden"), ("Clothing",), ("Empty",)
    ids = {path[-1]: await catalogue.categories.ensure(path, None) for path in paths}
    await add(catalogue, "Cup", VariantInput(sku="c", price=500), stock=3, category_ids=(ids["Kitchen"], ids["Home"]))
    await add(catalogue, "Spade", VariantInput(sku="s", price=1500), category_ids=(ids["Garden"],), currency="USD")
    await add(catalogue, "Old cup", VariantInput(sku="o", price=1), category_ids=(ids["Empty"],), is_active=False)
    await add(catalogue, "Éclair recipe", VariantInput(sku="e", price=300, is_counted=False))
    sizes = size("XS", 10, is_active=False), size("S", 4000, former_price=5000), size("L", 4500)
    await add(catalogue, "Hoodie", *sizes, stock=2, category_ids=(ids["Clothing"],))
    return ids


@asynccontextmanager
async def running(store: kvstore.Client) -> AsyncIterator[ProductSearch]:
    searching = ProductSearch(store, Catalogue(store).categories, "en")
    task = asyncio.create_task(searching.run())
    try:
        yield searching
    finally:
        task.cancel()
        await asyncio.wait([task])


async def initials(searching: ProductSearch, *, is_staff: bool = False, **conditions: Any) -> str:
    """Page through all results, and return the first letter of each product's name."""
    found, cursor = "", None
    while True:
        page = await searching.page(ProductsQuery(limit=2, starting_after=cursor, **conditions), is_staff=is_staff)
        found += "".join(one.name[0] for one in page.data)
        cursor = page.next_cursor
        if cursor is None:
            assert page.count == (None if "in_stock" in conditions else len(found))
            return found


@pytest.mark.parametrize("variants_read", [1, 1000])
async def test_filters_and_orders(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, variants_read: int) -> None:
    monkeypatch.setattr(search, "VARIANTS_READ_MAX", variants_read)
    ids = await fill(store)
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
        ({"sold_out_last": True, "sort": Sort.PRICE_DESCENDING}, "HCÉS" if variants_read > 1 else "HSCÉ"),
        ({"sold_out_last": True, "sort": Sort.NEWEST, "category": ids["Home"]}, "CS"),
        ({"q": "wooden spade"}, ""),
        ({"q": "wooden spade", "include_similar": True}, "S"),
        ({"in_stock": True}, "CÉH"),
        ({"in_stock": False}, "S"),
    ]
    async with running(store) as searching:
        for conditions, wanted in cases:
            assert await initials(searching, **conditions) == wanted, conditions


async def test_a_list_shows_each_change_of_another_process_at_once(store: kvstore.Client) -> None:
    catalogue = Catalogue(store)
    async with running(store) as searching:
        assert await initials(searching) == ""
        await add(catalogue, "Cup", VariantInput(sku="c", price=500))
        for name, old in (("Mug", "cup"), ("Bowl", "mug")):
            stored = await catalogue.by_sku("c")
            assert stored is not None
            category = await catalogue.categories.ensure((f"Shelf {name}",), None)
            given = msgspec.structs.replace(to_input(stored.product), name=name, category_ids=(category,))
            await catalogue.save(given, stored, None)
            assert await initials(searching, q=f"shelf {name}") == name[0]
            assert await initials(searching, q=old) == ""
        await store.put(product_key(1), b"damaged")
        await add(catalogue, "Pan", VariantInput(sku="p", price=500))
        assert await initials(searching) == "BP"


async def test_the_index_catches_up_after_its_watch_has_failed(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalogue, is_written = Catalogue(store), asyncio.Event()
    await add(catalogue, "Cup", VariantInput(sku="c", price=500))

    async def failing(_: ProductSearch) -> None:
        await is_written.wait()
        raise kvstore.Refused("the changes are forgotten", code="revision_compacted")

    monkeypatch.setattr(search, "_RETRY_DELAY_S", 0)
    async with running(store) as searching:
        with monkeypatch.context() as patch:
            patch.setattr(ProductSearch, "_follow", failing)
            assert await initials(searching) == "C"
            await add(catalogue, "Pan", VariantInput(sku="p", price=500))
            patch.setattr(search, "WAIT_S", 0.01)
            with pytest.raises(Problem) as refused:  # instead of returning a stale list
                await initials(searching)
        assert refused.value.code == "search_not_ready"
        is_written.set()
        assert await initials(searching) == "CP"


async def test_a_new_process_is_not_ready_before_it_can_list(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_fill, fill_index = asyncio.Event(), ProductSearch._load_listings

    async def held(searching: ProductSearch) -> int:
        await may_fill.wait()
        return await fill_index(searching)

    monkeypatch.setattr(ProductSearch, "_load_listings", held)
    monkeypatch.setattr("services.shared.serving.app.READY_CACHE_S", 0)
    async with Shop(store, with_users=False) as shop:
        assert (await shop.orders.get("/readyz?exclude=writes")).status == 503
        assert (await shop.orders.get("/livez")).status == 200
        may_fill.set()
        assert (await shop.orders.get("/v1/products")).status == 200
        assert (await shop.orders.get("/readyz")).status == 200


async def test_lists_work_and_stay_fresh_before_the_texts_are_analysed(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids, catalogue = await fill(store), Catalogue(store)
    may_analyse, analyse = asyncio.Event(), ProductSearch._analyse

    async def held(searching: ProductSearch, revision: int) -> None:
        await may_analyse.wait()
        await analyse(searching, revision)

    monkeypatch.setattr(ProductSearch, "_analyse", held)
    monkeypatch.setattr(search, "_PARTIAL_AFTER_S", 0)
    async with running(store) as searching:
        assert await initials(searching, sort=Sort.PRICE, min_price=400) == "CSH"
        assert await initials(searching, category=ids["Home"]) == "CS"
        assert (await searching.sitemap(1)).handles[:2] == ["cup", "spade"]
        page = await searching.page(ProductsQuery(q="RECIPE eclair", allow_partial=True), is_staff=False)
        assert ([one.sku for one in page.data], page.count) == (["e"], None)
        with pytest.raises(Problem, match="still loading"):  # instead of returning an empty list
            await initials(searching, q="kitchen", allow_partial=True)
        with monkeypatch.context() as patch:
            patch.setattr(search, "WAIT_S", 0)
            with pytest.raises(Problem, match="still loading"):
                await initials(searching, q="recipe")
        cup = await catalogue.by_sku("c")
        assert cup is not None
        await catalogue.save(msgspec.structs.replace(to_input(cup.product), name="Mug"), cup, None)
        assert await initials(searching) == "ÉHMS"
        assert not searching.ready.is_set()
        may_analyse.set()
        await searching.ready.wait()
        assert [await initials(searching, q=text) for text in ("kitchen", "mugs", "cup", "spades")] == [
            "M",
            "M",
            "",
            "S",
        ]


async def test_categories_that_a_restore_has_taken_away_are_gone(store: kvstore.Client) -> None:
    categories = Catalogue(store).categories
    kept = await categories.ensure(("Kept",), None)
    now = await categories.tree()
    categories._tree = Tree({}, now.version + 1)  # the tree cached before the restore
    assert list((await categories.tree()).by_id) == [kept]


async def test_lists_over_http(store: kvstore.Client) -> None:
    ids = await fill(store)
    async with Shop(store, with_users=False) as shop:
        (hoodie,) = (await (await shop.orders.get("/v1/products?q=hoodies&sort=-price")).json())["data"]
        shown = [hoodie[name] for name in ("sku", "price", "former_price", "highest_price", "variants", "available")]
        assert shown == ["hoodie S", 4000, 5000, 4500, 2, 2]
        menu = (await (await shop.orders.get(f"/v1/products?category={ids['Garden']}")).json())["categories"]
        rows = [(one["name"], one["depth"], one["count"]) for one in menu]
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
            found = await problem(response, 400, "invalid_parameter")
            assert found["errors"][0]["pointer"] == f"/{parameter}"


async def test_a_partial_list_has_the_products_that_were_read_so_far(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill(store)
    has_one, may_continue = asyncio.Event(), asyncio.Event()

    async def held(_: ProductSearch) -> None:
        has_one.set()
        await may_continue.wait()

    monkeypatch.setattr(ProductSearch, "_yield_if_due", held)
    monkeypatch.setattr(search, "_PARTIAL_AFTER_S", 0)
    async with running(store) as searching:
        await has_one.wait()
        page = await searching.page(ProductsQuery(allow_partial=True), is_staff=False)
        assert ([one.name for one in page.data], page.count) == (["Cup"], None)
        may_continue.set()
        await searching.ready.wait()
        assert await initials(searching, allow_partial=True) == "CÉHS"
