"""Reshipping and refunding parcels that are lost or returned to sender."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from tests.services.orders.ordering import line_items, parcel
from tests.services.orders.staff.api_keys import new_key
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


async def shipped_order(paid_shop: PaidShop, quantity: int = 2) -> tuple[dict[str, Any], str]:
    order = await paid_shop.place_paid_order({"cup": quantity})
    path = f"/v1/orders/{order['id']}"
    await ship(paid_shop, path, quantity)
    return order, path


async def ship(paid_shop: PaidShop, path: str, quantity: int) -> dict[str, Any]:
    return await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel(quantity))


async def test_lost_parcel_can_be_reshipped(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop)
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)
    lost = await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "nobody has seen it"})
    assert (lost["state"], lost["reason"], lost["restocked"]) == ("lost", "nobody has seen it", [])
    current = await paid_shop.get(path)
    assert (current["state"], current["fulfilment_status"], current["lines"][0]["shipped"]) == ("confirmed", "none", 0)
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)  # lost units are not restocked
    await ship(paid_shop, path, 2)
    assert await paid_shop.stock_levels("cup") == (6, 0, 0)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    await paid_shop.wait_for_order(order, state="completed", fulfilment_status="delivered", refunded=0)
    assert [type_ for type_ in await paid_shop.event_types(order) if type_.startswith("shipment.")] == [
        "shipment.shipped", "shipment.lost", "shipment.shipped", "shipment.delivered",
    ]  # fmt: skip


async def test_lost_parcel_can_be_refunded_when_out_of_stock(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"})
    await paid_shop.post_ok(paid_shop.staff, "/v1/products/cup/stock", {"delta": -7, "reason": "broken"})
    error = await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/shipments", parcel(2)), 409, "insufficient_stock"
    )
    assert "2 units of cup" in error["detail"]
    assert (await paid_shop.get(path))["lines"][0]["shipped"] == 0
    await ship(paid_shop, path, 1)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel-lines", {"lines": line_items(1), "reason": "sold out"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    await paid_shop.wait_for_order(order, state="completed", refunded=1250)
    assert await paid_shop.stock_levels("cup") == (0, 0, 0)


async def test_an_order_whose_only_parcel_is_lost_can_be_cancelled(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"})
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "I do not wait any longer"})
    await paid_shop.wait_for_order(order, state="cancelled", payment_status="refunded")
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)


async def test_warehouse_cannot_reship_a_returned_parcel_until_staff_release_it(paid_shop: PaidShop) -> None:
    _, path = await shipped_order(paid_shop)
    warehouse = await new_key(paid_shop.shop, await paid_shop.shop.admin())
    body = {"reason": "refused", "restocked": line_items(2)}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/take-back", body)
    await problem(await paid_shop.post(warehouse, f"{path}/shipments", parcel(2)), 409, "order_held")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/release")
    await paid_shop.post_ok(warehouse, f"{path}/shipments", parcel(2))


async def test_parcel_returned_to_sender_can_be_reshipped_to_a_new_address(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop, 3)
    new_address = {**ADDRESS, "line1": "11 Street"}
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/ship-to", new_address), 409, "order_state")
    body = {"reason": "no such house; one cup is broken", "restocked": line_items(2)}
    shipment = await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/take-back", body)
    assert (shipment["state"], shipment["restocked"]) == ("returned_to_sender", line_items(2))
    for suffix in ("shipments", f"shipments/{shipment['number']}", "overview"):
        views = [
            str(await paid_shop.get(f"/v1/orders/{shipment['order_id']}/{suffix}", person))
            for person in (paid_shop.staff, paid_shop.buyer)
        ]
        assert ["'restocked': [{" in view for view in views] == [True, False]
    assert await paid_shop.stock_levels("cup") == (7, 0, 2)  # two cups stay allocated to this order
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", new_address)
    await ship(paid_shop, path, 3)
    assert await paid_shop.stock_levels("cup") == (6, 0, 0)  # the third cup comes from stock on hand
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/ship-to", ADDRESS), 409, "order_state")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    await paid_shop.wait_for_order(order, state="completed", refunded=0)


async def test_unit_missing_from_a_parcel_can_be_reshipped(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop, 3)
    missing = {"reason": "the box was open", "lines": line_items(1)}
    for invalid_lines, pointer in ((line_items(4), "/lines/0/quantity"), (line_items(1, "pot"), "/lines/0/sku")):
        response = await paid_shop.post(
            paid_shop.staff, f"{path}/shipments/1/lose", {**missing, "lines": invalid_lines}
        )
        assert (await problem(response, 422, "not_in_order"))["errors"][0]["pointer"] == pointer
    shipment = await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", missing)
    assert (shipment["state"], shipment["missing"]) == ("shipped", line_items(1))
    shipment = await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    assert (shipment["state"], shipment["reason"]) == ("delivered", "the box was open")
    line = (await paid_shop.get(path))["lines"][0]
    assert (line["shipped"], line["delivered"]) == (2, 2)
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", parcel(2)), 422, "not_in_order")
    await ship(paid_shop, path, 1)
    assert await paid_shop.stock_levels("cup") == (6, 0, 0)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    await paid_shop.wait_for_order(order, state="completed", refunded=0)


async def test_lost_parcel_can_still_be_marked_as_delivered(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"})
    shipment = await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    assert (shipment["state"], shipment["reason"]) == ("delivered", None)
    await paid_shop.wait_for_order(order, state="completed")
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)


async def test_lost_parcel_that_arrives_after_reshipping_must_be_taken_back(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"})
    await ship(paid_shop, path, 2)
    error = await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments/1/deliver"), 409, "order_state")
    assert "returned to sender" in error["detail"]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    await paid_shop.wait_for_order(order, state="completed")
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/shipments/1/take-back", {"reason": "sent back", "restocked": line_items(2)}
    )
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)
    current = await paid_shop.get(path)
    assert (current["state"], current["refunded"], current["lines"][0]["delivered"]) == ("completed", 0, 2)


async def test_items_in_a_lost_parcel_cannot_be_returned(paid_shop: PaidShop) -> None:
    _, path = await shipped_order(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"})
    body = {"lines": line_items(1), "reason": "too blue"}
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/returns", body), 422, "not_in_order")


async def test_a_parcel_cannot_be_both_lost_and_delivered(paid_shop: PaidShop) -> None:
    order, path = await shipped_order(paid_shop)
    lost, delivered = await asyncio.gather(
        paid_shop.post(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"}),
        paid_shop.post(paid_shop.staff, f"{path}/shipments/1/deliver"),
    )
    # Delivery succeeds in either order: a lost parcel can turn up, but a delivered one cannot be marked as lost.
    assert delivered.status == 200
    assert lost.status in (200, 409)
    await paid_shop.wait_for_order(order, state="completed")
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)


@pytest.mark.parametrize("action", ["lose", "take-back"])
async def test_finished_shipment_cannot_be_lost_or_taken_back(paid_shop: PaidShop, action: str) -> None:
    _, path = await shipped_order(paid_shop)
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/shipments/1/take-back", {"reason": "moved", "restocked": line_items(2)}
    )
    await ship(paid_shop, path, 2)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    for number in (1, 2):
        await problem(
            await paid_shop.post(paid_shop.staff, f"{path}/shipments/{number}/{action}", {"reason": "late"}),
            409,
            "order_state",
        )
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/shipments/3/{action}", {"reason": "late"}), 404, "not_found"
    )
    await problem(
        await paid_shop.post(paid_shop.buyer, f"{path}/shipments/2/{action}", {"reason": "late"}), 403, "forbidden"
    )


@pytest.mark.parametrize("capture", ["automatic", "manual"])
async def test_a_free_sample_is_shipped_even_if_the_paid_line_is_cancelled(paid_shop: PaidShop, capture: str) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "sample", 3, price=0)
    order = await paid_shop.place_order({"cup": 1, "sample": 1})
    await paid_shop.pay(order, capture=capture)
    await paid_shop.wait_for_order(
        order, state="confirmed", payment_status="paid" if capture == "automatic" else "authorised"
    )
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel-lines", {"lines": line_items(1), "reason": "broken"})
    # The packing list includes orders in either payment status.
    await paid_shop.wait_for_order(order, payment_status="refunded" if capture == "automatic" else "paid")
    sample = {"lines": line_items(1, "sample"), "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", sample)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.wait_for_order(order, state="completed")


async def test_order_can_be_shipped_after_a_full_goodwill_refund(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2})
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"reason": "we are sorry", "amount": order["total"]})
    await paid_shop.wait_for_order(order, payment_status="refunded")
    await ship(paid_shop, path, 2)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.wait_for_order(order, state="completed", refunded=2500)
