from __future__ import annotations

import csv
import io
from ipaddress import ip_network
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from msgspec.structs import replace
from PIL import Image

import kvstore
from services.contracts.catalogue.imports import REASONS, Counts
from services.contracts.catalogue.products import IMAGE_BYTES_MAX, IMAGES_MAX, VARIANTS_MAX
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.import_export.image_sources import file_name
from services.orders.catalogue.resizing import PIXELS_MAX, SIDES
from services.orders.catalogue.writes import ProductWrite, StoredProduct
from services.orders.records.products import Variant, image_file_key, on_hand_key
from tests.services.orders.catalogue.import_export.files import (
    SHOPIFY,
    WOOCOMMERCE,
    export_csv,
    png,
    read_products,
    remark_codes,
    run_import,
)
from tests.support.shop.shop import Shop

pytestmark = pytest.mark.integration


async def test_shopify_file_is_imported(store: kvstore.Client) -> None:
    revision = (await store.range(b"x")).revision
    dry_run = await run_import(store, SHOPIFY, is_dry_run=True)
    assert (await store.range(b"x")).revision == revision
    report = await run_import(store, SHOPIFY)
    assert report == dry_run
    assert report.counts == Counts(6, 6, 1, 7, 3, 0, 0)
    assert remark_codes(report) == {
        (1, "unread_columns"), (2, "description_cleaned"), (3, "repeated_sku"), (3, "negative_stock"),
        (4, "missing_sku"), (5, "invalid_number"), (6, "picture_missing"), (7, "gift_card"),
    }  # fmt: skip
    products = await read_products(store)
    tee = products["tee"]
    mug = products["mug"]
    assert (tee.name, tee.description, tee.brand, tee.tags) == ("Men's Tee", "<p>Soft</p>", "Acme", ("a", "b"))
    assert tee.variants[0] == Variant("0012", 1990, ("S",), 2500, "0401234", 200)
    assert not mug.options
    assert not mug.variants[0].is_counted
    assert not products["card"].is_active
    assert (await run_import(store, SHOPIFY)).counts.unchanged == 3
    assert await read_products(store) == products

    # A partial file changes only the fields it contains, and a new product cannot take over an existing SKU.
    report = await run_import(store, "Handle,Title,Variant SKU,Variant Price\ntee,,0012,5\nnew,New,card-10,1\n")
    assert remark_codes(report) == {(3, "repeated_sku")}
    after = (await read_products(store))["tee"]
    reduced_variant = replace(tee.variants[0], price=500, history=after.variants[0].history)
    assert after == replace(tee, variants=(reduced_variant, tee.variants[1]), updated_ms=after.updated_ms)
    assert [price for price, _ in reduced_variant.history.past] == [tee.variants[0].price]


async def test_woocommerce_file_is_imported(store: kvstore.Client) -> None:
    report = await run_import(store, WOOCOMMERCE)
    assert remark_codes(report) == {
        (2, "any_value"), (2, "missing_sku"), (4, "no_downloads"), (5, "grouped_product"), (6, "no_parent"),
        (7, "no_price"), (9, "broken_row"),
    }  # fmt: skip
    products = await read_products(store)
    tree = await Catalogue(store).categories.tree()
    cap = products["cap-co"]
    assert (cap.name, cap.description) == ("Cap & Co", "<p>Warm</p>\n<p>One<br>Two</p>")
    assert [category.path for category in tree.bodies(cap.category_ids)] == [("Hats", "Wool, fine"), ("Sale",)]
    assert [(variant.options, variant.price, variant.weight_g, variant.is_counted) for variant in cap.variants] == [
        (("Red, dark", size), 129_950, 227, False) for size in "SM"
    ]
    assert products["song"].variants == (Variant("=song", 200, needs_shipping=False),)
    assert not products["song"].is_active
    assert products["sale"].variants == (Variant("sale", 300, former_price=400),)
    assert not products["soon"].is_active
    assert (await run_import(store, WOOCOMMERCE)).counts.unchanged == 4
    assert await read_products(store) == products


async def test_largest_product_can_be_imported_and_restocked(store: kvstore.Client) -> None:
    header = "Handle,Title,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Inventory Qty\n"
    for count in (1, 2):
        rows = "".join(f"a,A,No.,{index},s{index},{count},{count}\n" for index in range(VARIANTS_MAX))
        before = await read_products(store)
        report = await run_import(store, f"{header}{rows}a,A,No.,extra,extra,1,1\n")
        assert (report.counts.rows_refused, report.remarks[0].code) == (VARIANTS_MAX + 1, "too_large")
        assert await read_products(store) == before
        assert not remark_codes(await run_import(store, header + rows))
        level = (await Catalogue(store).stocks(["s249"], for_staff=True))["s249"]
        assert (level.on_hand, level.allocated) == (count, 0)


async def test_largest_combined_product_and_stock_write_succeeds(store: kvstore.Client) -> None:
    header = "Handle,Title,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Inventory Qty\n"
    rows = "".join(f"a,A,No.,{index},s{index},1,{index % 2}\n" for index in range(VARIANTS_MAX))
    assert not remark_codes(await run_import(store, header + rows))


@pytest.mark.parametrize("is_killed", [True, False])
async def test_import_between_product_and_stock_writes_adds_stock_once(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    content = "Handle,Title,Option1 Name,Option1 Value,Variant SKU,Variant Price,Variant Inventory Qty\n"
    content += "".join(f"a,A,No.,{index},s{index},1,5\n" for index in range(VARIANTS_MAX))
    commit = Catalogue.commit

    async def interrupting_commit(self: Catalogue, write: ProductWrite, by: None) -> StoredProduct:
        if write.revision:  # the product has been written, but not its stock
            monkeypatch.undo()
            if is_killed:
                raise InterruptedError
            await run_import(store, content)
        return await commit(self, write, by)

    monkeypatch.setattr(Catalogue, "commit", interrupting_commit)
    if is_killed:
        with pytest.raises(InterruptedError):
            await run_import(store, content)
    assert not remark_codes(await run_import(store, content))
    levels = await Catalogue(store).stocks([f"s{index}" for index in range(VARIANTS_MAX)], for_staff=True)
    assert {(level.on_hand, level.allocated) for level in levels.values()} == {(5, 0)}


async def test_import_does_not_overwrite_stock_changed_by_orders(
    store: kvstore.Client, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    file_with_stock = "SKU,Name,Regular price,Stock\ncup,Cup,1,{}\n".format
    customer = await shop.customer()
    await run_import(store, file_with_stock(10))
    await run_import(store, file_with_stock(20))
    assert await shop.on_hand("cup") == 20
    old_export = await export_csv(store)
    commit = Catalogue.commit

    async def commit_after_order(*arguments: Any) -> Any:
        monkeypatch.undo()
        assert (await shop.order(customer, {"cup": 3})).status == 201
        return await commit(*arguments)

    monkeypatch.setattr(Catalogue, "commit", commit_after_order)
    for content in (file_with_stock(30), file_with_stock(20), old_export.replace("shopify,20,", "shopify,25,")):
        assert (2, "stock_kept") in remark_codes(await run_import(store, content))
        assert await shop.on_hand("cup") == 17
    edited_export = (await export_csv(store)).replace("shopify,17,", "shopify,18,")
    await run_import(store, edited_export)
    assert (await shop.order(customer, {"cup": 1})).status == 201
    await run_import(store, edited_export)
    assert await shop.on_hand("cup") == 17


async def test_catalogue_round_trips_through_export_and_import(
    store: kvstore.Client, second_store: kvstore.Client, tmp_path: Path
) -> None:
    (tmp_path / "mug.png").write_bytes(png("red"))
    edge_cases = (
        "Handle,Title,Body (HTML),Vendor,Tags,Categories,Currency,Option1 Name,Option1 Value,Variant SKU,Variant Price,"
        "Variant Tax Class,Variant Customer Limit,Variant For Sale,Variant Image,Image Src,Image Alt Text\n"
        "茶,=cmd|x,\"-a;=b\nc\",@b,\"+1\\, 2\",a\\>b > c\\\\,KWD,-,''1,''x,1.2990,reduced,2,false,mug.png,mug.png,=a\n"
    )
    for content in (SHOPIFY, WOOCOMMERCE, edge_cases):
        await run_import(store, content, directory=tmp_path)
    file = await export_csv(store)
    assert not [cell for row in csv.reader(io.StringIO(file)) for cell in row if cell.startswith(tuple("=+-@"))]
    assert (await run_import(store, file)).counts == Counts(10, 10, unchanged=8)
    [image] = (await read_products(store))["茶"].pictures
    for size in SIDES:
        record = await store.get(image_file_key(image.hash, size))
        assert record is not None
        (tmp_path / file_name(image.hash, size)).write_bytes(record.value)
    assert not (await run_import(second_store, file, directory=tmp_path)).remarks

    async def snapshot(client: kvstore.Client) -> dict[str, object]:
        tree = await Catalogue(client).categories.tree()
        return {
            handle: (
                replace(product, id=0, created_ms=0, updated_ms=0, category_ids=(), pictures=()),
                [(picture.hash, picture.alt) for picture in product.pictures],
                [body.path for body in tree.bodies(product.category_ids)],
                [
                    record and record.value
                    for record in [await client.get(on_hand_key(v.sku)) for v in product.variants]
                ],
            )
            for handle, product in (await read_products(client)).items()
        }

    assert await snapshot(second_store) == await snapshot(store)


async def test_images_load_only_from_allowed_hosts_and_the_directory(store: kvstore.Client, tmp_path: Path) -> None:
    requested_names: list[str] = []

    async def serve_image(request: web.Request) -> web.Response:
        requested_names.append(name := request.match_info["name"])
        if name == "drop":
            assert request.transport is not None
            request.transport.abort()
        if target := {"moved": "/red", "inside": f"http://127.0.0.2:{server.port}/red", "loop": "/loop"}.get(name):
            raise web.HTTPFound(target)
        return web.Response(body={"red": png("red"), "huge": bytes(IMAGE_BYTES_MAX + 1)}.get(name, b"<html>"))

    def file_with_images(*sources: str) -> str:
        return "SKU,Name,Regular price,Images\n" + "".join(
            f"s{index},P{index},1,{source}\n" for index, source in enumerate(sources)
        )

    directory = tmp_path / "pictures"
    app = web.Application()
    allowed_networks = [ip_network("127.0.0.1")]
    directory.mkdir()
    (tmp_path / "secret.png").write_bytes(png("blue"))
    (directory / "link.png").symlink_to(tmp_path / "secret.png")
    app.router.add_get("/{name}", serve_image)
    async with TestServer(app) as server:
        hosts = ("127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "2130706433")
        report = await run_import(store, file_with_images(*(f"http://{host}:{server.port}/red" for host in hosts)))
        assert len(report.remarks) == 4
        assert (2, "picture_internal") in remark_codes(report)
        assert not requested_names
        urls = [str(server.make_url(f"/{name}")) for name in ("moved", "inside", "loop", "huge", "page")]
        content = file_with_images(*urls, "../secret.png", "link.png", "file:///etc/passwd")
        report = await run_import(store, content, directory=directory, allowed_networks=allowed_networks)
        assert [remark.code.removeprefix("picture_") for remark in report.remarks] == (
            ["internal", "unreachable", "invalid", "invalid"] + ["missing"] * 3
        )
        assert [handle for handle, product in (await read_products(store)).items() if product.pictures] == ["p0"]
        requested_names.clear()
        await run_import(store, file_with_images(urls[0]), allowed_networks=allowed_networks)
        assert not requested_names
        report = await run_import(
            store, file_with_images(*[str(server.make_url("/drop"))] * 60), allowed_networks=allowed_networks
        )
        assert report.counts.warnings == 60
        assert len(requested_names) < 40


async def test_any_size_variation_is_expanded_or_deactivated(store: kvstore.Client) -> None:
    rows = ["Type,SKU,Name,Parent,Regular price,Stock,Attribute 1 name,Attribute 1 value(s)"]
    for sku, sizes in (("hat", "S, M"), ("ring", ", ".join(map(str, range(101))))):
        rows += [f'variable,{sku},{sku},,,,Size,"{sizes}"', f"variation,{sku}-any,{sku},{sku},9,5,Size,"]
    await run_import(store, "\n".join([*rows, f"simple,,{'茶' * 60},,9,1,,"]))
    products = await read_products(store)
    levels = await Catalogue(store).stocks([variant.sku for variant in products["hat"].variants], for_staff=False)
    assert {level.item.name: level.on_hand for level in levels.values()} == {"hat (S)": 3, "hat (M)": 2}
    assert [variant.is_active for variant in products["ring"].variants] == [False]
    assert "茶" * 60 in products  # the SKU generated from this name is within the length limit


async def test_similar_products_do_not_overwrite_each_other(store: kvstore.Client) -> None:
    for _ in range(2):
        await run_import(store, "Title,Price\nC Book,1\nC++ Book,2\n")
        assert sorted(product.name for product in (await read_products(store)).values()) == ["C Book", "C++ Book"]

    # A duplicated product shares the original's name and SKU, and precedes it in the next export.
    header = "Handle,Title,Variant SKU,Variant Price\n"
    await run_import(store, header + "vase,Vase,v,1\n")
    await run_import(store, header + "vase-copy,Vase,v,2\nvase,Vase,v,1\n")
    products = await read_products(store)
    assert (products["vase"].variants[0].sku, products["vase-copy"].variants[0].price) == ("v", 200)

    # The rows of a price list refer to individual variants.
    await run_import(store, SHOPIFY)
    await run_import(store, "SKU,Name,Regular price\n0012,Tee - S,7\n")
    tee = (await read_products(store))["tee"]
    assert (tee.name, tee.variants[0].price) == ("Men's Tee", 700)


async def test_renamed_product_without_sku_is_matched_by_id(store: kvstore.Client) -> None:
    build_file = "ID,Name,Description,Regular price,Stock\n7,{},{},1,5\n".format
    await run_import(store, build_file("Cup", "Of clay"))
    for _ in range(2):
        await run_import(store, build_file("Mug", "Of clay"))
        assert [product.name for product in (await read_products(store)).values()] == ["Mug"]
    await run_import(store, build_file("Hat", "Of another shop"))
    assert {product.name for product in (await read_products(store)).values()} == {"Mug", "Hat"}


async def test_file_without_stock_column_leaves_tracking_unchanged(store: kvstore.Client) -> None:
    await run_import(store, "SKU,Name,Regular price,Stock\ncup,Cup,1,5\n")
    await run_import(store, "SKU,Name,Regular price,In stock?\ncup,Cup,1,1\n")
    await run_import(store, "SKU,Name,Regular price\nhat,Hat,1\n")
    tracking_by_handle = {
        handle: product.variants[0].is_counted for handle, product in (await read_products(store)).items()
    }
    assert tracking_by_handle == {"cup": True, "hat": False}


async def test_zero_sale_price_is_ignored_with_a_warning(store: kvstore.Client) -> None:
    assert remark_codes(await run_import(store, "SKU,Name,Regular price,Sale price\ncup,Cup,4,0\n")) == {
        (2, "free_sale")
    }
    assert (await read_products(store))["cup"].variants[0].price == 400


async def test_later_import_can_make_a_product_taxable_again(store: kvstore.Client) -> None:
    for column, cell, tax_class in (
        ("Taxable", "false", "zero"), ("Taxable", "", "zero"), ("Taxable", "true", "standard"),
        ("Tax Class", "reduced", "reduced"), ("Taxable", "true", "reduced"),
    ):  # fmt: skip
        await run_import(store, f"Handle,Title,Variant SKU,Variant Price,Variant {column}\ncup,Cup,cup,4,{cell}\n")
        assert (await read_products(store))["cup"].variants[0].tax_class == tax_class


async def test_report_does_not_truncate_column_names(store: kvstore.Client) -> None:
    names = [f"Meta: a long name of column {index}" for index in range(12)]
    report = await run_import(store, f"SKU,Name,Regular price,{','.join(names)}\ncup,Cup,4{',x' * len(names)}\n")
    assert [name for remark in report.remarks for name in remark.value.split(", ")] == names


async def test_zero_price_is_reported_in_a_russian_file(store: kvstore.Client) -> None:
    report = await run_import(store, "Артикул,Имя,Базовая цена\ncup,Cup,0\nmug,Mug,5\n")
    assert (report.counts.created, remark_codes(report)) == (2, {(2, "free")})


async def test_remark_on_an_oversized_image_names_the_limits(store: kvstore.Client, tmp_path: Path) -> None:
    (tmp_path / "long.png").write_bytes(png("red") + bytes(IMAGE_BYTES_MAX))
    Image.new("1", (5001, PIXELS_MAX // 5000)).save(tmp_path / "wide.png")
    file = "Handle,Title,Variant SKU,Variant Price,Image Src\na,A,a,1,long.png\nb,B,b,1,wide.png\n"
    report = await run_import(store, file, directory=tmp_path)
    assert remark_codes(report) == {(2, "picture_invalid"), (3, "picture_invalid")}
    assert f"{IMAGE_BYTES_MAX // 2**20} MiB and {PIXELS_MAX // 10**6} megapixels" in REASONS["picture_invalid"]


async def test_description_images_follow_the_gallery(store: kvstore.Client, tmp_path: Path) -> None:
    description = (
        "<p>Sizes<IMG alt='a>b' SRC='//cdn.example/red.png?a=1&amp;b=2'><img src=spacer.gif data-src=blue.png>"
        "<img src=green.png><!-- <img src=old.png> --></p>"
    )
    file = f'Handle,Title,Variant SKU,Variant Price,Image Src,Body (HTML)\ntee,Tee,tee,1,green.png,"{description}"\n'
    for colour in ("red", "blue"):
        (tmp_path / f"{colour}.png").write_bytes(png(colour))
    assert remark_codes(await run_import(store, file, directory=tmp_path)) == {(2, "picture_missing")}
    (tmp_path / "green.png").write_bytes(png("green"))  # the main image comes first even if it arrives last
    assert not (await run_import(store, file, directory=tmp_path)).remarks
    tee = (await read_products(store))["tee"]
    assert tee.description == "<p>Sizes</p>"
    assert [image.source for image in tee.pictures] == ["green.png", "//cdn.example/red.png?a=1&b=2", "blue.png"]
    for update in (file, f'Handle,Body (HTML)\ntee,"{description}"\n'):
        assert (await run_import(store, update, directory=tmp_path)).counts.unchanged == 1


async def test_description_images_that_cannot_be_moved_are_reported(store: kvstore.Client) -> None:
    full_gallery = "".join(f"<img src=//cdn.example/{number}.png>" for number in range(IMAGES_MAX))
    file = (
        "SKU,Name,Regular price,Images,Description\n"
        f"a,Fits,1,,{full_gallery}\n"
        f"b,Too many,1,https://cdn.example/main.png,{full_gallery}\n"
        'c,Inline,1,,"<img src=data:image/png;base64,AAAA>"\n'
    )
    report = await run_import(store, file, is_dry_run=True)
    assert remark_codes(report) == {(3, "description_cleaned"), (4, "description_cleaned")}


async def test_spacers_in_a_description_stay_out_of_the_gallery(store: kvstore.Client, tmp_path: Path) -> None:
    sizes = {"pixel.png": (1, 1), "divider.jpg": (750, 10), "chart.png": (75, 200)}
    for name, size in sizes.items():
        Image.new("RGB", size).save(tmp_path / name)
    description = "".join(f"<img src={name}>" for name in sizes)
    file = f"SKU,Name,Regular price,Images,Description\na,Tee,1,,{description}\nb,Pin,1,pixel.png,<img src=pixel.png>\n"
    assert remark_codes(await run_import(store, file, directory=tmp_path)) == {(2, "description_cleaned")}
    products = await read_products(store)
    assert [image.source for image in products["tee"].pictures] == ["chart.png"]
    assert [image.source for image in products["pin"].pictures] == ["pixel.png"]


async def test_dead_hosts_in_a_description_do_not_stop_other_downloads(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    get = Mock(side_effect=ConnectionRefusedError)
    monkeypatch.setattr("aiohttp.ClientSession.get", get)
    urls = [f"https://host-{number}.example/a.png" for number in range(12)]
    description = "".join(f"<img src={url}>" for url in urls)
    await run_import(store, f"SKU,Name,Regular price,Description\na,Tee,1,{description}\n")
    assert [str(call.args[0]) for call in get.call_args_list] == urls
