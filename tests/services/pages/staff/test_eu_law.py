from __future__ import annotations

import json

import aiohttp
import pytest

from demo.seed.prices import TABLES
from services.admin.audit.run import audit
from services.orders.api import compliance
from services.orders.catalogue.import_export.export import export
from services.orders.records.products import item_key
from services.shared.auth.tokens import Role
from tests.services.orders.catalogue.import_export.files import read_products, remark_codes, run_import
from tests.services.orders.catalogue.products import RED, encode, solid_image
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration

SHOPIFY = (
    "Handle,Title,Vendor,Variant SKU,Variant Price,Variant Compare At Price,Unit Price Total Measure,"
    "Unit Price Total Measure Unit\noil,Oil,A/B & Co,oil,6,9,750.00,ML\nsalt,Salt,a/b & co,salt,2,3,8,oz\n"
    "rope,Rope,,rope,2,3,,\n"
)
SCRIPT = "<script>alert(1)</script>"


async def configure_shop(pages: Pages, tables: dict[str, object]) -> Visitor:
    shop = pages.paid_shop.shop
    assert (await shop.orders.put("/v1/price-tables", json=tables, headers=(await shop.admin()).headers)).ok
    return await (await pages.staff(Role.ADMIN)).open("/staff/setup")  # this page refreshes `visit.shop`


@pytest.mark.slow
async def test_unit_price_is_imported_edited_shown_and_exported(pages: Pages) -> None:
    assert remark_codes(await run_import(pages.store, SHOPIFY)) == {(3, "value_left_out")}
    woocommerce = 'SKU,Name,Regular price,Meta: _unit,Meta: _unit_product\nmat,Mat,5,m²,"2,5"\nnut,Nut,5,cups,"1,5"\n'
    assert remark_codes(await run_import(pages.store, woocommerce)) == {(3, "value_left_out")}
    guest = await (await pages.guest(**{"Accept-Language": "de"})).add_to_cart("oil")
    for address in ("/cart", "/checkout", "/?q=oil", "/products/oil"):
        assert (await guest.open(address)).text(".unit-price").split() == ["750", "ml", "(8,00", "€/l)"]
    offer = json.loads(guest.page.select("[type='application/ld+json']")[0].string)["offers"]
    assert offer["priceSpecification"]["referenceQuantity"]["value"] == "0.75"
    staff = await (await pages.staff()).open("/staff/variant?sku=oil")
    for invalid in ("1,000 g", "0 g", "3 cups"):
        assert (await staff.submit("save", {"net_quantity": invalid}, 422)).page.select(
            "#save-net_quantity[aria-invalid]"
        )
    await staff.submit("save", {"net_quantity": "1,5L", "safety_information": f"Hot\n{SCRIPT}"})
    assert SCRIPT in (await staff.open("/products/oil")).text("#product-safety")
    body = {"name": "Oil", "price": 700, "currency": "EUR"}  # from a client that predates the new field
    assert (
        await pages.paid_shop.shop.orders.put("/v1/products/oil", json=body, headers=pages.paid_shop.staff.headers)
    ).ok
    path = f"/v1/catalogue/products/{(await pages.paid_shop.get('/v1/catalogue/handles/oil'))['id']}"
    body = {"name": "Oil", "currency": "EUR", "variants": [{"sku": "oil", "price": 800}]}
    replaced = await pages.paid_shop.shop.orders.put(path, json=body, headers=pages.paid_shop.staff.headers)
    assert SCRIPT in (await replaced.json())["safety_information"]
    file = b"".join([chunk async for chunk in export(pages.store, str)])
    assert b"1.5,l,1,l" in file
    assert b"2.5,m2,1,m2" in file
    before = await read_products(pages.store)
    await run_import(pages.store, file)
    assert await read_products(pages.store) == before
    item = await pages.store.get(item_key("oil"))
    await pages.store.put(item.key, item.value.replace(b"1.5 l", b"15 l"))
    assert not (await audit(pages.store)).is_clean


async def test_setup_lists_eu_obligations_until_they_are_met(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compliance, "_CONFIRM_BATCH_SIZE", 1)
    await run_import(pages.store, SHOPIFY)
    swiss_tables = {**TABLES, "home": "CH", "export_countries": [], "shipping_rates": []}
    admin = await configure_shop(pages, swiss_tables)
    guest = await pages.guest()
    assert "fapiao" in admin.text("#limits")
    assert (await guest.open("/products/oil")).text("s") == "€9.00"
    admin = await configure_shop(pages, TABLES)
    assert [badge.text for badge in admin.page.select("#step-eu .badge")] == ["To do"] * 3
    assert not (await guest.open("/products/oil")).page.select("s") + (await guest.open("/?q=oil")).page.select("s")

    await admin.open("/staff/eu-law")
    # This price changes after the page has loaded, so it must stay unconfirmed.
    await run_import(pages.store, "Variant SKU,Variant Compare At Price\nrope,30\n")
    assert "confirmed: 2" in (await admin.submit("confirm")).text("#notice")
    assert [price.text for price in admin.page.select("#prior-prices s")] == ["€30.00"]
    await admin.submit("confirm")
    await run_import(pages.store, "Variant SKU,Variant Price,Variant Compare At Price\noil,5,20\n")
    assert (await guest.open("/products/oil")).text("s") == "€9.00"

    form = aiohttp.FormData(admin.fields("upload", {"language": "de", "file": None}))
    form.add_field("file", encode(solid_image(RED)), filename="notice.png")
    await admin.request("POST", admin.url, data=form)
    manufacturer = {"name": SCRIPT, "address": "1 Road, Ningbo", "country": "CN", "electronic_address": "a@b.example"}
    responsible_person = {f"eu_{name}": value for name, value in manufacturer.items()} | {"eu_country": "DE"}
    for link in admin.page.select("#manufacturers a"):
        await (await admin.open(f"/staff/eu-law{link['href']}")).submit("manufacturer", manufacturer, 422)
        assert admin.page.select("#manufacturer-eu_country[aria-invalid]")
        await admin.submit("manufacturer", manufacturer | responsible_person)
    assert (await guest.open("/products/salt")).text("#product-safety").count(SCRIPT) == 2
    assert guest.page.select("a[href='/legal-guarantee']")
    source = (await guest.open("/legal-guarantee")).page.select("#guarantee-notice")[0]["src"]
    async with guest.session.get(f"{guest.url.origin()}{source}") as image:
        assert (await image.read())[8:12] == b"WEBP"
    assert [badge.text for badge in (await admin.open("/staff/setup")).page.select("#step-eu .badge")] == ["Done"] * 3
    assert (await audit(pages.store)).is_clean


async def test_shop_without_vat_does_not_claim_to_include_it(pages: Pages) -> None:
    tax_rates = [{"countries": ["DE"], "tax_class": "standard", "rate": 0}]
    tax_rates.append({**tax_rates[0], "rate": 19_000, "starts_at": "2999-01-01T00:00:00Z"})
    await configure_shop(pages, {"home": "DE", "tax_rates": tax_rates, "shipping_rates": TABLES["shipping_rates"][:1]})
    guest = await (await pages.guest(**{"Accept-Language": "de"})).add_to_cart("cup")
    for address in ("/", "/products/cup", "/cart", "/checkout"):
        assert "MwSt" not in (await guest.open(address)).text()
