from __future__ import annotations

import io
import re
from collections.abc import Mapping
from xml.etree import ElementTree

import aiohttp
import pytest

from demo.seed.drawings import image_for
from services.admin.audit.run import audit
from services.shared.auth.tokens import Role
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.retired_currency import store_rose_in_leva

pytestmark = pytest.mark.integration

ODD_SKU = '茶 a/b%2F|c:1;"d"?#&+'


def field_suffix(staff: Visitor, variant: str) -> str:
    """Return the suffix shared by a variant's field names."""
    return next(str(label["id"])[4:] for label in staff.page.select(".variant strong") if label.get_text() == variant)


async def upload(staff: Visitor, values: Mapping[str, object], *files: bytes) -> int:
    form = aiohttp.FormData()
    for file in files:
        form.add_field("file", io.BytesIO(file), filename="vase.png")
    for name, value in staff.fields("save", {**values, "file": None, "then": "upload"}).items():
        form.add_field(name, value)
    return (await staff.request("POST", staff.url, data=form)).status


async def test_product_editor_never_loses_input(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    guest = await pages.guest()
    await staff.submit("save", {"sku": "cup", "name": "A vase", "price": "1500", "currency": "JPY", "delta": 3}, 409)
    assert staff.page.select("[name=sku][aria-invalid]")
    await staff.submit("save", {"sku": "vase"})
    await staff.submit("save", {"delta": -4, "brand": "Kiln"}, 409)
    await staff.submit("save", {"delta": 2, "tax_class": "?"}, 422)
    await staff.submit("save", {"tax_class": "standard"})  # the two units are not added again
    assert (staff.text("#on-hand"), staff.fields("save")["brand"]) == ("5", "Kiln")

    assert await upload(staff, {"description": "<p>Tall<script>x</script></p>"}, b"not a picture") == 422
    assert await upload(staff, {"tags": "blue, glass"}, bytes(33 * 2**20)) == 413
    assert await upload(staff, {}, image_for("A cup"), image_for("A lamp")) == 200
    first, second = (name[4:] for name in staff.fields("save") if name.startswith("alt-"))
    await staff.submit("save", {"then": f"earlier:{second}", f"alt-{second}": "From above", "former_price": "2000"})
    assert staff.fields("save")["tags"] == "blue, glass"
    await guest.open("/products/a-vase")
    assert guest.text("#brand, #offer, #description") == "Kiln ¥1,500 Regular price ¥2,000 −25% Only 5 left Tall"
    assert guest.page.select("img")[0]["alt"] == "From above"
    await guest.follow_link("#gallery li:last-child a")
    async with guest.session.get(pages.server.make_url(str(guest.page.select("img")[0]["src"]))) as image:
        assert (first in image.url.path, "immutable" in image.headers["Cache-Control"]) == (True, True)
    async with aiohttp.request("GET", image.url) as anonymous_response:
        assert (anonymous_response.content_type, anonymous_response.cookies) == ("image/webp", {})

    stale_form = staff.fields("save", {"description": "Mine"})
    await staff.submit("save", {"then": f"remove-image:{first}", "is_active": None})
    assert len(staff.page.select("#images img")) == 1
    assert (await staff.request("POST", staff.url, data=stale_form)).status == 412
    assert staff.fields("save")["description"] == "Mine"
    assert (await guest.open("/products/a-vase")).status == 404


async def test_resaving_keeps_concurrent_edits_and_adjusts_stock_once(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    await staff.submit(
        "save", {"name": "Shirt", "price": "10", "option-0": "Size", "values-0": "S\nM", "delta": 6}, 422
    )
    await staff.submit("save", {"delta": ""})
    small = field_suffix(staff, "S")
    medium = field_suffix(staff, "M")
    my_form = staff.fields("save", {"description": "Mine", f"price{medium}": "11.00", f"delta{small}": 3})
    concurrent_edits = {
        f"price{small}": "15.00",
        f"is_active{medium}": None,
        "brand": "Kiln",
        f"price{medium}": "12.00",
    }
    await staff.submit("save", concurrent_edits)
    assert (await staff.request("POST", staff.url, data=my_form)).status == 412
    assert "Inventory adjustment saved" in staff.html
    saved = (await staff.submit("save")).fields("save")
    assert [saved.get(name) for name in ("description", *concurrent_edits)] == ["Mine", "15.00", None, "Kiln", "11.00"]

    # Lose the response to a save. Resubmit with an invalid price, then a valid one, optionally changing the reason.
    for reason in ("", "A delivery"):
        original_form = staff.fields("save", {f"delta{small}": 10})
        await staff.request("POST", staff.url, data=original_form)
        assert (await staff.request("POST", staff.url, data=original_form | {f"price{small}": "x"})).status == 422
        await staff.request("POST", staff.url, data=staff.fields("save", {f"price{small}": "15", "reason": reason}))
        await staff.submit("save")
    # A duplicate SKU must not add units to the other variant's stock.
    await staff.submit("save", {f"sku{medium}": "shirt-S", f"delta{medium}": 100}, 422)
    assert re.findall("Available: ([0-9]+)", staff.text(".variant")) == ["23", "0"]


async def test_guest_can_order_variant_with_special_characters_in_sku(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    guest = await pages.guest()
    options = {"option-0": "Size", "values-0": "S\r\nM", "option-1": "Colour", "values-1": "Red\r\nBlue"}
    await staff.submit("save", {"name": "Shirt", "price": "10", **options})
    small, odd, removed = (field_suffix(staff, name) for name in ("S / Red", "M / Red", "S / Blue"))
    values = {f"sku{odd}": ODD_SKU, f"price{odd}": "12", f"delta{odd}": 4, f"is_counted{small}": None}
    await staff.submit("save", {**values, f"remove{removed}": "on"})

    await guest.open("/products/shirt")
    assert (
        guest.text("#offer, .option li") == "€10.00 Available to order S M Red Blue (Unavailable in this combination)"
    )
    await guest.follow_link(".option a", "Blue")
    assert (guest.text("#offer, .option strong"), guest.forms()) == ("€10.00 Sold out M Blue", set())
    await guest.follow_link(".option a", "Red")
    assert guest.text(".option .sold-out") == "Blue (Sold out)"
    await guest.submit("add")
    await guest.submit("update", {f"pieces:{ODD_SKU}": 2})
    assert (await guest.follow_link(".item a")).text("#offer") == "€12.00 Only 4 left"
    await guest.open("/checkout")
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    assert "Shirt (M, Red)" in guest.text(".item")
    await (await staff.open(f"/staff{guest.url.path}")).follow_link(".item a")
    assert "Available: 2" in staff.text(".variant")


async def test_order_can_be_processed_after_its_sku_is_reassigned(pages: Pages) -> None:
    staff = await pages.staff(Role.ADMIN)
    customer = await pages.customer()
    sku = ODD_SKU + ",<i>password"
    await (await staff.open("/staff/invoices")).submit("save", {**ADDRESS, "vat_id": "DE123456789", "keep_years": 8})
    await staff.open("/staff/new-product")
    await staff.submit("save", {"name": "<i>Bowl", "sku": sku, "price": "10", "delta": 9})
    await customer.buy({"i-bowl": 4})
    await customer.wait_for_text("Invoice 000001")
    order = f"/staff{customer.url.path}"
    variants = [{"sku": "bowl", "price": 1000, "is_counted": False}]
    bowl = {"name": "<i>Bowl", "currency": "EUR", "variants": variants, "is_active": False}
    await pages.paid_shop.put_ok(pages.paid_shop.staff, f"/v1/catalogue/products/{staff.url.name}", bowl)

    await (await staff.open(order)).submit("cancel-lines", {f"pieces:{sku}": 1, "reason": "one less"})
    await staff.submit("ship")
    await (await staff.open("/staff/new-product")).submit("save", {"name": "Dish", "sku": sku, "price": "99"})
    editor = staff.url.path
    await (await staff.open(order)).submit("return", {f"pieces:{sku}": 2, "reason": "too small"})
    await staff.submit("approve-1", {"note": "yes"})
    await staff.submit("receive-1", {"note": "both came"})
    await staff.submit("refund", {f"reduction:{sku}": "x", "reason": "a scratch"}, 422)
    assert staff.fields("refund")[f"reduction:{sku}"] == "x"
    await staff.wait_for_text("Refunded €30.00", "#sums")
    await (await staff.submit("refund", {f"reduction:{sku}": "1", "reason": "a scratch"})).wait_for_text(
        "Refunded €31.00"
    )
    assert not staff.page.select("main i")
    assert (await staff.open(editor)).text("#on-hand") == "0"

    await customer.wait_for_text("Invoice 000001", "#documents")
    invoice = str(customer.page.select("#documents a")[0]["href"])
    assert sku in (await customer.open(invoice)).text()
    assert sku in ElementTree.fromstring((await customer.open(f"{invoice}/xml")).html).itertext()
    assert (await audit(pages.store)).violations == []


async def test_editor_paginates_variants_and_preserves_hidden_ones(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    sizes, colours = ("\n".join(map(str, range(count))) for count in (25, 10))
    options = {"option-0": "Size", "values-0": sizes, "option-1": "Colour", "values-1": f"{colours}\nx"}
    await staff.submit("save", {"name": "Shoe", "price": "10", **options}, 422)
    await staff.submit("save", {"values-1": colours})
    await staff.submit("save", {f"price{field_suffix(staff, '0 / 0')}": "11", "then": "variants:shoe-24-0"})
    await staff.submit("save", {"currency": "KWD"}, 422)  # KWD has three decimal places
    await (await staff.open()).submit("save", {f"price{field_suffix(staff, '24 / 9')}": "12"})
    for sku, price in (("0-0", "€11.00"), ("9-9", "€10.00"), ("24-9", "€12.00")):
        assert (await staff.open(f"/products/shoe?sku=shoe-{sku}")).text(".price") == price


async def test_categories_are_added_moved_and_removed(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/categories")
    for name in ("茶具", "DVDs & Men's"):
        await staff.submit("add", {"name": name})
    dvds, tea = (str(option["value"]) for option in staff.page.select("option")[1:])
    await (await staff.follow_link("#tree a", "茶具")).submit("save", {"name": "茶 / Tea", "parent_id": dvds})
    await (await staff.open("/staff/variant?sku=cup")).submit("save", {f"in-{tea}": "on"})
    assert (await staff.open("/products/cup")).text("#path") == "DVDs & Men's › 茶 / Tea"
    await (await staff.open(f"/staff/categories?change={tea}")).submit("remove")
    assert staff.text("#tree") == (await staff.open("/products/cup")).text("#path") == "DVDs & Men's"


async def test_product_in_a_retired_currency_keeps_its_price_when_edited(pages: Pages) -> None:
    await store_rose_in_leva(pages.store)
    staff = await (await pages.staff()).open("/staff/products/1")
    assert staff.fields("save")["currency"] == "BGN"
    await staff.submit("save", {"brand": "Kazanlak"})
    assert (await staff.open("/products/rose")).text(".price") == "BGN595.00"
