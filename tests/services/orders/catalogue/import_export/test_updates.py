"""An import that updates existing products leaves everything that the file omits unchanged."""

# ruff: noqa: E501

from __future__ import annotations

import csv
import io
import os
from pathlib import Path
from random import Random

import pytest

import kvstore
from services.orders.catalogue.import_export.importer import Report
from services.orders.records.products import STOCK
from tests.services.orders.catalogue.import_export.files import imported, products, said
from tests.services.orders.catalogue.import_export.test_importer import exported, png
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop, problem

SUBSETS = int(os.environ.get("SUBSETS", "20"))
SHOPIFY = """\
Handle,Title,Body (HTML),Vendor,Type,Tags,Status,Option1 Name,Option1 Value,Option2 Name,Option2 Value,Variant SKU,Variant Grams,Variant Inventory Tracker,Variant Inventory Qty,Variant Price,Variant Compare At Price,Variant Requires Shipping,Variant Taxable,Variant Barcode,Image Src,Image Position,Image Alt Text,Variant Image
tee,Tee,<p>Soft</p>,Acme,Shirts,"a, b",draft,Colour,Red,Size,S,tee-rs,200,shopify,0,19.90,25.00,true,true,401,red.png,1,Front,red.png
tee,,,,,,,,Red,,M,tee-rm,210,shopify,0,19.90,25.00,true,true,402,blue.png,2,Back,red.png
tee,,,,,,,,Blue,,S,tee-bs,200,,4,21.00,,true,false,403,green.png,3,,blue.png
tee,,,,,,,,,,,,,,,,,,,,white.png,4,Side,
course,Course,Learn,Ada,Lessons,c,active,Title,Default Title,,,course,0,,0,99.00,,false,false,,green.png,1,,
course-2,Course,Again,Bob,Lessons,d,active,Title,Default Title,,,course-2,5,shopify,2,0.00,,true,true,,,,,
"""
WOOCOMMERCE = """\
ID,Type,SKU,Name,Published,Short description,Description,Tax class,Stock,Weight (kg),Sale price,Regular price,Categories,Tags,Images,Parent,Attribute 1 name,Attribute 1 value(s),Attribute 2 name,Attribute 2 value(s)
1,variable,cap,Cap,1,Warm,Of wool,reduced-rate,,0.1,,,Hats,x,"red.png, blue.png",,Colour,"Red, Blue",Size,"S, M"
2,variation,cap-rs,"Cap - Red, S",1,,Tight,parent,3,0.2,8,10,,,blue.png,cap,Colour,Red,Size,S
3,variation,cap-bm,"Cap - Blue, M",0,,,,0,,,11,,,green.png,cap,Colour,Blue,Size,M
4,"simple, virtual",song,Song,-1,Short,Long,,,,1,2,Music,y,white.png,,,,,
5,variable,sock,Sock,1,,,,9,,,,,,,,Size,"S, M",,
6,variation,sock-s,Sock - S,1,,,,,,,4,,,,sock,Size,S,,
7,variation,sock-m,Sock - M,1,,,,,,,4,,,,sock,Size,M,,
"""
OURS = """\
Handle,Title,Vendor,Currency,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Compare At Price,Variant Customer Limit,Variant For Sale
tea,茶,'[clear],JPY,Tin,Small,tea-s,1200,1500,2,true
tea,,,,,Large,tea-l,,,,false
"""


@pytest.fixture
async def full(store: kvstore.Client, tmp_path: Path) -> kvstore.Client:
    for colour in ("red", "blue", "green", "white"):
        (tmp_path / f"{colour}.png").write_bytes(png(colour))
    for content in (SHOPIFY, WOOCOMMERCE, OURS):
        assert not (await imported(store, content, folder=tmp_path)).counts.rows_refused
    return store


async def catalogue(store: kvstore.Client) -> tuple[object, ...]:
    return await products(store), [(one.key, one.value) async for one in store.scan(STOCK, kvstore.prefix_end(STOCK))]


def as_file(rows: list[dict[str, str]]) -> str:
    writer = csv.DictWriter(file := io.StringIO(), list(rows[0]))
    writer.writeheader()
    writer.writerows(rows)
    return file.getvalue()


def told(report: Report) -> set[tuple[str, str, str, str]]:
    return {(one.sku or one.product, one.field, one.old, one.new) for one in report.changes}


@pytest.mark.parametrize("source", ["ours", "shopify", "woocommerce"])
async def test_any_subset_of_the_rows_columns_and_cells_of_an_export_changes_nothing(
    full: kvstore.Client, source: str
) -> None:
    content = {"ours": (await exported(full)).lstrip("\ufeff"), "shopify": SHOPIFY, "woocommerce": WOOCOMMERCE}[source]
    rows, before = list(csv.DictReader(io.StringIO(content))), await catalogue(full)
    for seed in range(SUBSETS):
        random = Random(seed)
        key = "SKU" if source == "woocommerce" else random.choice(("Handle", "Variant SKU"))
        kept, blank = random.choice((0.2, 0.6, 1)), random.choice((0, 0, 0.3))
        other = random.choice([name for name in rows[0] if "Price" in name.title()])
        columns = [name for name in rows[0] if name in (key, other) or random.random() < kept]
        some = [rows[at] for at in sorted(random.sample(range(len(rows)), random.randint(1, len(rows))))]
        cut = [
            {name: row[name] * (name in (key, "Handle") or random.random() >= blank) for name in columns}
            for row in some
        ]
        report = await imported(full, file := as_file(cut))
        assert (told(report), report.counts.created) == (set(), 0), file
        assert await catalogue(full) == before, file

        # After adding a barcode column, each accepted row changes its barcode and nothing else.
        column, refused = (
            "Barcode" if key == "SKU" else "Variant Barcode",
            {one.row for one in report.remarks if one.is_refusal},
        )
        named = {
            at: sku
            for at, row in enumerate(cut, 2)
            if (sku := row.get("SKU") or row.get("Variant SKU")) and sku not in ("cap", "sock")
        }
        file = as_file([row | {column: "7" * (at in named)} for at, row in enumerate(cut, 2)])
        tried = await imported(full, file, is_dry_run=True)
        assert {(one.sku, one.field, one.new) for one in tried.changes} == {
            (sku, "barcode", "7") for at, sku in named.items() if at not in refused
        }, file


async def test_the_sold_out_rows_of_an_export_get_their_stock_and_nothing_else(full: kvstore.Client) -> None:
    before, rows = await products(full), csv.DictReader(io.StringIO(await exported(full)))
    wanted = ("tee-rm", "cap-bm")  # neither is the first row of its product
    file = as_file([row | {"Variant Inventory Qty": "7"} for row in rows if row["Variant SKU"] in wanted])
    tried, report = await imported(full, file, is_dry_run=True), await imported(full, file)
    assert await products(full) == before
    assert told(tried) == told(report) == {(sku, "stock", "0", "7") for sku in wanted}


async def test_the_status_in_an_export_puts_a_draft_on_sale(store: kvstore.Client) -> None:
    await imported(store, "Handle,Title,Variant Price,Status\ncup,Cup,1,draft\n")
    report = await imported(store, (await exported(store)).replace("draft", "active"))
    assert told(report) == {("Cup", "is_active", "false", "true")}


async def test_a_blank_cell_does_not_stop_the_counting(store: kvstore.Client, shop: Shop) -> None:
    await imported(store, "SKU,Name,Regular price,Stock\ncup,Cup,1,3\n")
    await imported(store, "SKU,Stock\ncup,\n")
    await problem(await shop.order(await shop.customer(), {"cup": 50}), 409, "insufficient_stock")


async def test_a_file_changes_what_it_says_and_the_dry_run_tells_each_field(full: kvstore.Client) -> None:
    cases: list[tuple[str, set[tuple[str, str, str, str]], str]] = [
        ("Variant SKU,Variant Inventory Qty\ntee-bs,6", {("tee-bs", "stock", "4", "6"), ("tee-bs", "is_counted", "false", "true")}, ""),
        ("Handle,Vendor,Tags,Type\ntee,[clear],c,[Clear]", {("Tee", "brand", "Acme", ""), ("Tee", "tags", "a, b", "c"), ("Tee", "categories", "Shirts", "")}, ""),
        ("Handle,Variant SKU,Option2 Name,Option2 Value\ntee,tee-rm,Fit,L", {("Tee", "options", "Colour, Size", "Colour, Fit"), ("tee-rm", "options", "Red, M", "Red, L")}, ""),
        ("Variant SKU,Variant Image,Variant Price\ntee-rs,[clear],[clear]", {("tee-rs", "picture", "red.png", "")}, "value_left_out"),
        ("Variant SKU,Variant Grams,Variant Barcode\ntee-rs,heavy," + "9" * 300, set(), "value_left_out"),
        ("Handle,Variant Price\ntee,1", set(), "unknown_variant"),
        ("SKU,Regular price\ncap-rs,12", {("cap-rs", "former_price", "10.00 EUR", "12.00 EUR")}, "sale_kept"),
        ("SKU,Sale price,Stock\ncap-rs,[clear],[clear]", {("cap-rs", "price", "8.00 EUR", "12.00 EUR"), ("cap-rs", "former_price", "12.00 EUR", ""), ("cap-rs", "is_counted", "true", "false")}, ""),
        ("SKU,Price\nsong,1.50", {("song", "price", "1.00 EUR", "1.50 EUR")}, ""),
        ("Type,SKU,Parent,Stock\nvariation,cap-bm,cap,5", {("cap-bm", "stock", "0", "5")}, ""),
        ("Type,SKU,Name,Tags\nvariable,cap,Cap,z", {("Cap", "tags", "x", "z")}, ""),
        ("Handle,Published\ntee,#N/A", set(), "value_left_out"),
        ("Handle,Published,Gift Card\ntee,ONWAAR,\ncourse,1.0,0.0", set(), ""),
        ("Handle,Variant SKU,Variant Price\nsock,sock-m,4\nsock,sock-s,4", set(), ""),
        ("SKU,Short description\nsong,New", set(), "summary_kept"),
        ("SKU,Price\ntea-s,9", set(), "currency_kept"),
        ("SKU,Price,Currency\ncourse,9,USD", {("Course", "currency", "EUR", "USD"), ("course", "price", "99.00 EUR", "9.00 USD")}, ""),
    ]  # fmt: skip
    for file, changes, code in cases:
        before = await catalogue(full)
        tried = await imported(full, file, is_dry_run=True)
        assert await catalogue(full) == before
        assert (told(tried), said(tried)) == (changes, {(2, code)} if code else set()), file
        assert await imported(full, file) == tried
        assert (await catalogue(full) != before) is bool(changes)
        assert not told(await imported(full, file))


async def test_a_long_text_is_shown_where_it_differs(store: kvstore.Client) -> None:
    file = f"Handle,Title,Variant Price,Body (HTML)\ncup,Cup,1,{'a' * 500}".__add__
    await imported(store, file("old"))
    [change] = (await imported(store, file("new"), is_dry_run=True)).changes
    assert (change.old[-4:], change.new[-4:]) == ("aold", "anew")


async def test_a_count_includes_unshipped_units_and_applies_once(store: kvstore.Client, tmp_path: Path) -> None:
    async def count(units: str) -> list[str]:
        return [code for _, code in said(await imported(store, as_file([row | {"Counted on the shelf": units}])))]

    async with PaidShop(store, tmp_path) as paid:
        await paid.shop.stock(paid.staff, "cup", 7)
        (row,) = csv.DictReader(io.StringIO((await exported(store)).lstrip("\ufeff")))
        order = await paid.placed({"cup": 2})
        path = f"/v1/orders/{order['id']}"
        await paid.did(paid.buyer, f"{path}/payments", {"token": "tok_ok"})
        await paid.get(f"{path}/payments/1?wait=15")
        assert await count("10") == await count("10") == []
        assert await count("") == ["stock_kept"]  # a colleague's copy of the export still contains the old quantity
        assert await paid.shop.on_hand("cup") == 8

        (row,) = csv.DictReader(io.StringIO((await exported(store)).lstrip("\ufeff")))
        assert await count("11") == []
        await paid.did(paid.staff, f"{path}/shipments", {"lines": [{"sku": "cup", "quantity": 1}]})
        assert await count("11") == ["stock_kept"]  # even though the expected 10 are on the shelf again
        assert await paid.shop.on_hand("cup") == 9

        row = {"SKU": "cup"}
        assert await count("0") == ["count_too_low"]
        assert await paid.shop.on_hand("cup") == 0
