"""Eight guests must be able to buy while a single IP address floods the shop through its proxy."""

from __future__ import annotations

import asyncio
from typing import Any
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from aiohttp import web

from bench.rig.patience import until
from services.orders.api.queue import COUNTERS_KEY
from services.pages.serving import waiting_room
from services.pages.visitor.backend import Reply, Service
from services.pages.visitor.cookie import Cookies, Memory
from services.shared.queue.member import QUEUE, QueueMember
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import SECRET
from tests.services.pages.serving.front_door import ATTACKER, SCALE, FrontDoor, cookie_header, door
from tests.services.pages.serving.queueing import buy_now, place_of

__all__ = ["door"]
pytestmark = pytest.mark.slow
SAME_ORIGIN = "Sec-Fetch-Site: same-origin"


@pytest.fixture
def running_queue(door: FrontDoor, monkeypatch: pytest.MonkeyPatch) -> QueueMember:
    """Make every guest take a ticket. Numbers are called at the real pace."""
    monkeypatch.setattr(waiting_room, "SLOTS", 0)
    return door.pages.server.app[QUEUE]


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
    send = Service.send
    finished = asyncio.Event()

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

    requests = [await place_order(number) for number in range(700 * SCALE)]
    # A neighbour who shares the address can buy only while the flood leaves some of its 256 connections free.
    async with door.flood(requests[:200]):
        await door.buy(ATTACKER)
    async with door.flood(requests):
        await door.assert_guests_can_buy()


async def test_guests_can_buy_during_flood_that_impersonates_the_storefront(door: FrontDoor) -> None:
    """The shipped proxies overwrite the header, so this flood poses as a proxy that appends to it."""
    shop = door.pages.paid_shop.shop
    request = door.raw_request("GET /v1/products", f"X-Forwarded-For: {ATTACKER}%pages=999, 127.0.0.1")
    async with door.flood([request] * 100 * SCALE, shop.orders.make_url("/"), source="127.0.0.1"):
        await door.assert_guests_can_buy()
        customer = await shop.customer()
        order = {"lines": [{"sku": "pot", "quantity": 1}]}
        assert (await shop.orders.post("/v1/orders", json=order, headers=customer.command_headers())).status == 201


async def test_guests_can_buy_during_ticket_hoarding(door: FrontDoor, running_queue: QueueMember) -> None:
    request = door.raw_request("POST /products/a-cup", SAME_ORIGIN, body=b"do=add&sku=cup&quantity=1")
    async with door.flood([request] * 200 * SCALE):
        await until(lambda: running_queue.status.issued > 30)  # three tickets for each cup
        await door.assert_guests_can_buy()
    assert await door.pages.store.get(COUNTERS_KEY) is not None, "the queue must run through the order service"


async def test_guests_can_buy_during_ticket_reuse(door: FrontDoor, running_queue: QueueMember) -> None:
    """Replay a ticket, and order with its copies. Three orders would leave too few cups for the guests."""
    holder = await buy_now(Visitor((await door.guest(ATTACKER)).session, door.url))
    url = place_of(holder)["url"]
    requests = [door.raw_request(f"GET {url}", cookie_header(holder))]
    for number in range(3):
        clone = await door.guest(ATTACKER)
        clone.session.cookie_jar.update_cookies(holder.session.cookie_jar.filter_cookies(door.url), door.url)
        await clone.open(url)
        form = clone.fields("order", {**ADDRESS, "email": f"bot-{number}@example.com", "way": "sandbox:tok_ok"})
        requests.append(door.raw_request("POST /checkout", cookie_header(clone), body=urlencode(form).encode()))
    async with door.flood(requests * 50 * SCALE):
        await door.assert_guests_can_buy()
    await running_queue.report()
    assert running_queue.status.stock == {"cup": 1}, "of ten cups, the guests get eight and the ticket one"
