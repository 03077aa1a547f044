"""Fills carts and submits guests' orders through the API."""

from __future__ import annotations

import uuid
from typing import Any

from aiohttp import ClientResponse

from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person, Shop

CONTACT = {"email": "ada@example.com", "language": "zh"}
CUPS = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS}
HOME_IP = "192.0.2.1"


async def create_cart(shop: Shop, person: Person, **lines: int) -> str:
    """Create a cart and return its URL path."""
    response = await shop.orders.post("/v1/carts", headers=person.command_headers())
    assert response.status == 201, await response.text()
    await fill_cart(shop, person, response.headers["Location"], **lines)
    return response.headers["Location"]


async def put_line(
    shop: Shop, person: Person, path: str, sku: str, quantity: Any, if_match: str | None = None
) -> ClientResponse:
    headers = person.headers if if_match is None else {**person.headers, "If-Match": if_match}
    return await shop.orders.put(f"{path}/lines/{sku}", json={"quantity": quantity}, headers=headers)


async def fill_cart(shop: Shop, person: Person, path: str, **lines: int) -> dict[str, Any]:
    for sku, quantity in lines.items():
        response = await put_line(shop, person, path, sku, quantity)
        assert response.status == 200, await response.text()
    return await get_cart(shop, person, path)


async def get_cart(shop: Shop, person: Person, path: str) -> dict[str, Any]:
    response = await shop.orders.get(path, headers=person.headers)
    assert response.status == 200, await response.text()
    cart: dict[str, Any] = await response.json()
    return cart


async def submit_order(paid_shop: PaidShop, address: str = HOME_IP, key: str = "", **fields: Any) -> ClientResponse:
    headers = {"Idempotency-Key": key or uuid.uuid4().hex, "X-Forwarded-For": address}
    body = {**CUPS, "contact": CONTACT, **fields}
    return await paid_shop.shop.orders.post("/v1/guest-orders?wait=15", json=body, headers=headers)


async def order_as_guest(
    paid_shop: PaidShop, address: str = HOME_IP, key: str = "", **fields: Any
) -> tuple[Person, str]:
    """Place a guest order, and return the guest and the order's URL path."""
    response = await submit_order(paid_shop, address, key, **fields)
    assert response.status == 201, await response.text()
    body = await response.json()
    return Person(body["order"]["user_id"], "", body["token"]), f"/v1/orders/{body['order']['id']}"
