"""Eight guests must be able to buy while a single IP address floods the shop through its proxy."""

from __future__ import annotations

import asyncio
from typing import Any
from uuid import uuid4

import pytest
from aiohttp import web

from services.pages.visitor.backend import Reply, Service
from services.pages.visitor.cookie import Cookies, Memory
from tests.services.pages.conftest import SECRET
from tests.services.pages.front_door import ATTACKER, SCALE, FrontDoor, door
from tests.services.pages.visitor import ADDRESS, Visitor

__all__ = ["door"]
pytestmark = pytest.mark.slow


def cookie_header(visitor: Visitor) -> str:
    return "Cookie: " + "; ".join(f"{morsel.key}={morsel.value}" for morsel in visitor.session.cookie_jar)


async def test_guests_can_buy_during_flood_of_cache_hits_with_costly_cookies(door: FrontDoor) -> None:
    session = cookie_header(await (await door.guest(ATTACKER)).open("/sign-in"))
    carts = "".join(f"; shop-cart-{index}={'%' * 3890}:1" for index in range(5))
    requests = [door.raw_request("GET /", session + carts)] * 8
    requests.append(door.raw_request("GET /", session + ";shop-cart-0=" * 1500))
    requests.append(door.raw_request("GET /", f"Cookie: shop=g{'A' * 20_000}"))
    async with door.flood(requests * 10 * SCALE):
        await door.assert_guests_can_buy()


async def test_guests_can_buy_during_flood_of_anonymous_uploads(door: FrontDoor) -> None:
    request = door.raw_request(
        "POST /staff/import", "Content-Type: multipart/form-data; boundary=x", body=b"\n" * 10**6
    )
    async with door.flood([request] * 8 * SCALE):
        await door.assert_guests_can_buy()


async def test_guests_can_buy_during_flood_of_large_forged_forms(door: FrontDoor) -> None:
    requests = [door.raw_request("POST /cart", body=text * 21_000) for text in (b"%%%", b"%41")]
    async with door.flood(requests * 50 * SCALE):
        await door.assert_guests_can_buy()


async def test_guests_can_buy_during_flood_on_one_slow_page(door: FrontDoor, monkeypatch: pytest.MonkeyPatch) -> None:
    await (await door.pages.guest()).open("/products/a-cup")
    send, finished = Service.send, asyncio.Event()

    async def slow_search(service: Service, *arguments: Any, **options: Any) -> Reply:
        if "slow" in (options.get("parameters") or {}).values():
            await finished.wait()
        return await send(service, *arguments, **options)

    monkeypatch.setattr(Service, "send", slow_search)
    try:
        async with door.flood([door.raw_request("GET /?q=slow")] * 600 * SCALE):
            await door.assert_guests_can_buy()
    finally:
        finished.set()


async def test_guests_can_buy_during_flood_of_unpaid_order_reloads(door: FrontDoor) -> None:
    shop = door.pages.paid_shop.shop
    await shop.stock(door.pages.paid_shop.staff, "vase", 1000 * SCALE)

    async def place_order(number: int) -> bytes:
        """Order through the API, which is faster, and return a request for the order's page."""
        body = {
            "lines": [{"sku": "vase", "quantity": 1}],
            "ship_to": ADDRESS,
            "contact": {"email": f"bot-{number}@example.com"},
        }
        reply = await shop.orders.post("/v1/guest-orders", json=body, headers={"Idempotency-Key": str(uuid4())})
        assert reply.status == 201, await reply.text()
        placed = await reply.json()
        order_id = str(placed["order"]["id"])
        response = web.Response()
        Cookies(SECRET).write(response, Memory(order_tokens={order_id: placed["token"]}), is_secure=False)
        return door.raw_request(f"GET /orders/{order_id}", f"Cookie: shop={response.cookies['shop'].value}")

    async with door.flood([await place_order(number) for number in range(700 * SCALE)]):
        await door.assert_guests_can_buy()
        if SCALE == 1:  # the firewall would reject a neighbour who shares the address
            await door.buy(ATTACKER)


async def test_guests_can_buy_during_flood_that_impersonates_the_storefront(door: FrontDoor) -> None:
    """The shipped proxies overwrite the header, so this flood poses as a proxy that appends to it."""
    shop = door.pages.paid_shop.shop
    request = door.raw_request("GET /v1/products", f"X-Forwarded-For: {ATTACKER}%pages=999, 127.0.0.1")
    async with door.flood([request] * 100 * SCALE, shop.orders.make_url("/"), source="127.0.0.1"):
        await door.assert_guests_can_buy()
        customer = await shop.customer()
        order = {"lines": [{"sku": "pot", "quantity": 1}]}
        assert (await shop.orders.post("/v1/orders", json=order, headers=customer.command_headers())).status == 201
