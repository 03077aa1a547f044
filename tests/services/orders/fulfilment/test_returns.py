"""Partially received returns, in which only the units received are refunded."""

from __future__ import annotations

from typing import Any

import pytest

from tests.services.orders.ordering import line_items
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem


async def delivered_order(paid_shop: PaidShop, lines: dict[str, int]) -> tuple[dict[str, Any], str]:
    order = await paid_shop.place_paid_order(lines)
    path = f"/v1/orders/{order['id']}"
    goods = [line for sku, quantity in lines.items() for line in line_items(quantity, sku)]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {"lines": goods, "carrier": "Post", "tracking": "P"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    return order, path


async def approved_return(paid_shop: PaidShop, path: str, lines: list[dict[str, Any]], number: int = 1) -> str:
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/returns", {"lines": lines, "reason": "too blue"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/{number}/approve", {"note": "send it"})
    return f"{path}/returns/{number}"


async def test_received_units_are_refunded_and_the_rest_can_follow(paid_shop: PaidShop) -> None:
    order, path = await delivered_order(paid_shop, {"cup": 3})
    return_path = await approved_return(paid_shop, path, line_items(3))
    partial_receipt = {"note": "one is broken", "received": line_items(2), "restocked": line_items(1)}
    result = await paid_shop.post_ok(paid_shop.staff, f"{return_path}/receive", partial_receipt)
    assert (result["state"], result["received"], result["restocked"]) == (
        "partially_received",
        line_items(2),
        line_items(1),
    )
    line = (await paid_shop.wait_for_order(order, refunded=2 * 1250, return_status="partially_received"))["lines"][0]
    assert line["returned"] == 2
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)
    # The third cup still belongs to this return, so another return cannot include it.
    duplicate = {"lines": line_items(1), "reason": "too blue"}
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/returns", duplicate), 422, "not_in_order")
    result = await paid_shop.post_ok(
        paid_shop.staff, f"{return_path}/receive", {"note": "the last one", "restocked": line_items(1)}
    )
    assert (result["state"], result["received"], result["restocked"]) == ("received", line_items(3), line_items(2))
    for suffix in ("returns", f"returns/{result['number']}", "overview"):
        views = [
            str(await paid_shop.get(f"/v1/orders/{result['order_id']}/{suffix}", person))
            for person in (paid_shop.staff, paid_shop.buyer)
        ]
        assert ["'restocked': [{" in view for view in views] == [True, False]
    await paid_shop.wait_for_order(order, refunded=3 * 1250, return_status="received")
    assert await paid_shop.stock_levels("cup") == (9, 0, 0)
    assert [type_ for type_ in await paid_shop.event_types(order) if type_.startswith("return.")] == [
        "return.requested", "return.approved", "return.partially_received", "return.received",
    ]  # fmt: skip


@pytest.mark.parametrize("received", [0, 1])
async def test_outstanding_units_of_a_closed_return_can_be_returned_again(paid_shop: PaidShop, received: int) -> None:
    order, path = await delivered_order(paid_shop, {"cup": 2})
    return_path = await approved_return(paid_shop, path, line_items(2))
    if received:
        await paid_shop.post_ok(paid_shop.staff, f"{return_path}/receive", {"note": "one", "received": line_items(1)})
    closed = await paid_shop.post_ok(paid_shop.staff, f"{return_path}/close", {"note": "nothing came for a month"})
    assert (closed["state"], closed["received"]) == ("closed", line_items(1) if received else [])
    for action in ("receive", "close", "approve", "reject"):
        await problem(
            await paid_shop.post(paid_shop.staff, f"{return_path}/{action}", {"note": "late"}), 409, "order_state"
        )
    too_many = {"lines": line_items(3 - received), "reason": "again"}
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/returns", too_many), 422, "not_in_order")
    second_path = await approved_return(paid_shop, path, line_items(2 - received), number=2)
    await paid_shop.post_ok(paid_shop.staff, f"{second_path}/receive", {"note": "there it is"})
    await paid_shop.wait_for_order(order, refunded=2 * 1250, payment_status="refunded", return_status="received")


async def test_only_an_approved_return_can_be_closed(paid_shop: PaidShop) -> None:
    _, path = await delivered_order(paid_shop, {"cup": 1})
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/returns", {"lines": line_items(1), "reason": "too blue"})
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/returns/1/close", {"note": "checked"}), 409, "order_state"
    )


@pytest.mark.parametrize(
    ("receipt", "pointer"),
    [
        ({"received": line_items(3)}, "/received/0/quantity"),
        ({"received": line_items(1, "pot")}, "/received/0/quantity"),
        ({"received": line_items(1, "tin")}, "/received/0/sku"),
        ({"received": line_items(1) + line_items(1)}, "/received/1/sku"),
        ({"received": line_items(1), "restocked": line_items(2)}, "/restocked/0/quantity"),
        ({"restocked": line_items(1, "pot")}, "/restocked/0/quantity"),
        ({"received": []}, "/received"),
    ],
)
async def test_receipt_that_does_not_match_the_return_is_rejected(
    paid_shop: PaidShop, receipt: dict[str, Any], pointer: str
) -> None:
    order, path = await delivered_order(paid_shop, {"cup": 2, "pot": 1})
    return_path = await approved_return(paid_shop, path, line_items(2))
    response = await paid_shop.post(paid_shop.staff, f"{return_path}/receive", {"note": "checked", **receipt})
    assert response.status == 422, await response.text()
    assert [error["pointer"] for error in (await response.json())["errors"]] == [pointer]
    assert (await paid_shop.get(return_path))["state"] == "approved"
    assert (await paid_shop.get(path))["refunded"] == 0
    assert order["refunded"] == 0


async def test_each_receipt_for_a_return_emits_an_event(paid_shop: PaidShop) -> None:
    order, path = await delivered_order(paid_shop, {"cup": 3})
    return_path = await approved_return(paid_shop, path, line_items(3))
    for number in (1, 2):
        result = await paid_shop.post_ok(
            paid_shop.staff, f"{return_path}/receive", {"note": "checked", "received": line_items(1)}
        )
        assert result["grant"] == number
    result = await paid_shop.post_ok(
        paid_shop.staff, f"{return_path}/receive", {"note": "it was worn", "refund_amount": 0}
    )
    assert result["grant"] == 2  # the newest grant
    event_types = [type_ for type_ in await paid_shop.event_types(order) if "received" in type_]
    assert event_types == ["return.partially_received", "return.partially_received", "return.received"]
    await paid_shop.wait_for_order(order, refunded=2 * 1250)
