from __future__ import annotations

import pytest
from pyroaring import BitMap

import kvstore
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import VariantInput
from services.orders.catalogue.search import search
from services.orders.catalogue.search.index import SearchIndex
from services.pages.presentation import product_list
from tests.services.orders.catalogue.products import add_product, seed_catalogue
from tests.services.pages.conftest import Pages


async def test_product_lists_can_be_searched_sorted_and_filtered(
    pages: Pages, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = await seed_catalogue(store)
    guest = await (await pages.guest()).open("/?q=hoodies")
    assert guest.text("#count, .products") == "1 product Hoodie from €40.00 Regular price €50.00 −20%"
    assert (await guest.follow_link(".products a")).text("h1") == "Hoodie"

    await add_product(Catalogue(store), "Handspade", VariantInput(sku="h", price=100))
    await guest.open("/?q=spade&sort=price")
    assert guest.text("#count, #similar, .products .name") == "1 product Spade Similar results Handspade"
    assert (await guest.open("/products")).text(".products .name").endswith("Hoodie Handspade Spade")
    assert "Handspade" not in (await guest.open("/")).text("#newest")

    monkeypatch.setattr(product_list, "PRODUCTS_PER_PAGE", 1)
    await (await guest.open("/?sort=-price")).follow_link(".menu a", "Home")
    assert guest.text("h1, #count, .products") == "Home 2 products Spade $15.00 Sold out"
    assert guest.text(".menu .depth-1") == "Garden Kitchen"
    assert (await guest.follow_link("[rel=next]")).text(".products .name") == "Cup"
    assert not guest.page.select("[rel=next]")

    await guest.open("/?currency=EUR&min_price=44,5&max_price=much")
    assert guest.text(".products .name, #wrong-price") == "Enter a price such as 12.50. Hoodie"
    assert [field["value"] for field in guest.page.select("[aria-invalid]")] == ["much"]
    assert (await guest.open(f"/?currency=EUR&min_price=44,5&max_price={'9' * 20}")).text(".products .name") == "Hoodie"
    await guest.open(f"/?q=hoodie&category={ids['Home']}")
    assert (await guest.follow_link("#results a", "Search in all")).text("#count") == "1 product"
    assert (await guest.open("/?category=5")).status == 404

    staff = await (await pages.staff()).open("/staff/products?q=hoodie+xs")
    assert staff.text("tbody small, tbody td") == "2 variants from €40.00 from €40.00 2"
    assert (await staff.open(f"/staff/products?show=sold_out&category={ids['Home']}")).text("tbody a") == "Spade"


async def test_search_works_while_the_index_is_being_built(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SearchIndex, "unanalysed", property(lambda _: BitMap([99])), raising=False)
    monkeypatch.setattr(search, "_PARTIAL_TIMEOUT_S", 0)
    guest = await (await pages.guest()).open("/?q=cup")
    assert (guest.status, len(guest.page.select(".products li")), guest.text("#count")) == (200, 1, "")
