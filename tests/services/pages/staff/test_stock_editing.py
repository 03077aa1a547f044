"""The product editor keeps the stock right while colleagues ship and restock, and when SKUs are reused."""

from __future__ import annotations

import re
from typing import Any

import aiohttp
import pytest

from tests.services.orders.checkout.unpaid_orders import place_order
from tests.services.orders.ordering import TRANSFER
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages

RECOUNT = "your count was not saved. Count again."


def suffix(staff: Visitor, size: str) -> str:
    return next(str(label["id"])[4:] for label in staff.page.select(".variant strong") if label.get_text() == size)


def available(staff: Visitor) -> list[int]:
    return [int(units) for units in re.findall("Available: (-?[0-9]+)", staff.text(".variant"))]


async def shirt_editor(pages: Pages) -> Visitor:
    """Return the editor of a shirt with 5 units of `shirt-S` and 20 of `shirt-M`."""
    staff = await (await pages.staff()).open("/staff/new-product")
    await staff.submit("save", {"name": "Shirt", "price": "10", "option-0": "Size", "values-0": "S\nM"})
    return await staff.submit("save", {f"delta{suffix(staff, 'S')}": 5, f"delta{suffix(staff, 'M')}": 20})


async def confirm(staff: Visitor, status: int = 200) -> None:
    await staff.submit("save", {str(box["name"]): "on" for box in staff.page.select("#removals input")}, status)


async def drop_medium_by_api(pages: Pages, editor: Visitor) -> None:
    """Remove `shirt-M` but keep its stock, as the editor of 3.6.0 did."""
    variants = [{"sku": "shirt-S", "price": 1000, "options": ["S"]}]
    body = {"name": "Shirt", "currency": "EUR", "options": ["Size"], "variants": variants}
    await pages.paid_shop.put_ok(pages.paid_shop.staff, f"/v1/catalogue/products/{editor.url.name}", body)


async def order_page(pages: Pages, order: dict[str, Any]) -> Visitor:
    return await (await pages.staff()).open(f"/staff/orders/{order['id']}")


async def test_count_is_refused_after_a_shipment_but_not_after_an_order(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/variant?sku=cup")
    order = await pages.paid_shop.place_paid_order({"cup": 2})
    await staff.submit("save", {"on_shelf": 9})
    assert staff.text("#on-hand") == "7"

    await (await order_page(pages, order)).submit("ship")
    await staff.submit("save", {"on_shelf": 8, "brand": "Kiln"}, 409)
    assert RECOUNT in staff.text("#save-on_shelf-says")
    await staff.submit("save")
    assert (staff.text("#on-hand"), staff.fields("save")["brand"]) == ("7", "Kiln")
    assert (await staff.submit("save", {"on_shelf": 6})).text("#on-hand") == "6"
    await pages.paid_shop.assert_audit_clean()


@pytest.mark.integration
async def test_outdated_counts_stay_outdated_when_the_form_is_redisplayed(pages: Pages) -> None:
    staff = await shirt_editor(pages)
    small, medium = suffix(staff, "S"), suffix(staff, "M")
    colleague = await (await pages.staff()).open(staff.url.path)
    await colleague.submit("save", {f"delta{small}": 1, f"delta{medium}": 50})
    await staff.submit("save", {f"on_shelf{small}": 4, f"on_shelf{medium}": 19, f"price{small}": "x"}, 422)
    await staff.submit("save", {f"price{small}": "10"}, 409)
    assert staff.invalid_fields() == [f"on_shelf{small}", f"on_shelf{medium}"]
    assert available(await staff.submit("save", {f"on_shelf{medium}": 69})) == [6, 69]


@pytest.mark.integration
@pytest.mark.parametrize("is_one_save", [False, True])
async def test_reused_sku_starts_with_its_own_stock(pages: Pages, is_one_save: bool) -> None:
    staff = await shirt_editor(pages)
    new_variant = {"sku-new": "shirt-M", "value-0-new": "L", "price-new": "12", "delta-new": 3}
    await staff.submit("save", {f"remove{suffix(staff, 'M')}": "on", **(new_variant if is_one_save else {})}, 409)
    assert "Remove shirt-M and write off its available stock (20)" in staff.text("#removals")
    assert available(await staff.submit("save", status=409)) == [5, 20]
    await confirm(staff)
    if not is_one_save:
        await staff.submit("save", new_variant)
    assert available(staff) == [5, 3]
    assert "Variant removed" in (await staff.open("?sku=shirt-M")).text("#stock")
    await pages.paid_shop.assert_audit_clean()


@pytest.mark.integration
async def test_delivery_after_the_warning_is_not_written_off_unseen(pages: Pages) -> None:
    staff = await shirt_editor(pages)
    medium = suffix(staff, "M")
    await staff.submit("save", {f"remove{medium}": "on"}, 409)
    await (await (await pages.staff()).open(staff.url.path)).submit("save", {f"delta{medium}": 50})
    await confirm(staff, 409)
    assert "(70)" in staff.text("#removals")


@pytest.mark.integration
async def test_orders_for_a_removed_variant_return_no_units_to_its_successor(pages: Pages) -> None:
    staff = await shirt_editor(pages)
    unpaid = await pages.paid_shop.place_order({"shirt-M": 4, "shirt-S": 1})
    paid = await pages.paid_shop.place_paid_order({"shirt-M": 3})
    await staff.submit("save", {f"remove{suffix(staff, 'M')}": "on"}, 409)
    assert "(13) It is in open orders" in staff.text("#removals")
    await confirm(staff)
    await staff.submit("save", {"sku-new": "shirt-M", "value-0-new": "L", "price-new": "12", "delta-new": 3})

    await pages.paid_shop.post_ok(pages.paid_shop.buyer, f"/v1/orders/{unpaid['id']}/cancel", {})
    colleague = await order_page(pages, paid)
    await colleague.submit("cancel-lines", {"pieces:shirt-M": 1, "reason": "one less"})
    await colleague.submit("ship")
    await colleague.submit("return", {"pieces:shirt-M": 2, "reason": "too small"})
    await colleague.submit("approve-1", {"note": "yes"})
    await colleague.submit("receive-1", {"note": "both came"})
    assert available(await staff.open()) == [5, 3]

    later = await pages.paid_shop.place_order({"shirt-M": 2})
    await pages.paid_shop.post_ok(pages.paid_shop.buyer, f"/v1/orders/{later['id']}/cancel", {})
    assert available(await staff.open()) == [5, 3]
    await colleague.wait_for_text("Refunded €30.00", "#sums")
    await pages.paid_shop.assert_audit_clean()


async def replace_medium(staff: Visitor) -> None:
    """Remove `shirt-M`, and give its SKU to a new variant with 30 units."""
    new_variant = {"sku-new": "shirt-M", "value-0-new": "L", "price-new": "12", "delta-new": 30}
    await (await staff.open()).submit("save", {f"remove{suffix(staff, 'M')}": "on", **new_variant}, 409)
    await confirm(staff)


@pytest.mark.integration
async def test_late_payment_and_replacement_take_no_units_from_a_successor(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await shirt_editor(pages)
    expired = await paid_shop.place_order({"shirt-M": 1})
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{expired['id']}/payments", {"provider": "bank_transfer"})
    await paid_shop.wait_for_payment(expired, "requires_action")
    await paid_shop.expire_payment_deadline(expired)
    await paid_shop.wait_for_order(expired, state="expired")
    delivered = await order_page(pages, await paid_shop.place_paid_order({"shirt-M": 1}))
    await (await delivered.submit("ship")).submit("deliver-1")
    await replace_medium(staff)

    late = await (await order_page(pages, expired)).submit("accept-late-1", {"reference": "statement 9"}, 409)
    await delivered.submit("replace", {"pieces:shirt-M": 1}, 409)
    assert all("variant in this order has been removed" in page.text("#refusal") for page in (late, delivered))
    assert available(await staff.open()) == [5, 30]
    await paid_shop.assert_audit_clean()


@pytest.mark.integration
async def test_unreserved_order_is_sold_out_once_its_sku_is_reused(pages: Pages) -> None:
    staff = await shirt_editor(pages)
    order = await place_order(pages.paid_shop, {"shirt-M": 15}, TRANSFER)  # too many to reserve
    await pages.paid_shop.wait_for_payment(order, "requires_action")
    await replace_medium(staff)
    colleague = await order_page(pages, order)
    await colleague.wait_for_text("Items sold out")
    path = f"/v1/orders/{order['id']}/payments/1/mark-paid"
    await pages.paid_shop.post_ok(
        pages.paid_shop.staff, path, {"amount": order["total"], "reference": "9", "if_sold_out": "wait"}
    )
    assert available(await staff.open()) == [5, 30]
    await pages.paid_shop.assert_audit_clean()


@pytest.mark.integration
async def test_quantity_for_a_variant_that_a_colleague_renamed_is_not_dropped_silently(pages: Pages) -> None:
    staff = await shirt_editor(pages)
    await staff.submit("save", {"values-0": "L"})
    large = suffix(staff, "L")
    await (await (await pages.staff()).open(staff.url.path)).submit("save", {f"sku{large}": "L-1"})
    await staff.submit("save", {f"delta{large}": 9, f"delta{suffix(staff, 'S')}": 1}, 412)
    assert "your entries for it are gone" in staff.text("#refusal")
    assert available(await staff.submit("save")) == [6, 20, 0]


@pytest.mark.integration
async def test_colleagues_change_is_not_blamed_on_an_untouched_field(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    await staff.submit("save", {"name": "Vase", "price": "10"})
    await (await (await pages.staff()).open(staff.url.path)).submit("save", {"sku": "V-1", "delta": 4})
    assert (await staff.submit("save", {"delta": 7}, 412)).invalid_fields() == []
    await staff.submit("save")
    assert (staff.fields("save")["sku"], staff.text("#on-hand")) == ("V-1", "11")


@pytest.mark.integration
async def test_removal_mentions_open_orders_that_hold_no_stock(pages: Pages) -> None:
    staff = await shirt_editor(pages)
    medium = suffix(staff, "M")
    await staff.submit("save", {f"delta{medium}": -20, f"is_counted{medium}": None})
    guest = await (await pages.guest()).start_checkout("shirt-M")
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    await (await (await pages.staff()).open("/staff/orders?q=shirt-M")).wait_for_text(ADDRESS["name"])
    await staff.submit("save", {f"remove{medium}": "on"}, 409)
    assert "Remove shirt-M It is in open orders" in staff.text("#removals")


@pytest.mark.integration
async def test_sku_cannot_be_changed_once_a_colleague_has_stocked_it(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    await staff.submit("save", {"name": "Vase", "price": "10"})
    await (await (await pages.staff()).open(staff.url.path)).submit("save", {"delta": 50})
    await staff.submit("save", {"sku": "V-1"}, 422)
    await staff.submit("save")
    assert (staff.fields("save")["sku"], staff.text("#on-hand")) == ("vase", "50")


@pytest.mark.integration
@pytest.mark.parametrize("way", ["new product", "changed SKU", "Variant Inventory Qty", "Counted on the shelf"])
async def test_leftover_stock_is_not_inherited(pages: Pages, way: str) -> None:
    staff = await shirt_editor(pages)
    await drop_medium_by_api(pages, staff)
    await staff.open("/staff/new-product")
    if way == "changed SKU":
        await staff.submit("save", {"name": "Dish", "price": "9"})
    if way in ("new product", "changed SKU"):
        await staff.submit("save", {"name": "Dish", "price": "9", "sku": "shirt-M", "delta": 3})
    else:
        form = aiohttp.FormData((await staff.open("/staff/import")).fields("import"))
        header = f"Handle,Title,Variant SKU,Variant Price,Variant Inventory Tracker,{way}"
        form.add_field("file", f"{header}\ndish,Dish,shirt-M,9,shopify,3\n".encode(), filename="products.csv")
        await (await staff.request("POST", staff.url, data=form)).wait_for_text("Import complete")
    assert (await staff.open("/products/dish")).text("#offer") == "€9.00 Only 3 left"
    await pages.paid_shop.assert_audit_clean()


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"option-0": "Size", "values-0": "S\nM"}])
async def test_products_with_the_same_name_get_distinct_skus(pages: Pages, options: dict[str, str]) -> None:
    staff = await pages.staff()
    skus = []
    for _ in range(7):
        form = (await staff.open("/staff/new-product")).fields("save", {"name": "Mug", "price": "5", **options})
        url = staff.url
        editor = (await staff.request("POST", url, data=form)).url
        assert staff.status == 200, staff.text("#refusal")
        assert (await staff.request("POST", url, data=form)).url == editor  # a double click
        skus.append(staff.page.select("[name^=sku]")[0]["value"])
    assert skus[:2] == (["mug-S", "mug-2-S"] if options else ["mug", "mug-2"])
    assert len(set(skus)) == 7
