"""Catalogue import and export against a running store."""

from __future__ import annotations

import csv
import io
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace
from PIL import Image

import kvstore
from services.contracts.catalogue.imports import Counts
from services.contracts.catalogue.products import IMAGE_BYTES_MAX, VARIANTS_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.import_export.export import export
from services.orders.catalogue.import_export.image_sources import file_name
from services.orders.catalogue.resizing import SIDES
from services.orders.catalogue.writes import ProductWrite, StoredProduct
from services.orders.records.products import Variant, image_file_key, on_hand_key
from tests.services.orders.catalogue.import_export.files import SHOPIFY, WOOCOMMERCE, imported, products, said
from tests.support.shop.shop import Shop


def png(colour: str) -> bytes:
    file = io.BytesIO()
    Image.new("RGB", (8, 8), colour).save(file, "PNG")
    return file.getvalue()


async def exported(store: kvstore.Client) -> str:
    return b"".join([part async for part in export(store, lambda one: file_name(one, "large"))]).decode()


async def test_a_file_of_shopify(store: kvstore.Client) -> None:
    revision = (await store.range(b"x")).revision
    tried = await imported(store, SHOPIFY, is_dry_run=True)
    assert (await store.range(b"x")).revision == revision
    report = await imported(store, SHOPIFY)
    assert report == tried
    assert report.counts == Counts(6, 6, 1, 7, 3, 0, 0)
    assert said(report) == {
        (1, "unread_columns"), (2, "description_cleaned"), (3, "repeated_sku"), (3, "negative_stock"),
        (4, "missing_sku"), (5, "invalid_number"), (6, "picture_missing"), (7, "gift_card"),
    }  # fmt: skip
    found = await products(store)
    tee, mug = found["tee"], found["mug"]
    assert (tee.name, tee.description, tee.brand, tee.tags) == ("Men's Tee", "<p>Soft</p>", "Acme", ("a", "b"))
    assert tee.variants[0] == Variant("0012", 1990, ("S",), 2500, "0401234", 200)
    assert not mug.options
    assert not mug.variants[0].is_counted
    assert not found["card"].is_active
    assert (await imported(store, SHOPIFY)).counts.unchanged == 3
    assert await products(store) == found

    # A partial file changes only the fields it contains, and a new product cannot take over an existing SKU.
    report = await imported(store, "Handle,Title,Variant SKU,Variant Price\ntee,,0012,5\nnew,New,card-10,1\n")
    assert said(report) == {(3, "repeated_sku")}
    after = (await products(store))["tee"]
    reduced = replace(tee.variants[0], price=500, history=after.variants[0].history)
    assert after == replace(tee, variants=(reduced, tee.variants[1]), updated_ms=after.updated_ms)
    assert [price for price, _ in reduced.history.past] == [tee.variants[0].price]


async def test_a_file_of_woocommerce(store: kvstore.Client) -> None:
    report = await imported(store, WOOCOMMERCE)
    assert said(report) == {
        (2, "any_value"), (2, "missing_sku"), (4, "no_downloads"), (5, "grouped_product"), (6, "no_parent"),
        (7, "no_price"), (9, "broken_row"),
    }  # fmt: skip
    found, tree = await products(store), await Catalogue(store).categories.tree()
    cap = found["cap-co"]
    assert (cap.name, cap.description) == ("Cap & Co", "<p>Warm</p>\n<p>One<br>Two</p>")
    assert [one.path for one in tree.bodies(cap.category_ids)] == [("Hats", "Wool, fine"), ("Sale",)]
    assert [(one.options, one.price, one.weight_g, one.is_counted) for one in cap.variants] == [
        (("Red, dark", size), 129_950, 227, False) for size in "SM"
    ]
    assert found["song"].variants == (Variant("=song", 200, needs_shipping=False),)
    assert not found["song"].is_active
    assert found["sale"].variants == (Variant("sale", 300, former_price=400),)
    assert not found["soon"].is_active
    assert (await imported(store, WOOCOMMERCE)).counts.unchanged == 4
    assert await products(store) == found


async def test_the_largest_product_goes_in_and_its_stock_can_be_set_again(store: kvstore.Client) -> None:
    header = "Handle,Title,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Inventory Qty\n"
    for count in (1, 2):
        rows = "".join(f"a,A,No.,{at},s{at},{count},{count}\n" for at in range(VARIANTS_MAX + 1))
        assert said(await imported(store, header + rows)) == {(VARIANTS_MAX + 2, "too_large")}
        level = (await Catalogue(store).stocks(["s249"], for_staff=True))["s249"]
        assert (level.on_hand, level.allocated) == (count, 0)


async def test_the_fullest_transaction_of_a_product_and_its_stock_fits(store: kvstore.Client) -> None:
    header = "Handle,Title,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Inventory Qty\n"
    rows = "".join(f"a,A,No.,{at},s{at},1,{at % 2}\n" for at in range(VARIANTS_MAX))
    assert not said(await imported(store, header + rows))


@pytest.mark.parametrize("is_killed", [True, False])
async def test_another_import_between_a_large_product_and_its_stock(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    content = "Handle,Title,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Inventory Qty\n"
    content += "".join(f"a,A,No.,{at},s{at},1,5\n" for at in range(VARIANTS_MAX))
    commit = Catalogue.commit

    async def interrupted(self: Catalogue, write: ProductWrite, by: None) -> StoredProduct:
        if write.revision:  # the product has been written, but not its stock
            monkeypatch.undo()
            if is_killed:
                raise InterruptedError
            await imported(store, content)
        return await commit(self, write, by)

    monkeypatch.setattr(Catalogue, "commit", interrupted)
    if is_killed:
        with pytest.raises(InterruptedError):
            await imported(store, content)
    assert not said(await imported(store, content))
    levels = await Catalogue(store).stocks([f"s{at}" for at in range(VARIANTS_MAX)], for_staff=True)
    assert {(one.on_hand, one.allocated) for one in levels.values()} == {(5, 0)}


async def test_stock_that_orders_have_changed_stays(
    store: kvstore.Client, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, customer = "SKU,Name,Regular price,Stock\ncup,Cup,1,{}\n".format, await shop.customer()
    await imported(store, file(10))
    await imported(store, file(20))
    assert await shop.on_hand("cup") == 20
    old, commit = await exported(store), Catalogue.commit

    async def after_an_order(*arguments: Any) -> Any:
        monkeypatch.undo()
        assert (await shop.order(customer, {"cup": 3})).status == 201
        return await commit(*arguments)

    monkeypatch.setattr(Catalogue, "commit", after_an_order)
    for content in (file(30), file(20), old):
        assert (2, "stock_kept") in said(await imported(store, content))
        assert await shop.on_hand("cup") == 17
    counted = (await exported(store)).replace("shopify,17,", "shopify,18,")
    await imported(store, counted)
    assert (await shop.order(customer, {"cup": 1})).status == 201
    await imported(store, counted)
    assert await shop.on_hand("cup") == 17


async def test_export_and_import_give_the_same_catalogue(
    store: kvstore.Client, second_store: kvstore.Client, tmp_path: Path
) -> None:
    (tmp_path / "mug.png").write_bytes(png("red"))
    odd = (
        "Handle,Title,Body (HTML),Vendor,Tags,Categories,Currency,Option1 Name,Option1 Value,Variant SKU,Variant Price,"
        "Variant Tax Class,Variant Customer Limit,Variant For Sale,Variant Image,Image Src,Image Alt Text\n"
        "茶,=cmd|x,\"-a;=b\nc\",@b,\"+1\\, 2\",a\\>b > c\\\\,KWD,-,''1,''x,1.299,reduced,2,false,mug.png,mug.png,=alt\n"
    )
    for content in (SHOPIFY, WOOCOMMERCE, odd):
        await imported(store, content, folder=tmp_path)
    file = await exported(store)
    assert not [cell for row in csv.reader(io.StringIO(file)) for cell in row if cell.startswith(tuple("=+-@"))]
    assert (await imported(store, file)).counts == Counts(10, 10, unchanged=8)
    [image] = (await products(store))["茶"].pictures
    for size in SIDES:
        record = await store.get(image_file_key(image.hash, size))
        assert record is not None
        (tmp_path / file_name(image.hash, size)).write_bytes(record.value)
    assert not (await imported(second_store, file, folder=tmp_path)).remarks

    async def seen(where: kvstore.Client) -> dict[str, object]:
        tree = await Catalogue(where).categories.tree()
        return {
            handle: (
                replace(one, id=0, created_ms=0, updated_ms=0, category_ids=(), pictures=()),
                [(each.hash, each.alt) for each in one.pictures],
                [body.path for body in tree.bodies(one.category_ids)],
                [record and record.value for record in [await where.get(on_hand_key(v.sku)) for v in one.variants]],
            )
            for handle, one in (await products(where)).items()
        }

    assert await seen(second_store) == await seen(store)


async def test_images_come_from_public_addresses_and_from_the_folder_only(
    store: kvstore.Client, tmp_path: Path
) -> None:
    asked: list[str] = []

    async def answer(request: web.Request) -> web.Response:
        asked.append(name := request.match_info["name"])
        if name == "drop":
            assert request.transport is not None
            request.transport.abort()
        if target := {"moved": "/red", "inside": f"http://127.0.0.2:{server.port}/red", "loop": "/loop"}.get(name):
            raise web.HTTPFound(target)
        return web.Response(body={"red": png("red"), "huge": bytes(IMAGE_BYTES_MAX + 1)}.get(name, b"<html>"))

    def file(*sources: str) -> str:
        return "SKU,Name,Regular price,Images\n" + "".join(f"s{at},P{at},1,{one}\n" for at, one in enumerate(sources))

    folder, app, allowed = tmp_path / "pictures", web.Application(), [ip_network("127.0.0.1")]
    folder.mkdir()
    (tmp_path / "secret.png").write_bytes(png("blue"))
    (folder / "link.png").symlink_to(tmp_path / "secret.png")
    app.router.add_get("/{name}", answer)
    async with TestServer(app) as server:
        hosts = ("127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433")
        report = await imported(store, file(*(f"http://{host}:{server.port}/red" for host in hosts)))
        assert len(report.remarks) == 4
        assert (2, "picture_internal") in said(report)
        assert not asked
        addresses = [str(server.make_url(f"/{name}")) for name in ("moved", "inside", "loop", "huge", "page")]
        content = file(*addresses, "../secret.png", "link.png", "file:///etc/passwd")
        report = await imported(store, content, folder=folder, allowed=allowed)
        assert [one.code.removeprefix("picture_") for one in report.remarks] == (
            ["internal", "unreachable", "invalid", "invalid"] + ["missing"] * 3
        )
        assert [handle for handle, one in (await products(store)).items() if one.pictures] == ["p0"]
        asked.clear()
        await imported(store, file(addresses[0]), allowed=allowed)
        assert not asked
        report = await imported(store, file(*[str(server.make_url("/drop"))] * 60), allowed=allowed)
        assert report.counts.warnings == 60
        assert len(asked) < 40


async def test_a_variation_for_any_size_is_never_sold_without_one(store: kvstore.Client) -> None:
    rows = ["Type,SKU,Name,Parent,Regular price,Stock,Attribute 1 name,Attribute 1 value(s)"]
    for sku, sizes in (("hat", "S, M"), ("ring", ", ".join(map(str, range(101))))):
        rows += [f'variable,{sku},{sku},,,,Size,"{sizes}"', f"variation,{sku}-any,{sku},{sku},9,5,Size,"]
    await imported(store, "\n".join([*rows, f"simple,,{'茶' * 60},,9,1,,"]))
    found = await products(store)
    levels = await Catalogue(store).stocks([one.sku for one in found["hat"].variants], for_staff=False)
    assert {one.item.name: one.on_hand for one in levels.values()} == {"hat (S)": 3, "hat (M)": 2}
    assert [one.is_active for one in found["ring"].variants] == [False]
    assert "茶" * 60 in found  # the SKU generated from this name is within the length limit


async def test_no_product_is_overwritten_by_another(store: kvstore.Client) -> None:
    for _ in range(2):
        await imported(store, "Title,Price\nC Book,1\nC++ Book,2\n")
        assert sorted(one.name for one in (await products(store)).values()) == ["C Book", "C++ Book"]

    # A duplicated product shares the original's name and SKU, and precedes it in the next export.
    header = "Handle,Title,Variant SKU,Variant Price\n"
    await imported(store, header + "vase,Vase,v,1\n")
    await imported(store, header + "vase-copy,Vase,v,2\nvase,Vase,v,1\n")
    found = await products(store)
    assert (found["vase"].variants[0].sku, found["vase-copy"].variants[0].price) == ("v", 200)

    # The rows of a price list refer to individual variants.
    await imported(store, SHOPIFY)
    await imported(store, "SKU,Name,Regular price\n0012,Tee - S,7\n")
    tee = (await products(store))["tee"]
    assert (tee.name, tee.variants[0].price) == ("Men's Tee", 700)


async def test_a_renamed_product_without_a_sku_is_found_by_its_id(store: kvstore.Client) -> None:
    file = "ID,Name,Description,Regular price,Stock\n7,{},{},1,5\n".format
    await imported(store, file("Cup", "Of clay"))
    for _ in range(2):
        await imported(store, file("Mug", "Of clay"))
        assert [one.name for one in (await products(store)).values()] == ["Mug"]
    await imported(store, file("Hat", "Of another shop"))
    assert {one.name for one in (await products(store)).values()} == {"Mug", "Hat"}


async def test_a_file_without_stock_does_not_decide_whether_stock_is_counted(store: kvstore.Client) -> None:
    await imported(store, "SKU,Name,Regular price,Stock\ncup,Cup,1,5\n")
    await imported(store, "SKU,Name,Regular price,In stock?\ncup,Cup,1,1\n")
    await imported(store, "SKU,Name,Regular price\nhat,Hat,1\n")
    counted = {handle: one.variants[0].is_counted for handle, one in (await products(store)).items()}
    assert counted == {"cup": True, "hat": False}


async def test_a_sale_price_of_nothing_gives_nothing_away(store: kvstore.Client) -> None:
    assert said(await imported(store, "SKU,Name,Regular price,Sale price\ncup,Cup,4,0\n")) == {(2, "free_sale")}
    assert (await products(store))["cup"].variants[0].price == 400


async def test_a_later_file_makes_a_product_taxable_again(store: kvstore.Client) -> None:
    for column, cell, tax_class in (
        ("Taxable", "false", "zero"), ("Taxable", "", "zero"), ("Taxable", "true", "standard"),
        ("Tax Class", "reduced", "reduced"), ("Taxable", "true", "reduced"),
    ):  # fmt: skip
        await imported(store, f"Handle,Title,Variant SKU,Variant Price,Variant {column}\ncup,Cup,cup,4,{cell}\n")
        assert (await products(store))["cup"].variants[0].tax_class == tax_class


async def test_the_report_has_whole_names_of_columns(store: kvstore.Client) -> None:
    names = [f"Meta: a long name of column {at}" for at in range(12)]
    report = await imported(store, f"SKU,Name,Regular price,{','.join(names)}\ncup,Cup,4{',x' * len(names)}\n")
    assert [name for one in report.remarks for name in one.value.split(", ")] == names


async def test_a_price_of_zero_is_pointed_out_also_in_a_russian_file(store: kvstore.Client) -> None:
    report = await imported(store, "Артикул,Имя,Базовая цена\ncup,Cup,0\nmug,Mug,5\n")
    assert (report.counts.created, said(report)) == (2, {(2, "free")})
