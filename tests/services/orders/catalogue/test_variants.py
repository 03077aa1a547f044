"""Variants, special characters in SKUs, untracked stock, descriptions and categories."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

import kvstore
from services.admin.audit.run import audit
from services.contracts.catalogue.descriptions import clean_html, plain_text
from services.contracts.catalogue.products import DEPTH_MAX, IMAGES_MAX, SKU_BYTES_MAX, VARIANTS_MAX, quote_segment
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.inputs import PictureInput, ProductInput, VariantInput, slugify
from services.orders.catalogue.resizing import ResizedImage
from services.orders.records.products import PICTURES
from services.orders.records.public_events import EVENT_LOG
from services.shared.problems import Problem
from services.shared.store.audit_log import Origin, StaffRequest
from services.shared.store.owners import Service
from tests.support.shop.indexes import check_indexes
from tests.support.shop.many_products import SKUS
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Shop, problem

PRODUCTS = "/v1/catalogue/products"
SPECIAL_CHARACTER_SKU = "a/b {0} 100%2F,茶?#+"
ACTOR = StaffRequest(Service.ORDERS, 7, "s", 0, "replace_product", "", Origin("", "", ""))


def hoodie(*skus: str, **fields: Any) -> dict[str, Any]:
    variants = [{"sku": sku, "price": 1000 + index, "options": [f"{index}", ""]} for index, sku in enumerate(skus)]
    return {"name": "Men's Hoodie", "currency": "EUR", "options": ["Size", "Logo"], "variants": variants} | fields


async def test_item_name_labels_yes_or_no_options(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.post_ok(
            paid_shop.staff, PRODUCTS, hoodie(variants=[{"sku": "a", "price": 1000, "options": ["M", "No"]}])
        )
        assert (await (await paid_shop.shop.orders.get("/v1/products/a")).json())[
            "name"
        ] == "Men's Hoodie (M, Logo: No)"


async def test_special_character_skus_differing_in_case_are_distinct(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        client = paid_shop.shop.orders
        staff = paid_shop.staff
        buyer = paid_shop.buyer
        skus = (SPECIAL_CHARACTER_SKU, SPECIAL_CHARACTER_SKU.upper(), "a")
        product = await paid_shop.post_ok(staff, PRODUCTS, hoodie(*skus))
        cart = await paid_shop.post_ok(buyer, "/v1/carts")
        for units, sku in enumerate(skus, 1):
            await paid_shop.post_ok(
                staff, f"/v1/products/{quote_segment(sku)}/stock", {"delta": 10, "reason": "delivery"}
            )
            path = f"/v1/carts/{cart['id']}/lines/{quote_segment(sku)}"
            assert (await client.put(path, json={"quantity": units}, headers=buyer.headers)).status == 200
        # This spelling matches two SKUs, but neither exactly.
        await problem(
            await client.get(f"/v1/products/{quote_segment(SPECIAL_CHARACTER_SKU.capitalize())}"), 404, "not_found"
        )
        order = await paid_shop.post_ok(buyer, "/v1/orders", {"cart_id": cart["id"], "ship_to": ADDRESS})
        assert {(line["sku"], line["name"], line["unit_price"]) for line in order["lines"]} == {
            (sku, f"Men's Hoodie ({index})", 1000 + index) for index, sku in enumerate(skus)
        }
        await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, state="confirmed")
        cancelled_lines = [{"sku": SPECIAL_CHARACTER_SKU.upper(), "quantity": 2}]
        await paid_shop.post_ok(
            staff,
            f"/v1/orders/{order['id']}/cancel-lines",
            {"lines": cancelled_lines, "restocked": cancelled_lines, "reason": "x"},
        )
        fetched = await (await client.get("/v1/catalogue/handles/mens-hoodie")).json()
        assert (fetched["id"], [variant["available"] for variant in fetched["variants"]]) == (product["id"], [9, 10, 7])
        levels = await (await client.get("/v1/stock", params={"skus": ",".join(map(quote_segment, skus))})).json()
        assert [level["sku"] for level in levels] == list(skus)
        await paid_shop.wait_for_order(order, payment_status="partially_refunded")
        assert (await audit(store, paid_shop.books)).violations == []


async def test_order_remembers_whether_its_stock_was_tracked(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        shop = paid_shop.shop
        staff = paid_shop.staff
        buyer = paid_shop.buyer

        async def put(**fields: Any) -> None:
            body = {"name": "A book", "price": 500, "currency": "EUR", **fields}
            assert (await shop.orders.put("/v1/products/book", json=body, headers=staff.headers)).ok

        await shop.stock(staff, "cup", 9)
        await put(is_counted=False)
        assert await paid_shop.get("/v1/products/book/stock") == {"sku": "book", "available": None}
        error = await problem(await shop.order(buyer, {"book": 1, "cup": 10**5}), 409, "insufficient_stock")
        assert error["errors"][0]["pointer"] == "/lines/1/quantity"
        order, duplicate_order = [
            await (await shop.order(buyer, {"book": 50, "cup": 1}, ship_to=ADDRESS)).json() for _ in "12"
        ]
        await put(is_counted=False, customer_limit=100)
        await problem(await shop.order(buyer, {"book": 1}), 409, "unpaid_limit")
        await put()
        await problem(await shop.order(buyer, {"book": 1}), 409, "insufficient_stock")
        await paid_shop.post_ok(buyer, f"/v1/orders/{duplicate_order['id']}/cancel", {"reason": "twice"})
        await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, state="confirmed")
        path = f"/v1/orders/{order['id']}"
        one_book = [{"sku": "book", "quantity": 1}]
        await paid_shop.post_ok(staff, f"{path}/shipments", {"lines": one_book})
        await paid_shop.post_ok(staff, f"{path}/shipments/1/take-back", {"restocked": one_book, "reason": "moved"})
        await paid_shop.post_ok(staff, f"{path}/shipments", {"lines": one_book})
        assert (await store.range(prefix=b"orders/units/book/")).records == ()
        assert (await audit(store, paid_shop.books)).violations == []
        events = [
            event async for record in store.scan(prefix=EVENT_LOG.prefix) for event in EVENT_LOG.events_of(record)
        ]
        assert {event.subject for event in events if event.type == "stock.changed"} == {"stock/cup"}


async def test_skus_and_handles_are_unique_across_products(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        buyer = await shop.customer()

        async def create(body: dict[str, Any]) -> Any:
            return await shop.orders.post(PRODUCTS, json=body, headers=staff.command_headers())

        first = await create(hoodie("s", "m"))
        await shop.orders.post(
            "/v1/products/m/stock", json={"delta": 5, "reason": "delivery"}, headers=staff.command_headers()
        )
        assert (await problem(await create(hoodie("l", "m")), 409, "sku_taken"))["errors"][0]["pointer"] == (
            "/variants/1/sku"
        )
        await problem(await create(hoodie("l", handle="mens-hoodie")), 409, "handle_taken")
        for invalid in (hoodie("l", "l"), hoodie("l", options=["Size"]), hoodie(".."), hoodie("l "), hoodie()):
            await problem(await create(invalid), 422, "invalid_body")
        simple = {"name": "A", "price": 1, "currency": "EUR"}
        response = await shop.orders.put("/v1/products/s", json=simple, headers=staff.headers)
        await problem(response, 409, "product_has_options")

        assert (await shop.order(buyer, {"m": 1})).status == 201
        path = first.headers["Location"]
        if_match = {**staff.headers, "If-Match": (await shop.orders.get(path)).headers["ETag"]}
        assert (await shop.orders.put(path, json=hoodie("s", is_active=False), headers=if_match)).status == 200
        await problem(await shop.orders.put(path, json=hoodie("s"), headers=if_match), 412, "precondition_failed")
        await problem(await shop.orders.get(path), 404, "not_found")
        await problem(await shop.order(buyer, {"m": 1}), 409, "product_unavailable")
        second = await (await create(hoodie("m"))).json()
        assert (second["handle"], second["variants"][0]["available"]) == ("mens-hoodie-2", 4)
        assert (await audit(store)).violations == []


async def test_largest_product_can_be_saved(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue = Catalogue(store)
    skus = SKUS[:VARIANTS_MAX]
    with pytest.raises(Problem, match=f"{SKU_BYTES_MAX} bytes"):
        await catalogue.save(msgspec.convert(hoodie(skus[0] + "x"), ProductInput), None, ACTOR)
    largest = msgspec.convert(hoodie(*skus, name="茶" * 255, description="茶" * 100_000), ProductInput)
    stored = await catalogue.save(largest, None, ACTOR)
    stock = {f"hoodie-{index}": 1 for index in range(VARIANTS_MAX)}
    await catalogue.save(
        msgspec.convert(hoodie(*stock), ProductInput), None, ACTOR, stock=stock, reason="opening stock"
    )
    assert await catalogue.save(largest, stored, ACTOR) == stored
    files = [ResizedImage(f"{index:016x}", {"small": b"s", "large": b"l"}) for index in range(IMAGES_MAX)]
    largest = msgspec.structs.replace(largest, pictures=tuple(PictureInput(file.hash) for file in files))
    for count in (IMAGES_MAX // 2, IMAGES_MAX):
        part = msgspec.structs.replace(largest, pictures=(largest.pictures or ())[:count])
        stored = await catalogue.commit(await catalogue.prepare(part, stored, ACTOR, files=files), ACTOR)
    removal = await catalogue.prepare(msgspec.structs.replace(largest, pictures=()), stored, ACTOR)
    with monkeypatch.context() as patch:  # it has more operations than a newly restored store accepts
        patch.setattr(kvstore.Client, "txn", AsyncMock(side_effect=kvstore.Unavailable("old", code="upgrade_pending")))
        with pytest.raises(Problem, match="two steps"):
            await catalogue.commit(removal, ACTOR)
    await catalogue.commit(removal, ACTOR)
    assert (await store.range(prefix=PICTURES)).records == ()
    assert await check_indexes(store) == 2


async def test_concurrent_writers_keep_the_catalogue_consistent(store: kvstore.Client) -> None:
    async def create(number: int) -> None:
        catalogue = Catalogue(store)
        product_input = ProductInput("A cup", "EUR", (VariantInput(f"cup-{number % 3}", 1),))
        await catalogue.categories.ensure(("Kitchen", "茶具"), None)
        await catalogue.change(lambda: catalogue.prepare(product_input, None, None), None)

    results = await asyncio.gather(*map(create, range(6)), return_exceptions=True)
    assert sorted(result.code if isinstance(result, Problem) else repr(result) for result in results) == (
        ["None"] * 3 + ["sku_taken"] * 3
    )
    assert await check_indexes(store) == 3
    assert len((await Categories(store).tree()).by_id) == 2


async def test_categories_form_a_tree_and_allow_arbitrary_names(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        categories = Categories(store)
        top, dvds = [await categories.ensure(("Home & Garden", "DVDs / 茶具")[:depth], None) for depth in (1, 2)]
        created = await shop.orders.post(
            PRODUCTS, json=hoodie("s", category_ids=[dvds]), headers=staff.command_headers()
        )

        async def paths() -> list[list[str]]:
            return [
                category["path"]
                for category in (await (await shop.orders.get(created.headers["Location"])).json())["categories"]
            ]

        async def put(category_id: int, **body: Any) -> Any:
            return await shop.orders.put(f"/v1/categories/{category_id}", json=body, headers=staff.headers)

        assert (await put(top, name="Men's")).status == 200
        assert await paths() == [["Men's", "DVDs / 茶具"]]
        await problem(await put(top, name="Men's", parent_id=dvds), 422, "invalid_body")
        await problem(await put(dvds, name="Men's"), 409, "category_taken")
        deep = await categories.ensure("x" * (DEPTH_MAX - 1), None)
        await problem(await put(top, name="Men's", parent_id=deep), 409, "too_many_categories")
        await problem(
            await shop.orders.delete(f"/v1/categories/{top}", headers=staff.headers), 409, "category_not_empty"
        )
        assert (await shop.orders.delete(f"/v1/categories/{dvds}", headers=staff.headers)).status == 204
        assert await paths() == [["Men's"]]


def test_descriptions_keep_simple_html_and_lose_active_content() -> None:
    dirty = (
        '<p style="x" onclick="x">T<b>ea</b> & <a href="javascript:x">cake</a></p><script>x</script><img src=x><li>2'
    )
    clean = clean_html(dirty)
    assert clean == '<p>T<b>ea</b> &amp; <a rel="noopener noreferrer">cake</a></p><li>2</li>'
    assert (clean_html(clean), plain_text(clean)) == (clean, "Tea & cake 2")
    for invisible_char in ("\x01", "&#1;", "\u202a"):
        assert "href" not in clean_html(f'<a href="java{invisible_char}script:x">cake</a>')
    assert clean_html('<B class="x">a</b>b') == "<b>a</b>b"
    assert len(clean_html("<p>" + "".join(f"<b id={index}>" for index in range(300)) + "<p>x" * 300)) < 20_000
    with pytest.raises(Problem, match="tags"):
        clean_html("<b>" * 30_000)
    assert [slugify(name) for name in ("Men's T-Shirt", "茶具 2", "हिंदी", "?")] == [
        "mens-t-shirt", "茶具-2", "हिंदी", "product",
    ]  # fmt: skip
