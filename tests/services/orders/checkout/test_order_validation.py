from __future__ import annotations

from typing import Any

import pytest

from tests.support.shop.shop import Shop, problem

LINES = [{"sku": "cup", "quantity": 1}]


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({}, ""),
        ({"lines": LINES, "cart_id": 7}, ""),
        ({"lines": LINES, "cart_version": 1}, "/cart_version"),
    ],
)
async def test_order_must_specify_either_lines_or_a_cart(shop: Shop, body: dict[str, Any], pointer: str) -> None:
    buyer = await shop.customer()
    result = await problem(
        await shop.orders.post("/v1/orders", json=body, headers=buyer.command_headers()), 422, "invalid_body"
    )
    assert [error["pointer"] for error in result["errors"]] == [pointer]


async def test_an_empty_cart_cannot_be_ordered(shop: Shop) -> None:
    buyer = await shop.customer()
    cart = await (await shop.orders.post("/v1/carts", headers=buyer.command_headers())).json()
    response = await shop.orders.post("/v1/orders", json={"cart_id": cart["id"]}, headers=buyer.command_headers())
    result = await problem(response, 409, "cart_empty")
    assert [error["pointer"] for error in result["errors"]] == ["/cart_id"]
