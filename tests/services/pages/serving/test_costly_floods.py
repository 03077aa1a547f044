"""Guests must be able to buy while one address sends the costliest requests that it can.

The services run as separate processes on one core. On a shared event loop, they would also block the flood.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch
from urllib.parse import urlencode
from uuid import uuid4

import pytest
from yarl import URL

from bench.crowd.shop import PROXIES, ShopBehindProxy
from bench.rig.patience import until
from bench.rig.shop import ServiceProcess
from bench.sale import measure as sale
from services.contracts.orders import SHORT_ORDER_LINES_MAX
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.serving.front_door import Door, cookie_header
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.slow
CONNECTIONS = 250  # the proxies allow one address 256
LARGE_ORDER = {
    "lines": [{"sku": f"part-{number}", "quantity": 1} for number in range(SHORT_ORDER_LINES_MAX)],
    "ship_to": ADDRESS,
}
_attackers = (f"127.66.1.{number}" for number in itertools.count(1))  # each test starts within its rate limits


@dataclass
class ShopDoor(Door):
    attacker: str
    product = "lamp"
    address = ADDRESS | {"country": "DE", "city": "Berlin", "postal_code": "10115"}
    paid_text = "Paid €"

    def locate(self, service: str, path: str) -> tuple[str, str]:
        """Return the host and the path at which the proxy serves a service's `path`."""
        if service == "pages":
            return self.url.authority, path
        if self.proxy.name == "nginx":
            return f"{service}.localhost", path
        return self.url.authority, f"/api/{service}{path}"

    async def create(self, visitor: Visitor, service: str, path: str, body: object, **headers: str) -> Any:
        host, path = self.locate(service, path)
        headers |= {"Host": host, "Idempotency-Key": str(uuid4())}
        async with visitor.session.post(self.url.with_path(path), json=body, headers=headers) as reply:
            assert reply.status == 201, await reply.text()
            return await reply.json()

    async def invented_cart_request(self) -> bytes:
        session = cookie_header(await (await self.guest(self.attacker)).add_to_cart("lamp"))
        cart = "|".join(f"fake-{number}:1" for number in range(SHORT_ORDER_LINES_MAX))
        return self.raw_request("GET /cart", f"{session}; shop-cart-1={cart}")

    def large_json_request(self) -> bytes:
        host, path = self.locate("orders", "/v1/guest-orders")
        body = b'{"lines":[%b[]]}' % (b"[]," * 160_000)
        return self.raw_request(f"POST {path}", "Content-Type: application/json", body=body, host=host)

    async def assert_harmless(
        self, request: bytes, status: int, *, withheld_bytes: int = 0, connections: int = CONNECTIONS
    ) -> None:
        """Check that eight guests can buy and one can register. `status` proves that the flood reached its target."""
        flood = self.flood([request] * connections, source=self.attacker, withheld_bytes=withheld_bytes)
        async with flood as statuses:
            await until(lambda: statuses[status])
            await self.assert_guests_can_buy()
            visitor = await (await self.guest(self.attacker.replace(".66.", ".2."))).open("/register")
            await visitor.submit("register", {"name": "Ada", "email": f"{uuid4()}@example.com", "password": PASSWORD})
        print(f"responses to the flood: {dict(statuses)}")


@pytest.fixture(scope="module", params=PROXIES)
def shop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ShopBehindProxy]:
    if not (shutil.which(request.param) or shutil.which(request.param, path="/usr/sbin")):
        pytest.skip(f"{request.param} is not installed")
    start = ServiceProcess.start

    def start_costly(process: ServiceProcess) -> Any:
        process.command[2] = "tests.services.pages.serving.costly_service"
        return start(process)

    shop = ShopBehindProxy(10, 1, request.param, 1, has_tls=False, has_hosted_page=False, pay_within_minutes=30)
    with (
        patch.dict(os.environ),
        patch.object(ServiceProcess, "start", start_costly),
        sale.running(shop, sale.Run(has_documents=True), (), tmp_path_factory.mktemp("shop")),
    ):
        asyncio.run(shop.add_product("lamp", 10_000))
        for number in range(SHORT_ORDER_LINES_MAX):
            asyncio.run(shop.add_product(f"part-{number}", 100))
        yield shop
        shop.check()


@pytest.fixture
async def door(shop: ShopBehindProxy) -> AsyncIterator[ShopDoor]:
    async with AsyncExitStack() as stack:
        yield ShopDoor(shop._roles["proxy"][0], URL(f"http://127.0.0.1:{shop.port}/"), stack, next(_attackers))


async def test_form_with_many_fields(door: ShopDoor) -> None:
    body = b"do=add&sku=lamp" + b"".join(b"&field%d=%b" % (number, b"%3C" * 6) for number in range(513))
    await door.assert_harmless(door.raw_request("POST /products/lamp", "Sec-Fetch-Site: same-origin", body=body), 422)


async def test_cart_of_invented_skus(door: ShopDoor) -> None:
    await door.assert_harmless(await door.invented_cart_request(), 200)


async def test_page_of_a_large_unpaid_order(door: ShopDoor) -> None:
    attacker = await door.guest(door.attacker)
    body = {**LARGE_ORDER, "contact": {"email": "bot@example.com"}}
    placed = await door.create(attacker, "orders", "/v1/guest-orders", body)
    await attacker.open(f"/orders/{placed['order']['id']}?token={placed['token']}")
    await door.assert_harmless(door.raw_request(f"GET {attacker.url.path}", cookie_header(attacker)), 200)


async def test_large_json_body(door: ShopDoor) -> None:
    await door.assert_harmless(door.large_json_request(), 422)


async def test_carts_that_hold_slots_while_the_order_service_throttles_them(door: ShopDoor) -> None:
    cart_request = await door.invented_cart_request()
    async with door.flood([door.large_json_request()] * (CONNECTIONS // 2), source=door.attacker):
        await door.assert_harmless(cart_request, 200, connections=CONNECTIONS // 2)


async def test_export_of_a_new_account_with_large_orders(door: ShopDoor) -> None:
    """The storefront streams the file after its middleware has returned, so only the order service sets the pace."""
    attacker = await door.guest(door.attacker)
    credentials = {"email": "exporter@example.com", "password": PASSWORD}
    await door.create(attacker, "users", "/v1/users", {"name": "Bot", **credentials})
    token = (await door.create(attacker, "users", "/v1/sessions", credentials))["access_token"]
    for _ in range(20):
        await door.create(attacker, "orders", "/v1/orders", LARGE_ORDER, Authorization=f"Bearer {token}")
    await attacker.sign_in(**credentials)
    form = urlencode((await attacker.open("/account/data")).fields("export", {})).encode()
    await door.assert_harmless(door.raw_request("POST /account/data", cookie_header(attacker), body=form), 200)


@pytest.mark.parametrize("moment", ["immediately", "after-await", "in-child", "after-body"])
@pytest.mark.parametrize("service", ["pages", "orders", "users"])
async def test_endpoint_that_burns_100_ms(door: ShopDoor, service: str, moment: str) -> None:
    host, path = door.locate(service, f"/burn/{moment}")
    if moment == "after-body":  # Caddy does not buffer a chunked body
        head = f"POST {path} HTTP/1.1\r\nHost: {host}\r\nTransfer-Encoding: chunked\r\n\r\n"
        await door.assert_harmless(head.encode() + b"1\r\nx\r\n0\r\n\r\n", 200, withheld_bytes=5)
    else:
        await door.assert_harmless(door.raw_request(f"POST {path}", host=host), 200)


async def test_fifty_shoppers_behind_one_address_all_buy(door: ShopDoor) -> None:
    async with asyncio.TaskGroup() as group:
        for _ in range(50):
            group.create_task(door.buy("127.3.0.1"))
        group.create_task(door.assert_guests_can_buy())


async def test_one_address_is_not_rejected_by_an_idle_shop(door: ShopDoor) -> None:
    session = (await door.guest(door.attacker)).session

    async def burn() -> int:
        async with session.post(door.url.with_path("/burn/immediately")) as response:
            return response.status

    assert await asyncio.gather(*(burn() for _ in range(30))) == [200] * 30
