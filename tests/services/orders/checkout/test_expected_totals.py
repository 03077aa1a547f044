"""An order must match the total, currency and products that the customer saw.

These tests also cover reordering a cart whose order was never paid.
"""

from __future__ import annotations

from typing import Any

import pytest

import kvstore
from services.orders.app import Settings
from services.orders.checkout.carts import CARTS_MAX
from services.orders.order.order_store import OrderStore
from services.orders.rules import cancellation_rules
from tests.support.shop.shop import Person, Shop, problem


async def put_product(shop: Shop, staff: Person, **fields: Any) -> None:
    product = {"name": "A mug", "price": 1500, "currency": "EUR", **fields}
    response = await shop.orders.put("/v1/products/mug", json=product, headers=staff.headers)
    assert response.status in (200, 201), await response.text()


async def create_cart(shop: Shop, buyer: Person, quantity: int = 1) -> dict[str, Any]:
    cart = await (await shop.orders.post("/v1/carts", headers=buyer.command_headers())).json()
    return await put_line(shop, buyer, cart["id"], quantity)


async def put_line(shop: Shop, buyer: Person, cart_id: int, quantity: int = 1) -> dict[str, Any]:
    path = f"/v1/carts/{cart_id}/lines/mug"
    response = await shop.orders.put(path, json={"quantity": quantity}, headers=buyer.headers)
    assert response.status == 200, await response.text()
    cart: dict[str, Any] = await response.json()
    return cart


async def submit_order(shop: Shop, buyer: Person, **body: Any) -> Any:
    return await shop.orders.post("/v1/orders", json=body, headers=buyer.command_headers())


def checkout_fields(cart: dict[str, Any]) -> dict[str, Any]:
    return {"cart_id": cart["id"], "cart_version": cart["version"], "expected_total": cart["total"]}


@pytest.mark.parametrize(
    ("change", "status", "code"),
    [
        ({"currency": "KWD"}, 422, "mixed_currencies"),
        ({"name": "A photograph of a mug"}, 409, "product_changed"),
        ({"price": 1501}, 409, "total_changed"),
    ],
)
async def test_order_is_rejected_if_a_product_in_the_cart_has_changed(
    shop: Shop, change: dict[str, Any], status: int, code: str
) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "mug", 5)
    await put_product(shop, staff)
    cart = await create_cart(shop, ada)
    assert (cart["total"], cart["currency"], cart["can_be_ordered"]) == (1500, "EUR", True)
    await put_product(shop, staff, **change)
    await problem(await submit_order(shop, ada, **checkout_fields(cart)), status, code)
    assert await shop.reserved("mug") == 0

    current = await (await shop.orders.get(f"/v1/carts/{cart['id']}", headers=ada.headers)).json()
    assert current["can_be_ordered"] is (code == "total_changed")
    assert current["lines"][0]["problem"] == (None if code == "total_changed" else code)
    # The customer accepts the change by adding the item again.
    refreshed = await put_line(shop, ada, cart["id"])
    assert refreshed["can_be_ordered"] is True
    assert (await submit_order(shop, ada, **checkout_fields(refreshed))).status == 201


async def test_order_is_rejected_if_the_sku_has_been_reassigned(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "mug", 5)
    await put_product(shop, staff)
    cart = await create_cart(shop, ada)
    await shop.store.delete(b"orders/item/mug/mug")  # the API offers no way to do this
    await problem(await submit_order(shop, ada, **checkout_fields(cart)), 422, "unknown_product")
    await put_product(shop, staff, name="A voucher")
    await problem(await submit_order(shop, ada, **checkout_fields(cart)), 409, "product_changed")


async def test_order_without_a_cart_must_match_the_expected_total(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "mug", 5)
    await put_product(shop, staff, currency="KWD")
    line = {"sku": "mug", "quantity": 1}
    expected = {"expected_total": 1500, "expected_currency": "EUR"}
    error = await problem(await submit_order(shop, ada, lines=[line], **expected), 409, "total_changed")
    assert (error["detail"], error["errors"][0]["pointer"]) == ("The total is now 1.500 KWD", "/expected_currency")
    error = await problem(await submit_order(shop, ada, lines=[{**line, "name": "A vase"}]), 409, "product_changed")
    assert error["errors"][0]["pointer"] == "/lines/0/sku"
    expected["expected_currency"] = "KWD"
    assert (await submit_order(shop, ada, lines=[{**line, "name": "A mug"}], **expected)).status == 201


async def end_order(shop: Shop, buyer: Person, order: dict[str, Any], final_state: str) -> None:
    if final_state == "cancelled":
        path = f"/v1/orders/{order['id']}/cancel"
        response = await shop.orders.post(path, json={"reason": "not now"}, headers=buyer.command_headers())
        assert (await response.json())["state"] == final_state
    else:
        await OrderStore(shop.store).apply(order["id"], cancellation_rules.expire)


@pytest.mark.parametrize("final_state", ["cancelled", "expired"])
async def test_a_cart_can_be_ordered_again_if_its_order_was_never_paid(store: kvstore.Client, final_state: str) -> None:
    settings = Settings(pay_within_s=0.0 if final_state == "expired" else 600.0)
    async with Shop(store, with_users=False, orders_settings=settings) as shop:
        staff = await shop.staff()
        ada = await shop.customer()
        await shop.stock(staff, "mug", 5)
        await put_product(shop, staff)
        cart = await create_cart(shop, ada, 2)
        first = await (await submit_order(shop, ada, **checkout_fields(cart))).json()
        path = f"/v1/carts/{cart['id']}"
        await problem(await submit_order(shop, ada, **checkout_fields(cart)), 409, "cart_ordered")
        await problem(await shop.orders.delete(path, headers=ada.headers), 409, "cart_ordered")
        await end_order(shop, ada, first, final_state)

        listed = (await (await shop.orders.get("/v1/carts", headers=ada.headers)).json())["data"]
        fetched = await (await shop.orders.get(path, headers=ada.headers)).json()
        for view in (*listed, fetched):
            assert (view["state"], view["order_id"]) == ("active", None)
        assert fetched["can_be_ordered"] is True
        # A client that is unaware of the first order can reorder too, and prices are checked again.
        await put_product(shop, staff, price=1600)
        await problem(await submit_order(shop, ada, **checkout_fields(cart)), 409, "total_changed")
        second = await (await submit_order(shop, ada, **{**checkout_fields(cart), "expected_total": 3200})).json()
        assert (second["total"], second["cart_id"]) == (3200, cart["id"])
        assert second["id"] != first["id"]
        assert await shop.reserved("mug") == 2
        await problem(await submit_order(shop, ada, cart_id=cart["id"]), 409, "cart_ordered")
        # A page left open since before the first order can still place a third.
        await end_order(shop, ada, second, final_state)
        third = await (await submit_order(shop, ada, **{**checkout_fields(cart), "expected_total": 3200})).json()
        assert (third["total"], third["cart_id"]) == (3200, cart["id"])


async def test_reactivated_cart_is_editable_and_counts_towards_the_limit(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "mug", 5)
    cart = await create_cart(shop, ada)
    order = await (await submit_order(shop, ada, cart_id=cart["id"])).json()
    await end_order(shop, ada, order, "cancelled")
    others = [await create_cart(shop, ada) for _ in range(CARTS_MAX)]
    path = f"/v1/carts/{cart['id']}/lines/mug"
    await problem(await shop.orders.put(path, json={"quantity": 3}, headers=ada.headers), 409, "too_many_carts")
    assert (await shop.orders.delete(f"/v1/carts/{others[0]['id']}", headers=ada.headers)).status == 204
    changed = await put_line(shop, ada, cart["id"], 3)
    assert (changed["state"], changed["order_id"], changed["lines"][0]["quantity"]) == ("active", None, 3)
    assert changed["version"] > cart["version"] + 1
    await problem(await submit_order(shop, ada, cart_id=cart["id"], cart_version=cart["version"]), 409, "cart_changed")
